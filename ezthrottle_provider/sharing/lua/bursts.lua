--[[ bursts: adds up how many requests a customer has just sent to each worker. A size replaces the worker's last one.

KEYS    sizes   a hash:  tag -> the sum;  tag..":"..worker -> that worker's size
        expiry  a sorted set:  tag..":"..worker -> when its size leaves the sum, in ms
ARGV    worker, then for each of at most 200 bursts: tag size ttl_ms
Returns for each burst, its size in the other workers
Errors  ERR bursts: invalid <argument>. Nothing was changed.
--]]

local MAX_BURSTS = 200
local MAX_SIZE = 1e12
local MAX_TTL_MS = 1000
local MAX_EXPIRED = 1000 -- in one call; more than a call can add

local bursts = (#ARGV - 1) / 3
if #KEYS ~= 2 then return invalid('number of keys') end
if bursts % 1 ~= 0 or bursts < 1 or bursts > MAX_BURSTS then return invalid('number of arguments') end
if not parse_int(ARGV[1], 0, MAX_INT) then return invalid('worker') end
for at = 2, #ARGV, 3 do
  local is_valid = parse_int(ARGV[at], 0, MAX_INT) and parse_int(ARGV[at + 1], 0, MAX_SIZE)
  if not is_valid or not parse_int(ARGV[at + 2], 1, MAX_TTL_MS) then return invalid('burst') end
end

local sizes_key, expiry_key = KEYS[1], KEYS[2]
local time = redis.call('TIME')
local now_ms = time[1] * 1000 + math.floor(time[2] / 1000)

-- Replace one worker's size. Return the sum of the others.
local function replace(tag, field, size)
  local stored = redis.call('HMGET', sizes_key, tag, field)
  local others = math.max(0, (stored[1] or 0) - (stored[2] or 0))
  if size > 0 then
    redis.call('HSET', sizes_key, tag, others + size, field, size)
  elseif others > 0 then
    redis.call('HSET', sizes_key, tag, others)
    redis.call('HDEL', sizes_key, field)
  else
    redis.call('HDEL', sizes_key, tag, field)
  end
  return others
end

local function remove_between(first, last)
  local fields = redis.call('ZRANGEBYSCORE', expiry_key, first, last, 'LIMIT', 0, MAX_EXPIRED)
  call_in_batches(fields, 'ZREM', expiry_key)
  for _, field in ipairs(fields) do replace(field:match('^%d+'), field, 0) end
end

remove_between('-inf', now_ms)
-- These are from before the server's clock was set back.
remove_between(now_ms + 2 * MAX_TTL_MS, '+inf')

local reply = {}
for at = 2, #ARGV, 3 do
  local field = ARGV[at] .. ':' .. ARGV[1]
  reply[#reply + 1] = replace(ARGV[at], field, tonumber(ARGV[at + 1]))
  redis.call('ZADD', expiry_key, now_ms + ARGV[at + 2], field)
end
for _, key in ipairs(KEYS) do redis.call('PEXPIRE', key, MAX_TTL_MS) end
return reply
