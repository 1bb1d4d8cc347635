--[[ raise_rate: shortens the interval after the last send time (reserve.lua) of rate limits whose rate has risen.

KEYS    for each rate limit: its tat of reserve.lua
ARGV    for each rate limit: the horizon plus the new interval, in us
Returns 1

Invariant: no time was reserved beyond the horizon, so the next one is still a whole new interval after all others.
--]]

local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]

for i, key in ipairs(KEYS) do
  local latest = now + ARGV[i]
  local tat = tonumber(redis.call('GET', key)) or 0
  if tat > latest then
    redis.call('SET', key, string.format('%.0f', latest), 'PX', math.max(1, redis.call('PTTL', key)))
  end
end
return 1
