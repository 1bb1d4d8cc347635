--[[ changes: stores the pauses, limits and control messages that operators set at runtime (sharing/control_store.py).

KEYS    changes  hash  name of a change -> "revision value"; 'revision' -> the latest revision
ARGV    ttl_ms, then for each change its name and its value; an empty value deletes the change
Returns the names and values of all changes, or 0 if there would be more than 1000

Each revision is higher than the previous one, and at least the time in ms, so that a process can tell which changes were
made after it started. Older releases of this library add 1 to the latest revision.
--]]
local key, ttl = KEYS[1], tonumber(ARGV[1])
for i = 2, #ARGV, 2 do
  local name, value = ARGV[i], ARGV[i + 1]
  if value == '' then
    redis.call('HDEL', key, name)
  else
    if redis.call('HLEN', key) > 1000 and redis.call('HEXISTS', key, name) == 0 then return 0 end
    local time = redis.call('TIME')
    local now = time[1] * 1000 + math.floor(time[2] / 1000)
    local revision = string.format('%.0f', math.max(now, (redis.call('HGET', key, 'revision') or 0) + 1))
    redis.call('HSET', key, name, revision .. ' ' .. value, 'revision', revision)
  end
end
if redis.call('PTTL', key) < ttl / 2 then redis.call('PEXPIRE', key, ttl) end
return redis.call('HGETALL', key)
