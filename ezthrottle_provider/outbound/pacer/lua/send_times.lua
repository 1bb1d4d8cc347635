--[[ send_times: stores the rates that APIs have announced, and reserves send times at them (pacer/announced_rate.py).

scripts.py puts reserve.lua before this, as the function ``reserve_times(KEYS, ARGV)``. Helpers: arguments.lua.

KEYS    for each rate limit, with one hash tag: its tat and returned of reserve.lua, and its announced of slots.lua
    announced  hash    latest -> "interval_us at_ms". Older versions ignore this field
ARGV    horizon_us, then for each rate limit
    interval_us      that of the process, which applies unless one is stored
    min_interval_us  from its max_rps
    number           of times wanted
    announced_us     an interval that the API has announced to the process; 0: none
    replaces_us      it is stored only in place of this one; 0: in place of any
Returns the reply of reserve.lua, and for each rate limit the stored interval_us (0: none)
Errors  ERR send_times: invalid <argument>. Nothing was changed.

Invariant: no time was reserved beyond the horizon. So after a rise, the next time is at most a new interval beyond it.
--]]

-- An announcement must outlast the pause between two runs of a scheduled task.
local TTL_MS = 3600000
local RENEW_MS = 60000
local MAX_US = 1e12

local count = #KEYS / 3
if count % 1 ~= 0 or #ARGV ~= 1 + 5 * count then return invalid('number of arguments') end
local horizon = parse_int(ARGV[1], 0, MAX_US)
if not horizon then return invalid('horizon_us') end
local numbers = {}
for at = 2, #ARGV do
  numbers[at] = parse_int(ARGV[at], 0, MAX_US)
  if not numbers[at] then return invalid('argument ' .. at) end
end

local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]
local now_ms = math.floor(now / 1000)

local function shorten_wait(tat_key, interval)
  local latest = now + horizon + interval
  if (tonumber(redis.call('GET', tat_key)) or 0) > latest then
    redis.call('SET', tat_key, format('%.0f', latest), 'PX', math.max(1, redis.call('PTTL', tat_key)))
  end
end

-- Return the interval that is stored from now on.
local function exchange(tat_key, announced_key, announced, replaces)
  local stored, at_ms = (redis.call('HGET', announced_key, 'latest') or '0 0'):match('^(%d+) (%d+)$')
  local age_ms = now_ms - (tonumber(at_ms) or 0)
  stored = age_ms < TTL_MS and tonumber(stored) or 0

  local is_outdated = replaces > 0 and stored > 0 and stored ~= replaces
  if announced == 0 or is_outdated or (announced == stored and age_ms < RENEW_MS) then return stored end
  redis.call('HSET', announced_key, 'latest', format('%.0f %.0f', announced, now_ms))
  redis.call('PEXPIRE', announced_key, TTL_MS)
  if announced < stored then shorten_wait(tat_key, announced) end
  return announced
end

local keys, arguments, intervals = {}, {ARGV[1]}, {}
for i = 1, count do
  local own, least, _, announced, replaces = unpack(numbers, 5 * i - 3, 5 * i + 1)
  local stored = exchange(KEYS[3 * i - 2], KEYS[3 * i], announced, replaces)
  intervals[i] = stored
  keys[2 * i - 1], keys[2 * i] = KEYS[3 * i - 2], KEYS[3 * i - 1]
  arguments[3 * i - 1] = format('%.0f', stored > 0 and math.max(stored, least) or own)
  arguments[3 * i], arguments[3 * i + 1] = ARGV[5 * i - 1], '0'
end

local reserved = reserve_times(keys, arguments)
if reserved.err then return reserved end
return {reserved, intervals}
