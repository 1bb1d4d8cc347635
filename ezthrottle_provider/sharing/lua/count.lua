--[[ count: adds what one process used of quotas; returns what all processes used.

KEYS    with one hash tag
    1 counted    hash    process -> the number of its last message that was applied
    2...         string  what was used of one account's quota in one window; at most 1000, all different
ARGV    process number, then for each account and window: amount left_ms
Returns for each account and window: what was used, and the milliseconds until the count ends
Errors  ERR count: invalid <argument, or key that holds something else>. Nothing was changed.

Invariants
    A message is applied once: if its number is not above the last one of the process (sent again, or overtaken by a later
    one), it changes nothing and returns the current counts. The last numbers are kept for a day.
    The first message with an amount sets when a count ends. Amount 0 is a question, and creates no count.
    Bounds: the last numbers of 10,000 processes are kept; one more, and all are forgotten. No count exceeds 2^53.
--]]

local DAY_MS = 86400000
local COUNTS, PROCESSES = 1000, 10000

-- Read and check the arguments

local count = (#ARGV - 2) / 2
if count < 0 or count % 1 ~= 0 or count > COUNTS then return refuse('number of arguments') end
if #KEYS ~= count + 1 then return refuse('number of keys') end
local counted, process = KEYS[1], ARGV[1]
if process == '' or #process > 128 then return refuse('process') end
local number = whole(ARGV[2], 0, LAST)
if not number then return refuse('number') end

local keys, amounts, lefts, named = {}, {}, {}, {}
for i = 1, count do
  local key = KEYS[i + 1]
  if named[key] then return refuse('count ' .. i .. ': named twice') end
  local amount, left = whole(ARGV[1 + 2 * i], 0, LAST), whole(ARGV[2 + 2 * i], 0, LAST)
  if not amount then return refuse('count ' .. i .. ': amount') end
  if not left then return refuse('count ' .. i .. ': left_ms') end
  named[key] = true
  keys[i], amounts[i], lefts[i] = key, amount, math.max(1, left)
end

local found = count > 0 and redis.call('MGET', unpack(keys)) or {}
for i = 1, count do
  local total = found[i] and (whole(found[i], 0, LAST) or -1)
  if total and format('%.0f', total) ~= found[i] then
    return refuse('count ' .. i .. ': the key holds something else')
  end
end

local last = tonumber(redis.call('HGET', counted, process))
local fresh = not last or number > last
if fresh then
  if not last and redis.call('HLEN', counted) >= PROCESSES then redis.call('DEL', counted) end
  redis.call('HSET', counted, process, format('%.0f', number))
end
redis.call('PEXPIRE', counted, DAY_MS)

local answer = {}
for i = 1, count do
  local key, total, left = keys[i], tonumber(found[i]), lefts[i]
  local amount = fresh and math.min(amounts[i], LAST - (total or 0)) or 0
  if amount > 0 then redis.call('INCRBY', key, format('%.0f', amount)) end
  if total then
    local ends = redis.call('PTTL', key)
    if ends >= 0 then left = ends else redis.call('PEXPIRE', key, format('%.0f', left)) end
  elseif amount > 0 then
    redis.call('PEXPIRE', key, format('%.0f', left))
  end
  answer[2 * i - 1], answer[2 * i] = (total or 0) + amount, left
end
return answer
