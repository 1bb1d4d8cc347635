--[[ watch: notes that somebody looks, so that the processes publish their details for the next ten seconds.

KEYS    watched  string  since when somebody looks, in ms
Returns for how many ms somebody has looked
--]]
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local since = math.min(now, tonumber(redis.call('GET', KEYS[1])) or now)
redis.call('SET', KEYS[1], string.format('%.0f', since), 'PX', 10000)
return now - since
