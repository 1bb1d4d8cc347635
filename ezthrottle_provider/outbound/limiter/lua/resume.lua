--[[ resume: records that an operator has ended the cooldowns of a destination. resumed.lua acts on it.

KEYS    resumed  zset  destination (a host, or a host and port) -> when it was last resumed, in us
ARGV    destination
Returns 1

Bounds: the latest MAX_ENTRIES destinations are kept, for longer than any cooldown lasts.
--]]

local MAX_ENTRIES = 1000
local TTL_S = 2 * 86400

local time = redis.call('TIME')
redis.call('ZADD', KEYS[1], string.format('%.0f', time[1] * 1000000 + time[2]), ARGV[1])
redis.call('ZREMRANGEBYRANK', KEYS[1], 0, -MAX_ENTRIES - 1)
redis.call('EXPIRE', KEYS[1], TTL_S)
return 1
