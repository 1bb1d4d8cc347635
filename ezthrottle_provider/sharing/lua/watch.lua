--[[ watch: called by a dashboard or command; makes the processes publish detailed statuses for the next ten seconds.

KEYS    watched  string  when the watching began, in ms
Returns for how many ms the processes have been watched; 1 if the sleeping ones were woken, or 0 without the permission
--]]
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local since = math.min(now, tonumber(redis.call('GET', KEYS[1])) or now)
redis.call('SET', KEYS[1], string.format('%.0f', since), 'PX', 10000)
local woken = redis.pcall('PUBLISH', (KEYS[1]:gsub('watched$', 'wake:all')), 'look')
return {now - since, type(woken) == 'number' and 1 or 0}
