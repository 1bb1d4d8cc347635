--[[ secrets: says which secrets the running processes of a namespace have (sharing/namespace_guard.py).

KEYS    1 status, 2 expiry: those of publish_status.lua
Returns the fingerprint of the secret in each of up to 50 statuses that have not expired
--]]
local time = redis.call('TIME')
local found = {}
for _, process in ipairs(redis.call('ZRANGEBYSCORE', KEYS[2], '(' .. (time[1] + 1) .. '000', '+inf', 'LIMIT', 0, 50)) do
  found[#found + 1] = (redis.call('HGET', KEYS[1], process) or ''):match('"settings":{"secret":"(%x+)"')
end
return found
