--[[ advance: raises the serial of the store (about.py).

KEYS    1 about  hash
ARGV    the serial that it must pass, the time, and the id and the `since` for a store that has none
Returns all fields of the hash
--]]
local serial = math.max(tonumber(redis.call('HGET', KEYS[1], 'serial')) or 0, ARGV[1]) + 1
redis.call('HSET', KEYS[1], 'serial', string.format('%.0f', serial), 'at', ARGV[2])
redis.call('HSETNX', KEYS[1], 'id', ARGV[3])
redis.call('HSETNX', KEYS[1], 'since', ARGV[4])
return redis.call('HGETALL', KEYS[1])
