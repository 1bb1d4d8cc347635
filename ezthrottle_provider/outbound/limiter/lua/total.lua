--[[ total: the ledger of the rate and budgets that all API keys share at a destination. outbound/rules/ratelimit/totals.py has the
rules and the same functions; outbound/client_mode/pacer/redis_ledgers.py prepends its constants. Times are seconds.

KEYS    with one hash tag
    state      hash  'booked' -> the send times with their keys; 'number' -> the last place given out; a window -> its slices
    key_due    zset  key -> when its own rate allows its next request
    line       zset  key -> its number
    until      zset  key -> when it loses its place
    costs      hash  key in the line -> the cost of its request
    processes  zset  process -> when it no longer counts as a user of the total
ARGV    one JSON array: 'ask', 'charge' or 'leave'; process; interval; budgets as [unit, amount, window]; and
        [key, key interval, cost, delay, stamp]. A charge with the stamp 0 is for the present.
Returns for 'ask', as text: now, the four fields of an Answer, the number of processes, and the units spent of each budget

Bounds: a window has about WINDOW_SLICES slices. All keys expire, and each call removes expired members.
--]]

local STATE, KEY_DUE, LINE, UNTIL, COSTS, PROCESSES = unpack(KEYS)
local IDLE_S = 60
local MAX_EXPIRED = 200 -- in one call
local call, max, min = redis.call, math.max, math.min

local operation, process, interval, budgets, request = unpack(cjson.decode(ARGV[1]))
local key, key_interval, cost, delay, stamp = unpack(request)
local time = call('TIME')
local now = time[1] + time[2] / 1e6

local function text(number) return string.format('%.17g', number) end

local function load(field)
  local stored = call('HGET', STATE, field)
  return stored and cmsgpack.unpack(stored) or {}
end

local function keep_until(name, at)
  local ttl_ms = math.ceil((at - now + IDLE_S) * 1000)
  if call('PTTL', name) < ttl_ms then call('PEXPIRE', name, text(ttl_ms)) end
end

local function set_time(name, member, at)
  call('ZADD', name, text(at), member)
  keep_until(name, at)
end

-- Return the entries {time, value} whose time is after ``at``.
local function after(entries, at)
  local kept = {}
  for _, entry in ipairs(entries) do
    if entry[1] > at then kept[#kept + 1] = entry end
  end
  return kept
end

local function insert(entries, entry)
  local index = #entries + 1
  while index > 1 and entries[index - 1][1] > entry[1] do index = index - 1 end
  table.insert(entries, index, entry)
end

local booked = after(load('booked'), now - interval)

-- The budgets. A slice is {when it leaves the window, units}, as in outbound/rules/ratelimit/budgets.py.

local windows = {}
for i, budget in ipairs(budgets) do
  local name = budget[1] .. '/' .. budget[3]
  windows[i] = {name = name, unit = budget[1], amount = budget[2], length = budget[3], slices = after(load(name), now)}
end

local function spent(window)
  local units = 0
  for _, slice in ipairs(window.slices) do units = units + slice[2] end
  return units
end

local function slice_at(window, at)
  local length = window.length / WINDOW_SLICES
  local ends = (math.floor((at + min(MAX_ARRIVAL_DELAY_S, length)) / length) + 1 + WINDOW_SLICES) * length
  for _, slice in ipairs(window.slices) do
    if slice[1] == ends then return slice end
  end
  local slice = {ends, 0}
  insert(window.slices, slice)
  return slice
end

local function charge(at, sign)
  for _, window in ipairs(windows) do
    local slice = slice_at(window, at)
    slice[2] = max(0, slice[2] + sign * (cost[window.unit] or 0))
    call('HSET', STATE, window.name, cmsgpack.pack(window.slices))
    keep_until(STATE, max(now, slice[1]))
  end
end

local function available_at(window, units)
  local missing = units + spent(window) - window.amount
  local at = now
  for _, slice in ipairs(window.slices) do
    if missing <= 0 then break end
    missing = missing - slice[2]
    at = slice[1]
  end
  return at
end

local function affordable_at(place)
  local ahead = {}
  if place > 0 and #windows > 0 then
    ahead = call('HMGET', COSTS, unpack(call('ZRANGE', LINE, 0, min(place, COSTS_SAMPLED) - 1)))
  end
  local at = now
  for _, window in ipairs(windows) do
    local units = min(cost[window.unit] or 0, window.amount)
    if units > 0 then
      local sampled = 0
      for _, other in ipairs(ahead) do sampled = sampled + (other and cmsgpack.unpack(other)[window.unit] or 0) end
      units = units + sampled * place / max(1, #ahead)
      local whole_windows = math.ceil(units / window.amount) - 1
      at = max(at, whole_windows * window.length + available_at(window, units - whole_windows * window.amount))
    end
  end
  if at <= now then return now end

  if #booked > 0 then at = max(at, booked[#booked][1] + STAGGER_S) end
  return at + #ahead * STAGGER_S
end

-- The line

local function leave(...)
  call('ZREM', LINE, ...)
  call('ZREM', UNTIL, ...)
  call('HDEL', COSTS, ...)
end

local function keep_place(at)
  if not call('ZSCORE', LINE, key) then
    call('ZADD', LINE, call('HINCRBY', STATE, 'number', 1), key)
    call('HSET', COSTS, key, cmsgpack.pack(cost))
  end
  set_time(UNTIL, key, at)
  for _, name in ipairs({STATE, LINE, COSTS}) do keep_until(name, at) end
end

-- The rate

local function free_at(at)
  for _, entry in ipairs(booked) do
    if math.abs(entry[1] - at) < interval - EPSILON_S then at = entry[1] + interval end
  end
  return at
end

local function book(at)
  insert(booked, {at, key})
  call('HSET', STATE, 'booked', cmsgpack.pack(booked))
  keep_until(STATE, at + interval)
  set_time(KEY_DUE, key, at + key_interval)
  charge(at, 1)
  return at, at, 0, 0
end

local function exchange(due_at)
  for index = #booked, 1, -1 do
    if booked[index][1] == stamp and booked[index][2] == key then table.remove(booked, index) end
  end
  charge(stamp, -1)
  local has_later_turn = due_at > stamp + key_interval + EPSILON_S
  return book(free_at(has_later_turn and due_at or now))
end

local function ask()
  call('ZREMRANGEBYSCORE', KEY_DUE, '-inf', text(now))
  local gone = call('ZRANGEBYSCORE', UNTIL, '-inf', text(now), 'LIMIT', 0, MAX_EXPIRED)
  if #gone > 0 then leave(unpack(gone)) end

  local last_at = 0
  for _, entry in ipairs(booked) do
    if entry[2] == key then last_at = entry[1] end
  end
  -- The key's rate may have risen since its last turn.
  local due_at = tonumber(call('ZSCORE', KEY_DUE, key)) or now
  local latest_due_at = max(last_at, now + HORIZON_S) + key_interval
  if due_at > latest_due_at then
    due_at = latest_due_at
    set_time(KEY_DUE, key, due_at)
  end
  if stamp > 0 then return exchange(due_at) end

  local horizon = interval > 0 and min(HORIZON_S, MAX_BOOKED * interval) or HORIZON_S
  local ready_at = max(due_at, now + delay)
  local may_ask_at = max(ready_at - horizon, last_at - OVERLAP_S)
  if may_ask_at > now + EPSILON_S then return may_ask_at, 0, ready_at, ready_at end

  local place = call('ZRANK', LINE, key) or call('ZCARD', LINE)
  local earliest_at = free_at(max(ready_at, affordable_at(0)))
  local send_at = free_at(max(ready_at, affordable_at(place)))
  local expected_at = max(send_at, free_at(now) + place * interval)
  if expected_at <= now + horizon + EPSILON_S then
    leave(key)
    return book(send_at)
  end

  local ask_at = min(expected_at - horizon, now + RECHECK_S + place * RECHECK_PER_PLACE_S)
  keep_place(ask_at + GRACE_S)
  return ask_at, 0, earliest_at, expected_at
end

if operation == 'leave' then
  leave(key)
  return {}
elseif operation == 'charge' then
  charge(stamp > 0 and stamp or now, 1)
  return {}
end

call('ZREMRANGEBYSCORE', PROCESSES, '-inf', text(now))
set_time(PROCESSES, process, now + IDLE_S)
local reply = {now, ask()}
reply[#reply + 1] = call('ZCARD', PROCESSES)
for _, window in ipairs(windows) do reply[#reply + 1] = spent(window) end
for index, number in ipairs(reply) do reply[index] = text(number) end
return reply
