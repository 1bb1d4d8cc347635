-- Charges an amount to one key in each of its quotas, or in none. The twin of ``inbound/quotas/key_buckets.py``, which
-- explains the rules.
-- KEYS: for each quota, the key's bucket: a hash of "USED END_IN_MS" by the name of a counter.
-- ARGV: the name of the key's own counter (16 hex digits); that of its shared one (fewer); the most own counters in a
--   bucket; the amount; 1 to charge it also above a quota. Then for each quota its size, and the length in ms of a
--   window that begins now.
-- Returns {1 if charged}, followed for each quota by the units used, the ms left, and 1 if the counter is shared.
local own_name = ARGV[1]
local shared_name = ARGV[2]
local max_own = tonumber(ARGV[3])
local amount = tonumber(ARGV[4])
local is_forced = ARGV[5] == '1'

-- The server's time is one clock for all hosts.
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

-- Returns the units used and the end of a counter; nothing if it has ended.
local function parse(value)
  local used, ends = string.match(value or '', '^(%d+) (%d+)$')
  if used and tonumber(ends) > now then return tonumber(used), tonumber(ends) end
end

-- Deletes the counters that have ended.
local function has_room(bucket)
  if redis.call('HLEN', bucket) < max_own then return true end

  local fields = redis.call('HGETALL', bucket)
  local own = 0
  for i = 1, #fields, 2 do
    if not parse(fields[i + 1]) then
      redis.call('HDEL', bucket, fields[i])
    elseif #fields[i] == #own_name then
      own = own + 1
    end
  end
  return own < max_own
end

local function find(bucket, length)
  for _, name in ipairs({own_name, shared_name}) do
    local used, ends = parse(redis.call('HGET', bucket, name))
    -- The clock may have been set back.
    if used then return {name = name, used = used, ends = math.min(ends, now + length)} end
  end
  return {name = has_room(bucket) and own_name or shared_name, used = 0, ends = now + length}
end

local counters = {}
local fits = true
for i, bucket in ipairs(KEYS) do
  counters[i] = find(bucket, tonumber(ARGV[5 + 2 * i]))
  if counters[i].used + amount > tonumber(ARGV[4 + 2 * i]) then fits = false end
end

local is_charged = fits or is_forced
local reply = {is_charged and 1 or 0}
for i, counter in ipairs(counters) do
  local left = counter.ends - now
  if is_charged then counter.used = math.min(counter.used + amount, 2 ^ 53) end
  if counter.used > 0 then
    redis.call('HSET', KEYS[i], counter.name, string.format('%.0f %.0f', counter.used, counter.ends))
    if redis.call('PTTL', KEYS[i]) < left then redis.call('PEXPIRE', KEYS[i], string.format('%.0f', left)) end
  end

  table.insert(reply, counter.used)
  table.insert(reply, left)
  table.insert(reply, counter.name == shared_name and 1 or 0)
end
return reply
