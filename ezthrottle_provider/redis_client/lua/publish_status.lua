--[[ publish_status: stores a process's status (sharing/process_status.py), and removes up to 200 expired ones.

KEYS
    1 status   hash    process -> its status
    2 expiry   zset    process -> when its status expires, in ms
    3 watched  string  exists while a dashboard or command is watching (watch.lua)
ARGV    process status ttl_ms
Returns 1, or 2 while watched; 0 if there are 10,000 statuses already
--]]
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local expired = redis.call('ZRANGEBYSCORE', KEYS[2], '-inf', now, 'LIMIT', 0, 200)
if #expired > 0 then
  redis.call('HDEL', KEYS[1], unpack(expired))
  redis.call('ZREM', KEYS[2], unpack(expired))
end

if redis.call('HLEN', KEYS[1]) >= 10000 and redis.call('HEXISTS', KEYS[1], ARGV[1]) == 0 then return 0 end
redis.call('HSET', KEYS[1], ARGV[1], ARGV[2])
redis.call('ZADD', KEYS[2], now + ARGV[3], ARGV[1])
for at = 1, 2 do redis.call('PEXPIRE', KEYS[at], math.max(60000, ARGV[3])) end
return 1 + redis.call('EXISTS', KEYS[3])
