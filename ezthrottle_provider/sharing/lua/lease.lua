--[[ lease: divides shared limits between processes; returns what one of them holds until its lease ends.

KEYS    for each of at most 1000 limits a hash  process -> "held want expires_ms number told"
                                                "=amount" -> "0 0 expires_ms 0 0": a live process knows this amount
                                                "" -> "round ends_ms amount held dealt cursor", with many processes
        then status (publish_status.lua); then for each limit a zset, the line: process -> since when it waits for a slot,
        less 2^53 if one is dealt to it. All with one hash tag
ARGV    process number ttl_ms wake_prefix, then for each limit: amount keep want
        want <= amount. The process has already reduced what it holds to keep.
Returns now_ms, then for each limit: held target. Neither is above amount.
Wakes   PUBLISH wake_prefix..process "lease", at most once for each process and call: it may take more, or should give back
Errors  ERR lease: invalid <argument>. Nothing was changed.

Invariants
    While processes know different amounts, as in a deploy, the lowest counts for all.
    After every call, the held of all rows that have not expired add up to at most amount. If amount was reduced below
    that, the sum only shrinks until this is true again.
    Only a process's own message raises what it holds, and only that or its end lowers it. A slot that another process
    should have is asked for (a wake), and moves when its holder gives it back.
    A process whose row has expired gets back at most what is free. By its own clock its lease ended before that.
    A message whose number is not above the row's (sent again, or overtaken by a later one) changes nothing.
    Targets are the integer max-min shares of amount, given the wants. The remainder of the division goes in turns, one
    each, to the processes that want more, in the order of their names (in the server's locale).
    With up to 32 rows each message computes the targets, and the turns start one further every 250 ms. It wakes those whose
    target it changed, and those below their target if it freed a slot. So one that changes nothing wakes nobody, and wakes
    come to an end whatever the processes think of each other. ``told`` is the target in the last reply to a process.
    With more rows the targets are dealt into ``told`` once in a round of 250 ms. A turn lasts until its process has had the
    slot, and up to 50 turns pass on in a round. In between a process may take what is dealt to nobody, and a slot that is
    freed wakes the first in the line. The round has the sums of the rows; older versions remove it as a row that makes no
    sense, and while they have rows, all go by the rule for few.
    Older versions send numbers below 2^52, and each of their processes keeps to the amount that it knows. So as long as
    one has a row, its amount counts for all; it is in its status.
    Bounds: 10,000 rows for each limit; one more process gets nothing. A hash ends after four leases, at least ten seconds,
    and never before one of its rows.
    If the server's clock is set back, it keeps the slots of a dead process for at most one more minute.
--]]

local LONGEST_TTL_MS, ROTATION_MS, KEPT_MS = 60000, 250, 10000
local LIMITS, FEW, PROCESSES = 1000, 32, 10000
local MOVES, WAKES = 50, 200 -- in a round, and by a message: each costs Redis some messages
local ROWS_PER_MS = 4 -- of a round at least, so that dealing takes a few per cent of the time
local FIRST = LAST / 2 -- the first number of this version

-- Read and check the arguments

local count = (#ARGV - 4) / 3
if count < 0 or count % 1 ~= 0 or count > LIMITS then return refuse('number of arguments') end
if #KEYS ~= 2 * count + 1 then return refuse('number of keys') end
local process, prefix = ARGV[1], ARGV[4]
if process == '' or #process > 128 then return refuse('process') end
local number, ttl = whole(ARGV[2], 0, LAST), whole(ARGV[3], 1, LONGEST_TTL_MS)
if not number then return refuse('number') end
if not ttl then return refuse('ttl_ms') end
if prefix == '' or #prefix > 512 then return refuse('wake_prefix') end

local amounts, keeps, wants = {}, {}, {}
for i = 1, count do
  local amount, keep = whole(ARGV[2 + 3 * i], 0, 1e9), whole(ARGV[3 + 3 * i], 0, 1e9)
  if not amount then return refuse('limit ' .. i .. ': amount') end
  if not keep then return refuse('limit ' .. i .. ': keep') end
  local want = whole(ARGV[4 + 3 * i], 0, amount)
  if not want then return refuse('limit ' .. i .. ': want') end
  amounts[i], keeps[i], wants[i] = amount, keep, want
end

local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

local statuses = {}

-- Return the amount that a process of an older version knows, or nil.
local function told_by(id, key)
  local status = statuses[id] or redis.call('HGET', KEYS[count + 1], id) or ''
  statuses[id] = status
  local _, last = find(status, '"limit":"' .. key:match('}:lease:(.*)') .. '","amount":', 1, true)
  return last and tonumber(status:match('^%d+', last + 1))
end

local function keep_for(key, ms)
  redis.call('PEXPIRE', key, ms)
end

local awake, waking = {}, {}

local function wake(id)
  if id ~= process and not awake[id] then
    awake[id] = true
    waking[#waking + 1] = id
  end
end

local function row_of(text)
  local held, want, expires, seen, told = string.match(text or '', '^(%d+) (%d+) (%d+) (%d+) (%d+)$')
  return held and {held = held + 0, want = want + 0, expires = expires + 0, number = seen + 0, told = told + 0}
end

local function write(changed, id, ...)
  changed[#changed + 1] = id
  changed[#changed + 1] = format('%.0f %.0f %.0f %.0f %.0f', ...)
end

-- Return all that the hash of a limit says. ``before`` is the amount that counted before this message.
local function read(key, known)
  local rows, all, alive, expired = {}, {}, {}, {}
  local held, freed = 0, 0
  local before, amount = LAST, known
  local older
  local flat = redis.call('HGETALL', key)
  for i = 1, #flat, 2 do
    local id, row = flat[i], row_of(flat[i + 1])
    local other = id:sub(1, 1) == '=' and tonumber(id:sub(2))
    local lives = row and row.expires > now and not (other and row.expires > now + LONGEST_TTL_MS)
    if not lives then expired[#expired + 1] = id end
    if other then
      before = math.min(before, other)
      if lives then amount = math.min(amount, other) end
    elseif row then
      rows[id] = row
      all[#all + 1] = id
      if lives then
        alive[#alive + 1] = id
        held = held + row.held
        if row.number < FIRST then older = id end
      else
        freed = freed + row.held
      end
    end
  end
  local theirs = older and told_by(older, key)
  if theirs then before, amount = theirs, theirs end
  return {rows = rows, all = all, alive = alive, expired = expired, held = held, freed = freed, before = before,
    amount = amount, older = older}
end

-- Return the most that all rows can have alike, how many want more, and how many of those can have one more.
local function level_of(rows, ids, amount)
  local sorted = {}
  for i, id in ipairs(ids) do sorted[i] = rows[id].want end
  table.sort(sorted)
  local left, remaining = amount, #ids
  for _, want in ipairs(sorted) do
    local part = math.floor(left / remaining)
    if want > part then return part, remaining, left - part * remaining end
    left, remaining = left - want, remaining - 1
  end
  return math.huge, 0, 0
end

-- Few processes: each message looks at all rows

-- Set the target of each row: its share of amount.
local function share(rows, ids, amount)
  table.sort(ids)
  local level, remaining, spare = level_of(rows, ids, amount)
  local place = -math.floor(now / ROTATION_MS)
  for _, id in ipairs(ids) do
    local row = rows[id]
    if row.want <= level then
      row.target = row.want
    else
      row.target = level + (place % remaining < spare and 1 or 0)
      place = place + 1
    end
  end
end

local function settle_with_few(key, limit, known, keep, want)
  local rows, all, alive, expired = limit.rows, limit.all, limit.alive, limit.expired
  local held, freed, before, amount = limit.held, limit.freed, limit.before, limit.amount
  local most = math.min(amount, known)
  local own = rows[process]
  if own and own.expires <= now then own = nil end
  if own and own.number >= number then return math.min(own.held, most), math.min(own.told, most) end

  local targets = {} -- before this message; empty if it changes none
  if not own or own.want ~= want or #alive < #all or amount ~= before then
    share(rows, all, before)
    for _, id in ipairs(all) do targets[id] = rows[id].target end
  end

  if own then
    local kept = math.min(own.held, keep, most)
    freed = freed + own.held - kept
    held = held - own.held + kept
    own.held = kept
  else
    own = {held = math.max(0, math.min(keep, most, amount - held))}
    rows[process] = own
    alive[#alive + 1] = process
    held = held + own.held
  end
  own.want = want
  share(rows, alive, amount)
  local more = math.min(own.target - own.held, amount - held)
  if more > 0 then
    own.held = own.held + more
    held = held + more
  end

  local changed, last = {}, now + math.max(4 * ttl, KEPT_MS)
  for _, id in ipairs(alive) do
    local row = rows[id]
    if id ~= process then
      local target = targets[id] or row.target
      local recall = row.held > row.target and row.target < target
      local grant = row.held < row.target and held < amount and (row.target > target or freed > 0)
      if recall or grant then wake(id) end
      if row.expires > now + LONGEST_TTL_MS then
        row.expires = now + LONGEST_TTL_MS
        write(changed, id, row.held, row.want, row.expires, row.number, row.told)
      end
      last = math.max(last, row.expires)
    end
  end
  if want == 0 and own.held == 0 then
    expired[#expired + 1] = process
  else
    write(changed, process, own.held, want, now + ttl, number, own.target)
  end
  write(changed, '=' .. format('%.0f', known), 0, 0, now + ttl, 0, 0)
  in_parts(expired, 'HDEL', key)
  in_parts(changed, 'HSET', key)
  keep_for(key, last - now)
  return own.held, own.target
end

-- Many processes: the targets are dealt once in a round, and each message looks at its own row

local function round_of(text)
  local ends, amount, held, dealt, cursor = string.match(text or '', '^round (%d+) (%d+) (%d+) (%d+) (.*)$')
  return ends and {ends = ends + 0, amount = amount + 0, held = held + 0, dealt = dealt + 0, cursor = cursor}
end

-- Deal the targets, and return the round. ``cursor`` is the last process that got a turn.
local function deal(key, line, limit, cursor)
  local rows, ids = limit.rows, limit.alive
  table.sort(ids)
  local level, _, spare = level_of(rows, ids, limit.amount)
  local start = 0
  while start < #ids and ids[start + 1] <= cursor do start = start + 1 end
  local staying, coming, leaving = {}, {}, {}
  for at = start, start + #ids - 1 do
    local id = ids[at % #ids + 1]
    local row = rows[id]
    row.target = math.min(row.want, level)
    if row.want > level then
      local has_had = row.held > level and #leaving < MOVES
      table.insert(row.told <= level and coming or has_had and leaving or staying, id)
    end
  end
  for _, list in ipairs({staying, coming, leaving}) do
    for at = 1, math.min(spare, #list) do
      rows[list[at]].target = level + 1
      if list == coming then cursor = list[at] end
    end
    spare = spare - #list
  end

  local changed, due, dealt = {}, {}, 0
  for _, id in ipairs(ids) do
    local row = rows[id]
    dealt = dealt + row.target
    if row.target ~= row.told or row.expires > now + LONGEST_TTL_MS then
      write(changed, id, row.held, row.want, math.min(row.expires, now + LONGEST_TTL_MS), row.number, row.target)
    end
    if row.held < row.target then due[#due + 1], due[#due + 2] = now - LAST, id end
    if row.held > row.target and row.target < row.told then wake(id) end
  end
  in_parts(limit.expired, 'HDEL', key)
  in_parts(limit.expired, 'ZREM', line)
  in_parts(changed, 'HSET', key)
  in_parts(due, 'ZADD', line, 'LT')
  local ends = now + math.max(ROTATION_MS, math.floor(#ids / ROWS_PER_MS))
  return {ends = ends, amount = limit.amount, held = limit.held, dealt = dealt, cursor = cursor, freed = WAKES}
end

local function settle_with_many(key, line, round, known, keep, want)
  local amount, freed, changed = round.amount, round.freed or 0, {}
  local own = row_of(redis.call('HGET', key, process))
  local holds, target = 0, 0
  if own and own.number >= number then
    holds, target = math.min(own.held, amount), math.min(own.told, amount)
  elseif own or redis.call('HLEN', key) < PROCESSES then
    local held, dealt = round.held - (own and own.held or 0), round.dealt - (own and own.told or 0)
    local kept = math.max(0, math.min(keep, amount, own and own.held or amount - held))
    target = math.min(want, amount - dealt)
    holds = math.max(kept, math.min(target, amount - held))
    freed = freed + round.held - held - holds
    round.held, round.dealt = held + holds, dealt + target
    if holds < math.max(target, math.min(want, 1)) then
      redis.call('ZADD', line, 'LT', holds < target and now - LAST or now, process)
    else
      redis.call('ZREM', line, process)
    end
    if want == 0 and holds == 0 then
      redis.call('HDEL', key, process)
    else
      write(changed, process, holds, want, now + ttl, number, target)
    end
    write(changed, '=' .. format('%.0f', known), 0, 0, now + ttl, 0, 0)
  end
  freed = math.min(freed, amount - round.held, WAKES)
  if freed > 0 then
    local first = redis.call('ZPOPMIN', line, freed)
    for at = 1, #first, 2 do wake(first[at]) end
  end
  local text = format('round %.0f %.0f %.0f %.0f ', round.ends, amount, round.held, round.dealt) .. round.cursor
  redis.call('HSET', key, '', text, unpack(changed))
  keep_for(key, LONGEST_TTL_MS)
  keep_for(line, KEPT_MS)
  return holds, target
end

local function settle(key, line, known, keep, want)
  local round = round_of(redis.call('HGET', key, ''))
  if not round or now >= round.ends or now < round.ends - PROCESSES / ROWS_PER_MS or known < round.amount then
    local limit = read(key, known)
    if #limit.alive <= FEW or limit.older then return settle_with_few(key, limit, known, keep, want) end
    round = deal(key, line, limit, round and round.cursor or '')
  end
  return settle_with_many(key, line, round, known, keep, want)
end

local answer = {now}
for i = 1, count do
  answer[2 * i], answer[2 * i + 1] = settle(KEYS[i], KEYS[count + 1 + i], amounts[i], keeps[i], wants[i])
end
-- A user without channels wakes nobody: the others hear of it in their next exchange.
for _, id in ipairs(waking) do redis.pcall('PUBLISH', prefix .. id, 'lease') end
return answer
