--[[ passes: counts who holds the slots of a limit in all processes, and grants passes to its reserve.

A pass lets one request start (scheduling/protection/reserves/shared_reserve.py). A "rival" is what counts as one customer. Rivals, keys,
groups and callers are named by numbers above 0; 0 is none. Helpers: arguments.lua.

KEYS    all with one hash tag:
        rows     hash: process -> "number counts", its last message and the passes that were granted in reply
        expiry   zset: process -> when its row expires
        held     zset: rival -> its slots and unused passes in all rows
        sums     hash: the other counts of all rows
        line     zset: process -> since when it has waited for a first pass
        seen     hash: the last caller, and when callers and groups last changed
ARGV    process number ttl_ms wake_prefix size counts group caller key new_group new_caller,
        then for each application: rival key wanted leave most most_by_key
        counts     words "name=value": used (the slots that the process may fill), wanted, long (passes held for long),
                   load (in hundredths of a slot), h<rival> (slots), p<rival> (passes), l<rival> (load), k<key> (slots)
        group, caller, key     of the last request in the process
        new_group, new_caller  1 if one has followed another there since the last message
Returns wanted, long, load; the rival that holds most, its slots and its load; the ms since the group changed, since
        the caller changed (both 2^53 if never) and since the first message; 1 if the process is in line;
        then for each application the passes granted
Wakes   PUBLISH wake_prefix..process "lease" to those in line for which a slot is free
Errors  ERR passes: invalid <argument>. Nothing was changed.

Rules
    A rival that holds nothing gets a first pass, unless its key holds a slot under another name. So does a key that
    holds nothing, while its rival has fewer passes than most_by_key. Processes get first passes in turn.
    A rival that holds less than another gets further passes, up to most in all, while more than leave slots are free.
    A message whose number is not above the row's changes nothing, and gets no pass.
    The work grows with the message, and not with the number of processes. Keys expire after ten minutes without one.
--]]

local MAX_TTL_MS = 60000
local KEY_TTL_MS = 600000
local MAX_APPLICATIONS = 100
local MAX_COUNTS_BYTES = 65536
local MAX_EXPIRED = 100
local MAX_WAKES = 20
local FIXED_ARGUMENTS = 11
local APPLICATION = {'rival', 'key', 'wanted', 'leave', 'most', 'most_by_key'}

-- Read and check the arguments

local count = (#ARGV - FIXED_ARGUMENTS) / #APPLICATION
if count < 0 or count % 1 ~= 0 or count > MAX_APPLICATIONS then return invalid('number of arguments') end
if #KEYS ~= 6 then return invalid('number of keys') end
local rows, expiry, held, sums, line, seen = unpack(KEYS)

local process = ARGV[1]
local number = parse_int(ARGV[2], 0, MAX_INT)
local ttl = parse_int(ARGV[3], 1, MAX_TTL_MS)
local prefix = ARGV[4]
local size = parse_int(ARGV[5], 1, 1e9)
local counts = ARGV[6]
if process == '' or #process > 128 then return invalid('process') end
if not number then return invalid('number') end
if not ttl then return invalid('ttl_ms') end
if prefix == '' or #prefix > 512 then return invalid('wake_prefix') end
if not size then return invalid('size') end
if #counts > MAX_COUNTS_BYTES or find(counts:gsub('%l+%d*=%d+', ''), '%S') then return invalid('counts') end
for at = 7, #ARGV do
  if not parse_int(ARGV[at], 0, MAX_INT) then return invalid('argument ' .. at) end
end

local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

-- The sums of all rows

local function is_held(name)
  return name:sub(1, 1) == 'h'
end

local function sum_of(name)
  return tonumber(is_held(name) and redis.call('ZSCORE', held, name) or redis.call('HGET', sums, name)) or 0
end

local function add_to_sum(name, change)
  if change == 0 then return end
  if is_held(name) then
    if tonumber(redis.call('ZINCRBY', held, change, name)) <= 0 then redis.call('ZREM', held, name) end
  elseif redis.call('HINCRBY', sums, name, format('%.0f', change)) <= 0 then
    redis.call('HDEL', sums, name)
  end
end

local function replace_counts(old, new)
  local changes = {}
  for name, value in old:gmatch('(%w+)=(%d+)') do changes[name] = (changes[name] or 0) - value end
  for name, value in new:gmatch('(%w+)=(%d+)') do changes[name] = (changes[name] or 0) + value end
  for name, change in pairs(changes) do add_to_sum(name, change) end
end

local function remove_rows(processes)
  for _, id in ipairs(processes) do
    replace_counts(redis.call('HGET', rows, id) or '', '')
    redis.call('HDEL', rows, id)
    redis.call('ZREM', expiry, id)
    redis.call('ZREM', line, id)
  end
end

local function remove_expired_rows()
  remove_rows(redis.call('ZRANGEBYSCORE', expiry, '-inf', now, 'LIMIT', 0, MAX_EXPIRED))
  -- These were written before the clock was set back.
  remove_rows(redis.call('ZRANGEBYSCORE', expiry, now + MAX_TTL_MS + 1, '+inf', 'LIMIT', 0, MAX_EXPIRED))
  -- If Redis has evicted one of the keys, the others would never add up again.
  if redis.call('EXISTS', rows, expiry) < 2 then redis.call('DEL', rows, expiry, held, sums, line) end
end

local function largest_rival()
  local first = redis.call('ZREVRANGE', held, 0, 0, 'WITHSCORES')
  return first[1] and first[1]:sub(2) or '0', tonumber(first[2]) or 0
end

-- Who has been seen

local function note_caller(group, caller, key, is_new_group, is_new_caller)
  redis.call('HSETNX', seen, 'since', now)
  if caller == '0' then return end

  local last = redis.call('HMGET', seen, 'group', 'caller', 'key')
  -- A customer's first requests in a process come under its address, which makes it no second customer.
  local is_other_key = last[3] and (key ~= last[3] or key == '0')
  if is_new_group or (is_other_key and group ~= last[1]) then redis.call('HSET', seen, 'group_at', now) end
  if is_new_caller or (is_other_key and caller ~= last[2]) then redis.call('HSET', seen, 'caller_at', now) end
  redis.call('HSET', seen, 'group', group, 'caller', caller, 'key', key)
end

local function ms_since(field)
  local at = redis.call('HGET', seen, field)
  return at and math.max(0, now - at) or MAX_INT
end

-- Passes

local function application_at(index)
  local application = {}
  for offset, name in ipairs(APPLICATION) do
    local text = ARGV[FIXED_ARGUMENTS + (index - 1) * #APPLICATION + offset]
    application[name] = (name == 'rival' or name == 'key') and text or tonumber(text)
  end
  return application
end

local function free_slots()
  return size - sum_of('used')
end

local function is_due_first_pass(one)
  if one.wanted == 0 or sum_of('k' .. one.key) > 0 then return false end
  return sum_of('h' .. one.rival) == 0 or sum_of('p' .. one.rival) < one.most_by_key
end

local function count_further_passes(one, wanted)
  local _, most_held = largest_rival()
  local below_largest = most_held - sum_of('h' .. one.rival) - 1
  local unclaimed = free_slots() - redis.call('ZCARD', line) - one.leave
  return math.max(0, math.min(wanted, below_largest, unclaimed, one.most - sum_of('p' .. one.rival)))
end

local function grant(one, passes)
  if passes == 0 then return 0 end
  local granted = format(' used=%d h%s=%d p%s=%d', passes, one.rival, passes, one.rival, passes)
  if one.key ~= '0' then granted = granted .. format(' k%s=%d', one.key, passes) end
  replace_counts('', granted)
  counts = counts .. granted
  return passes
end

local function grant_first_passes(applications, passes)
  local is_waiting = false
  for index, one in ipairs(applications) do
    if is_due_first_pass(one) then
      local ahead = redis.call('ZRANK', line, process) or redis.call('ZCARD', line)
      if free_slots() > ahead then
        passes[index] = grant(one, 1)
        redis.call('ZREM', line, process)
      else
        is_waiting = true
      end
    end
  end

  if is_waiting then
    redis.call('ZADD', line, 'NX', now, process)
  else
    redis.call('ZREM', line, process)
  end
end

local function wake_those_in_line()
  local free = math.min(free_slots(), MAX_WAKES)
  if free <= 0 then return end
  for _, id in ipairs(redis.call('ZRANGE', line, 0, free - 1)) do
    -- pcall, since the Redis user may have no permission for channels; the others then ask again in their next sync.
    if id ~= process then redis.pcall('PUBLISH', prefix .. id, 'lease') end
  end
end

-- The message

local applications = {}
local passes = {}
for index = 1, count do
  applications[index] = application_at(index)
  passes[index] = 0
end

remove_expired_rows()
local row = redis.call('HGET', rows, process)
if not row or tonumber(row:match('^%d+')) < number then
  replace_counts(row or '', counts)
  note_caller(ARGV[7], ARGV[8], ARGV[9], ARGV[10] == '1', ARGV[11] == '1')

  grant_first_passes(applications, passes)
  for index, one in ipairs(applications) do
    passes[index] = passes[index] + grant(one, count_further_passes(one, one.wanted - passes[index]))
  end

  redis.call('HSET', rows, process, ARGV[2] .. ' ' .. counts)
  redis.call('ZADD', expiry, now + ttl, process)
  wake_those_in_line()
  for _, key in ipairs(KEYS) do redis.call('PEXPIRE', key, KEY_TTL_MS) end
end

local largest, most_held = largest_rival()
return {
  sum_of('wanted'), sum_of('long'), sum_of('load'), tonumber(largest), most_held, sum_of('l' .. largest),
  ms_since('group_at'), ms_since('caller_at'), ms_since('since'), redis.call('ZSCORE', line, process) and 1 or 0,
  unpack(passes),
}
