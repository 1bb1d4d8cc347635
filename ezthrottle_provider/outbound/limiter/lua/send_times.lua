--[[ send_times: stores the rates that APIs have announced, and reserves send times at them (pacer/announced_rate.py).

A send time is when one request may start. Helpers: arguments.lua.

KEYS    for each rate limit, with one hash tag
    tat        string  the first time that is not reserved yet, in us (GCRA's theoretical arrival time)
    announced  hash    latest -> "interval_us at_ms", and temporary -> "interval_us until_ms", which overrides it.
                       The other fields are those of slots.lua
ARGV    horizon_us, then for each rate limit
    interval_us      that of the process, which applies unless one is stored
    min_interval_us  from its max_rps
    number           of times wanted
    has_risen        1 if its rate is higher than the one at which it last reserved, else 0
    announced_us     an interval that the API has announced to the process; 0: none
    replaces_us      that is stored only in place of this one; 0: in place of any
    lasts_ms         for which it is stored as temporary; 0: it is lasting, and ends a temporary one
Returns three lists. The first has now_us, then for each rate limit: the number of times, and the times, ascending, from
        now to now + horizon_us. The second has the stored interval_us of each (0: none), and the third the ms
        that are left of it (0: it is lasting)
Errors  ERR send_times: invalid <argument>. Nothing was changed.

Invariants
    Times are an interval apart, as in sharing/lua/reserve.lua. An idle
    limit saves up one interval, if that is at most MAX_LATE_US.
    No time is reserved beyond the horizon. So after a rise, the next time is at most a new interval beyond the horizon.
--]]

-- An announcement must outlast the pause between two runs of a scheduled task.
local ANNOUNCED_TTL_MS = 3600000
local RENEW_MS = 60000
local TAT_TTL_MS = 10000
local MAX_US = 1e12
local MAX_LATE_US = 50000
local MAX_AHEAD_US = 60000000 -- of a tat, even if the server's clock was set back
local MAX_TIMES = 1000

local count = #KEYS / 2
if count % 1 ~= 0 or #ARGV ~= 1 + 7 * count then return invalid('number of arguments') end
local numbers = {}
for at, text in ipairs(ARGV) do
  numbers[at] = text == '0' and 0 or parse_int(text, 0, MAX_US)
  if not numbers[at] then return invalid('argument ' .. at) end
end
local horizon = numbers[1]

local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]
local now_ms = math.floor(now / 1000)

-- Return the interval that is stored from now on, whether the rate has just risen, and the ms left of a temporary one.
local function exchange(key, announced, replaces, lasts_ms)
  local latest, temporary = unpack(redis.call('HMGET', key, 'latest', 'temporary'))
  local stored, age_ms = 0, ANNOUNCED_TTL_MS
  if latest then
    local interval, at_ms = latest:match('^(%d+) (%d+)$')
    age_ms = now_ms - (tonumber(at_ms) or 0)
    stored = age_ms < ANNOUNCED_TTL_MS and tonumber(interval) or 0
  end

  local left_ms = 0
  if temporary then
    local interval, until_ms = temporary:match('^(%d+) (%d+)$')
    left_ms = math.max(0, (tonumber(until_ms) or 0) - now_ms)
    if left_ms > 0 then stored = tonumber(interval) end
  end

  local is_outdated = replaces > 0 and stored > 0 and stored ~= replaces
  local is_known = announced == stored and left_ms == 0 and age_ms < RENEW_MS
  if announced == 0 or is_outdated or is_known then return stored, false, left_ms end

  if lasts_ms > 0 then
    redis.call('HSET', key, 'temporary', format('%.0f %.0f', announced, now_ms + lasts_ms))
  else
    redis.call('HSET', key, 'latest', format('%.0f %.0f', announced, now_ms))
    if temporary then redis.call('HDEL', key, 'temporary') end
  end
  redis.call('PEXPIRE', key, ANNOUNCED_TTL_MS)
  return announced, announced < stored, lasts_ms
end

-- Add the number of times that are reserved to a list, and then these times.
local function reserve(key, interval, number, has_risen, list)
  local before = tonumber(redis.call('GET', key)) or 0
  local tat = math.min(before, now + (has_risen and horizon or math.max(horizon, MAX_AHEAD_US)) + interval)
  if tat < now - math.min(interval, MAX_LATE_US) then tat = interval > MAX_LATE_US and now or now - interval end

  local counter = #list + 1
  list[counter] = 0
  while list[counter] < math.min(number, MAX_TIMES) and tat <= now + horizon do
    list[counter] = list[counter] + 1
    list[#list + 1] = math.max(tat, now)
    tat = tat + interval
  end
  if list[counter] > 0 or tat < before then
    redis.call('SET', key, format('%.0f', tat), 'PX', format('%.0f', (tat - now) / 1000 + TAT_TTL_MS))
  end
end

local times, intervals, left = {now}, {}, {}
for i = 1, count do
  local own, least, number, has_risen, announced, replaces, lasts_ms = unpack(numbers, 7 * i - 5, 7 * i + 1)
  local stored, has_stored_risen, left_ms = exchange(KEYS[2 * i], announced, replaces, lasts_ms)
  intervals[i], left[i] = stored, left_ms
  local interval = math.max(1, stored > 0 and math.max(stored, least) or own)
  reserve(KEYS[2 * i - 1], interval, number, has_stored_risen or has_risen == 1, times)
end
return {times, intervals, left}
