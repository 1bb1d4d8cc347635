--[[ changes: stores the pauses, limits and control messages that operators set at runtime (sharing/control_store.py).

KEYS    changes  hash  name of a change -> "revision value"; 'revision' -> the latest revision;
                       'born' -> the first revision, by which processes see that Redis has lost an earlier hash
ARGV    ttl_ms known, then for each change its name and its value; an empty value deletes the change
        "add/CUSTOMER" adds limits (JSON) to the customer's sum, and "set/CUSTOMER" replaces it (sharing/control_limits.py)
        known is "revision fields" of the hash as the process last read it, or empty
Returns the names and values of all changes. A new one is skipped if there are 1000 of its kind (pauses, limits or
        control messages), unless it is the switch or a deletion of a customer's data, which must always get through.
        0 if the hash is still as known: a write raises the revision, and a deletion leaves fewer fields.
Wakes   the sleeping processes (sharing/sleep.py), unless a control message has only expired, or reports a flood

Each revision is higher than the previous one, and at least the time in ms, so that none is used again after a loss of data.
--]]
local key = KEYS[1]
local ttl = tonumber(ARGV[1])

local counts = {} -- kind -> its number of changes
for _, name in ipairs(#ARGV > 2 and redis.call('HKEYS', key) or {}) do
  local kind = name:match('^[^/]*')
  counts[kind] = (counts[kind] or 0) + 1
end

-- Returns whether the value was stored.
local function store(name, value)
  local kind = name:match('^[^/]*')
  counts[kind] = (counts[kind] or 0) - redis.call('HDEL', key, name)
  local may_store = counts[kind] < 1000 or name == 'notice/switch' or name:find('^notice/forget/')
  if value == '' or not may_store then return false end

  counts[kind] = counts[kind] + 1
  local time = redis.call('TIME')
  local now = time[1] * 1000 + math.floor(time[2] / 1000)
  local revision = string.format('%.0f', math.max(now, (redis.call('HGET', key, 'revision') or 0) + 1))
  if redis.call('HEXISTS', key, 'revision') == 0 then redis.call('HSET', key, 'born', revision) end
  redis.call('HSET', key, name, revision .. ' ' .. value, 'revision', revision)
  return true
end

-- The sum is formed here, so that two processes that change one customer at once lose nothing.
local function sum_with(customer, change)
  local stored = redis.call('HGET', key, 'lasting/' .. customer) or ''
  local is_readable, sum = pcall(cjson.decode, stored:match('{.*') or '')
  if not is_readable then return change end

  for name, value in pairs(cjson.decode(change)) do sum[name] = value end
  return cjson.encode(sum)
end

-- The copy under 'limits/' stays when the limits end, which shows that they were not lost.
local function store_sum(customer, sum)
  if store('limits/' .. customer, sum) then store('lasting/' .. customer, sum == '{}' and '' or sum) end
end

local is_news = false
for i = 3, #ARGV, 2 do
  local kind, customer = ARGV[i]:match('^([^/]*)/(.*)')
  local value = ARGV[i + 1]
  if kind == 'add' then
    store_sum(customer, sum_with(customer, value))
  elseif kind == 'set' then
    store_sum(customer, value)
  else
    store(ARGV[i], value)
  end
  is_news = is_news or kind ~= 'notice' or (value ~= '' and not customer:find('^flood/'))
end
-- The user may lack the permission. Sleeping processes then find the change in their next poll.
if is_news then redis.pcall('PUBLISH', (key:gsub('changes$', 'wake:all')), 'look') end

if redis.call('PTTL', key) < ttl / 2 then redis.call('PEXPIRE', key, ttl) end

local version = (redis.call('HGET', key, 'revision') or '0') .. ' ' .. redis.call('HLEN', key)
if version == ARGV[2] then return 0 end
return redis.call('HGETALL', key)
