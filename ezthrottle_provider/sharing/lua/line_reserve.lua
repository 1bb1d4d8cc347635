--[[ A part of line.lua: the reserve of ``max_concurrent_total``, by the counts of all processes.

The rules and the numbers are those of one process (scheduling/protection/reserves/reserve.py), with two differences.
Heavy customers' quick requests leave what the others usually need, because Redis learns late that they have met a
lock. And an API key's slots count under whatever name they were taken, since each process learns its owner by itself.
--]]

local ALONE_MS = 60000
local LOAD_MEMORY_MS = 10000
local QUICK_S = 0.5
local MUCH_LONGER = 4
local QUICK_SAFETY = 1.25
local SAFETY = 2.0
local MIN_PART = 0.1
local INITIAL_PART = 0.25

-- Return the mean number of slots that a node has used lately, without those that it took out of a backlog.
local function load_of(line, node)
  return node.load and node.load * math.exp((node.load_at - line.now) / LOAD_MEMORY_MS) or 0
end

local function add_load(line, node, used_s)
  node.load = load_of(line, node) + 1000 * used_s / LOAD_MEMORY_MS
  node.load_at = line.now
end

local function is_recent(line, at, period_ms)
  return at ~= nil and line.now - at < period_ms
end

local function has_rivals(line)
  return line.has_reserve and is_recent(line, line.root.customer_changed_at, ALONE_MS)
end

-- Record that a customer is present. Its first requests come under its address, which makes it no second customer.
local function note_customer(line, entry)
  local root = line.root
  if root.last_path and entry.path ~= root.last_path and (entry.key == '' or entry.key ~= root.last_key) then
    root.customer_changed_at = line.now
    if entry.path:sub(1, NAME_CHARS) ~= root.last_path:sub(1, NAME_CHARS) then root.group_changed_at = line.now end
  end
  root.last_path = entry.path
  root.last_key = entry.key
end

local function note_ends(line, entry)
  local customer = edit_node(line, entry.path)
  customer.previous_s = customer.last_s or 0
  customer.last_s = entry.last_s
  if entry.last_s <= QUICK_S then line.root.quick_at = line.now end

  -- A customer with a backlog takes what it gets, which says nothing about what it needs.
  if is_waiting(entry) or is_waiting(customer) then return end
  for depth = 0, #entry.weights do add_load(line, edit_node(line, entry.path:sub(1, depth * NAME_CHARS)), entry.used_s) end
end

-- Learn from a report who is there, and how many slots they need. Call this before its entries are applied.
local function note_use(line, report, ttl)
  if not line.has_reserve then return end
  line.oldest_start = lowest_reported(line, 'oldest_start', line.now - report.longest_ms, ttl)
  add_load(line, line.root, report.used_s)

  for _, entry in ipairs(report.entries) do
    if entry.running > 0 or entry.used_s > 0 or is_waiting(entry) then note_customer(line, entry) end
    if entry.used_s > 0 then note_ends(line, entry) end
  end
end

local function places_for(line, load, safety)
  return math.min(math.floor(load + safety * math.sqrt(load) + 0.5), math.floor(line.amount / 2))
end

local function reserve_for(line, load)
  local part = is_recent(line, line.root.began, LOAD_MEMORY_MS) and INITIAL_PART or MIN_PART
  return math.max(math.ceil(line.amount * part), places_for(line, load, SAFETY))
end

-- Return how many slots must stay free before any is spare: the reserve, and one so that a newcomer needs no recall.
local function kept_free(line)
  return 1 + (has_rivals(line) and reserve_for(line, load_of(line, line.root)) or 0)
end

local function is_known_slow(line, customer)
  local longest_s = (line.now - line.oldest_start) / 1000
  local is_slow = math.min(customer.last_s or 0, customer.previous_s or 0) > math.max(QUICK_S, longest_s / MUCH_LONGER)
  return is_slow and is_recent(line, line.root.quick_at, LOAD_MEMORY_MS)
end

-- Return whether a customer may take a free slot for a request of this length.
local function reserve_admits(line, path, length)
  if not has_rivals(line) then return true end
  local root = line.root
  local customer = get_record(line, 'n' .. path)
  local of_key = get_record(line, 'k' .. customer.key)
  local own_held = math.max(customer.held, of_key and of_key.held or 0)
  -- A group counts as one customer, unless it is alone.
  local rival = customer
  if is_recent(line, root.group_changed_at, ALONE_MS) then rival = get_record(line, 'n' .. path:sub(1, NAME_CHARS)) end
  local held = math.max(rival.held, own_held)
  local load = math.max(0, load_of(line, root) - load_of(line, rival))

  local needed = places_for(line, load, QUICK_SAFETY)
  local reserve = length == QUICK and math.max(1, needed) or reserve_for(line, load)
  local headroom = math.min(reserve, math.ceil(line.amount * INITIAL_PART), math.ceil(math.sqrt(line.amount)))
  -- One credential must not shut out the others of its address, which could then never be named.
  if customer.is_credential and rival ~= customer then
    if own_held == 0 and line.amount - root.slots > headroom then return true end
    if own_held > 0 then reserve = reserve + 1 end
  end

  -- The customer may have taken the loose slots too. If it has to wait for that reason, they are recalled and counted.
  local most_held = math.min(held + root.loose, root.slots)
  if length == QUICK and held == 0 then return true end
  if most_held == 0 and not is_known_slow(line, customer) then return true end
  if has_backlog(line, rival) and root.held_by_waiting >= line.amount - needed then return false end
  return most_held < line.amount - reserve and (length == QUICK or root.long < line.amount - headroom)
end

