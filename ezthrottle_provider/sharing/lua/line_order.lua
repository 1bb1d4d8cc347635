--[[ A part of line.lua: whose turn it is. This is start-time fair queuing over a tree, as in scheduling/round_robin.py.

A *node* is a customer, or a group of them such as a tier's shared queue. Its *path* is the names of its groups and its
own, and that of the root is empty. Its *tag* is its charged cost / weight. From the root down, the turn goes to the
waiting member with the lowest tag. Within a customer, it goes to the process that has gone longest without one.
An *entry* is what one process has reported of one customer. A node's counts are the sums of the entries below it.

records  a hash of MessagePack values:  "n"..path -> a node;  "w"..process -> a process with its entries;
         "k"..key -> the slots of one API key, by its hash
order    a sorted set in lexical order:  length..path.."/"..rank..name for each member of a node that has waiting
         requests of that length;  "n"..expiry..path for each node;  "e"..expiry..process;  "k"..process for each
         that may keep spare slots
--]]

local QUICK, LONG = 1, 2 -- the ``Length`` of a request (scheduling/line.py)
local NAME_CHARS = 12
local RANK_FORMAT = '%025.6f'
local RANK_CHARS = 25
local MAX_SERVICE = 1e9 -- of one report, so that tags fit into a rank and keep their precision
local NODE_TTL_MS = 10000 -- after its last entry, so that a pause does not clear a debt
local MAX_EXPIRED = 100 -- in one call; more than a report can add
local BACKLOG_MS = 500 -- a customer that has waited this long without a break has a backlog
local CREDIT_REQUESTS = 3 -- as in scheduling/pools.py
-- A search for the next turn passes this many members of the root that the reserve holds back, and of any other node.
local MAX_PASSED = 16
local MAX_PASSED_IN_GROUP = 4
local MAX_COUNTED = 32 -- waiting members of one node and length

local function sum(by_length)
  return by_length[QUICK] + by_length[LONG]
end

local function service_of(cost, weight)
  return math.min(cost / weight, MAX_SERVICE)
end

local function is_waiting(node_or_entry)
  return sum(node_or_entry.waiting) > 0
end

-- Records are read once per call, and written at its end

local function get_record(line, field)
  if line.records[field] == nil then
    local packed = redis.call('HGET', line.records_key, field)
    line.records[field] = packed and cmsgpack.unpack(packed)
  end
  return line.records[field]
end

local function set_record(line, field, record)
  line.records[field] = record
  line.changed[field] = true
end

local function save_records(line)
  local written = {}
  local deleted = {}
  for field in pairs(line.changed) do
    local record = line.records[field]
    if record then
      written[#written + 1] = field
      written[#written + 1] = cmsgpack.pack(record)
    else
      deleted[#deleted + 1] = field
    end
  end
  call_in_batches(written, 'HSET', line.records_key)
  call_in_batches(deleted, 'HDEL', line.records_key)
end

local function expiry_member(kind, expires, name)
  return kind .. format('%015.0f', expires) .. name
end

-- Take the members of one kind whose time has come out of the order, and return their names.
local function take_expired(line, kind)
  local last = '(' .. expiry_member(kind, line.now + 1, '')
  local members = redis.call('ZRANGE', line.order_key, '[' .. kind, last, 'BYLEX', 'LIMIT', 0, MAX_EXPIRED)
  call_in_batches(members, 'ZREM', line.order_key)
  for at, member in ipairs(members) do members[at] = member:sub(#last) end
  return members
end

-- Return a node in order to change it. A missing one is created.
local function edit_node(line, path)
  local node = get_record(line, 'n' .. path)
  if not node then
    node = {entries = 0, held = 0, waiting = {0, 0}, tag = 0, clock = 0, is_new = true}
    if path ~= '' then redis.call('ZADD', line.order_key, 0, expiry_member('n', line.now + NODE_TTL_MS, path)) end
  end
  node.edited_at = line.now
  set_record(line, 'n' .. path, node)
  return node
end

local function remove_idle_nodes(line)
  for _, path in ipairs(take_expired(line, 'n')) do
    local node = get_record(line, 'n' .. path)
    local expires = node and (node.entries > 0 and line.now or node.edited_at) + NODE_TTL_MS
    if node and expires > line.now then
      redis.call('ZADD', line.order_key, 0, expiry_member('n', expires, path))
    else
      set_record(line, 'n' .. path, false)
    end
  end
end

local function open_line(rows_key, records_key, order_key, report, server_ms)
  local line = {rows_key = rows_key, records_key = records_key, order_key = order_key, records = {}, changed = {}}
  local root = edit_node(line, '')
  if not root.began then
    root.began = server_ms
    root.now = server_ms
    root.server_ms = server_ms
    root.slots = 0
    root.long = 0
    root.loose = 0
    root.held_by_waiting = 0
    root.workers = 0
    root.turns = 0
  end
  -- The line's own time goes on if the server's clock is set back.
  root.now = root.now + math.max(0, server_ms - root.server_ms)
  root.server_ms = server_ms

  line.root = root
  line.now = root.now
  line.name = report.name
  line.has_reserve = report.has_reserve
  line.is_window = report.is_window
  return line
end

-- Return the lowest value of a field that a process has reported within ``ttl``.
local function lowest_reported(line, field, value, ttl)
  local lowest = line.root[field]
  if not lowest or value <= lowest.value or lowest.expires <= line.now then
    line.root[field] = {value = value, expires = line.now + ttl}
  end
  return line.root[field].value
end

-- The order

-- List a node or an entry among the members of ``parent``, under each length of which it has waiting requests.
local function relist(line, member, parent, name, rank)
  local listed = member.listed or {'', ''}
  for length = QUICK, LONG do
    local new_rank = member.waiting[length] > 0 and rank or ''
    if new_rank ~= listed[length] then
      local prefix = length .. parent .. '/'
      if listed[length] ~= '' then redis.call('ZREM', line.order_key, prefix .. listed[length] .. name) end
      if new_rank ~= '' then redis.call('ZADD', line.order_key, 0, prefix .. new_rank .. name) end
      listed[length] = new_rank
    end
  end
  member.listed = is_waiting(member) and listed or nil
end

local function relist_node(line, path, node)
  if node.listed or is_waiting(node) then
    relist(line, node, path:sub(1, -NAME_CHARS - 1), path:sub(-NAME_CHARS), format(RANK_FORMAT, node.tag))
  end
end

-- Add an entry to the nodes above it (sign 1), or take it out (-1). Running requests are charged by their estimates.
local function count(line, entry, sign)
  local held = sign * (entry.running + (entry.turns or 0))
  for depth = 0, #entry.weights do
    local node = edit_node(line, entry.path:sub(1, depth * NAME_CHARS))
    node.entries = node.entries + sign
    node.held = node.held + held
    for length = QUICK, LONG do node.waiting[length] = node.waiting[length] + sign * entry.waiting[length] end
    if depth > 0 then node.tag = node.tag + sign * service_of(entry.pending, entry.weights[depth]) end
  end
  if entry.key ~= '' and held ~= 0 then
    local of_key = get_record(line, 'k' .. entry.key) or {held = 0}
    of_key.held = of_key.held + held
    set_record(line, 'k' .. entry.key, of_key.held > 0 and of_key)
  end
end

local function count_held_by_waiting(line, node)
  local held = is_waiting(node) and node.held or 0
  line.root.held_by_waiting = line.root.held_by_waiting + held - (node.held_while_waiting or 0)
  node.held_while_waiting = held
end

-- Charge the ended requests of an entry, and move the nodes above it to their new places.
local function settle(line, entry, charged)
  local parent = line.root
  for depth, weight in ipairs(entry.weights) do
    local path = entry.path:sub(1, depth * NAME_CHARS)
    local node = edit_node(line, path)
    node.tag = math.max(0, node.tag + service_of(charged, weight) + (node.is_new and parent.clock or 0))
    node.is_new = nil
    if node.clock_share and node.tag > node.counted_tag then
      parent.clock = parent.clock + (node.tag - node.counted_tag) * node.clock_share
      node.counted_tag = node.tag
    end
    if is_waiting(node) and not node.listed then
      -- A node may not claim the service that it has left unused.
      node.tag = math.max(node.tag, parent.clock - CREDIT_REQUESTS * entry.cost / weight)
      node.waits_since = line.now
      node.counted_tag = node.clock_share and math.max(node.counted_tag, node.tag)
    elseif not is_waiting(parent) then
      -- While nobody waits, nobody has a debt.
      parent.clock = math.max(parent.clock, node.tag)
    end
    relist_node(line, path, node)
    if depth == 1 then count_held_by_waiting(line, node) end
    parent = node
  end
  parent.key = entry.key
  parent.is_credential = entry.is_credential
end

local function next_rank(line)
  line.root.turns = line.root.turns + 1
  return format(RANK_FORMAT, line.root.turns)
end

local function is_unchanged(old, new)
  for length = QUICK, LONG do
    if old.waiting[length] ~= new.waiting[length] then return false end
  end
  local holds_same = old.running == new.running and old.turns == new.turns and old.key == new.key
  return holds_same and old.pending == new.pending and new.charged == 0
end

-- Replace a process's entry for a customer. Either may be nil.
local function replace_entry(line, id, path, old, new)
  if old and new then
    new.rank = old.rank
    new.listed = old.listed
    if is_unchanged(old, new) then return end
  end

  if old then count(line, old, -1) end
  if new then
    count(line, new, 1)
    new.rank = is_waiting(new) and (new.rank or next_rank(line)) or nil
    relist(line, new, path, id, new.rank)
  else
    old.waiting = {0, 0}
    relist(line, old, path, id)
  end
  settle(line, new or old, new and new.charged or 0)
end

local function move_to_offers(entry, length, requests)
  entry.waiting[length] = entry.waiting[length] - requests
  entry.offers[length] = entry.offers[length] + requests
  entry.turns = (entry.turns or 0) + requests * entry.width
  entry.pending = entry.pending + requests * entry.cost
end

-- Return the first waiting members of a node as the order lists them, and the length of their common prefix.
local function waiting_members(line, path, length, most)
  local prefix = length .. path .. '/'
  return redis.call('ZRANGE', line.order_key, '[' .. prefix, '(' .. prefix .. '~', 'BYLEX', 'LIMIT', 0, most), #prefix
end

local function count_newcomer(line, path, node, member)
  member.has_had_turn = true
  if sum(node.waiting) == sum(member.waiting) then
    node.turns_until_stall = nil
  elseif node.turns_until_stall and node.turns_until_stall > 0 then
    node.turns_until_stall = node.turns_until_stall - 1
  else
    local members = #waiting_members(line, path, QUICK, MAX_COUNTED) + #waiting_members(line, path, LONG, MAX_COUNTED)
    if node.turns_until_stall then
      member.clock_share = 1 / members
      member.counted_tag = member.tag
    else
      node.turns_until_stall = members - 1
    end
  end
end

-- Advance the clock of the node at ``path`` for a member whose turn it is. See rule 4 of scheduling/round_robin.py.
local function advance_clock(line, path, member)
  local node = edit_node(line, path)
  member.clock_share = nil
  if not member.has_had_turn then
    count_newcomer(line, path, node, member)
  elseif member.tag > node.clock then
    node.turns_until_stall = nil
  end
  node.clock = math.max(node.clock, member.tag)
end

-- Give one waiting request of an entry its turn.
local function take_turn(line, id, entry, length)
  for depth = 1, #entry.weights do
    local path = entry.path:sub(1, depth * NAME_CHARS)
    advance_clock(line, path:sub(1, -NAME_CHARS - 1), edit_node(line, path))
  end

  count(line, entry, -1)
  move_to_offers(entry, length, 1)
  count(line, entry, 1)
  entry.rank = is_waiting(entry) and next_rank(line) or nil
  relist(line, entry, entry.path, id, entry.rank)
  settle(line, entry, 0)
end

-- Return the ranks, the process and the customer of the first request of this length below a node that may start.
local function first_below(line, path, length, admits)
  local node = get_record(line, 'n' .. path)
  local is_customer = node.key ~= nil
  if is_customer and not admits(line, path, length) then return nil end

  local most = is_customer and 1 or path == '' and MAX_PASSED or MAX_PASSED_IN_GROUP
  local members, prefix_chars = waiting_members(line, path, length, most)
  for _, member in ipairs(members) do
    local rank = member:sub(prefix_chars + 1, prefix_chars + RANK_CHARS)
    local name = member:sub(prefix_chars + RANK_CHARS + 1)
    if is_customer then return rank, name, path end
    local ranks, id, customer = first_below(line, path .. name, length, admits)
    if ranks then return rank .. name .. ranks, id, customer end

    -- A member that is held back saves up no service either.
    if get_record(line, 'n' .. path .. name).tag < node.clock then
      local passed = edit_node(line, path .. name)
      passed.tag = node.clock
      relist_node(line, path .. name, passed)
    end
  end
  return nil
end

-- Return the process, the customer and the length of the request whose turn it is; nil if ``admits`` lets none start.
local function find_next(line, admits)
  local best = {}
  -- Of equal ones the long one wins, because its turn can start any request.
  for length = LONG, QUICK, -1 do
    if line.root.waiting[length] > 0 then
      local ranks, id, path = first_below(line, '', length, admits)
      if ranks and (not best.ranks or ranks < best.ranks) then best = {ranks = ranks, id = id, path = path, length = length} end
    end
  end
  return best.id, best.path, best.length
end

local function has_backlog(line, node)
  return is_waiting(node) and line.now - node.waits_since >= BACKLOG_MS
end

