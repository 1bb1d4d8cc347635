--[[ count: adds one process's quota usage; returns the totals of all processes.

KEYS    with one hash tag
    1 counted    hash    process -> the sequence number of its last applied message
    2...         string  the counter of one customer or address in one quota period; at most 1000, all distinct
ARGV    process number, then for each counter: amount left_ms. number is the message's sequence number.
Returns for each counter: its total, and the milliseconds until it expires
Errors  ERR count: invalid <argument, or key that holds something else>. Nothing was changed. Helpers: arguments.lua.

Invariants
    A message is applied once: if its number is not above the process's last one (a duplicate, or overtaken by a later
    one), it changes nothing and returns the current totals. The last numbers are kept for a day.
    The first amount above 0 makes a counter expire after left_ms. Amount 0 only reads, and creates no counter.
    Bounds: the last numbers of 10,000 processes are kept; a further process deletes them all. No counter exceeds 2^53.
--]]

local DAY_MS = '86400000'
local MAX_COUNTERS = 1000
local MAX_PROCESSES = 10000
local ZERO = string.byte('0')

-- Read and check the arguments

local count = (#ARGV - 2) / 2
if count < 0 or count % 1 ~= 0 or count > MAX_COUNTERS then return invalid('number of arguments') end
if #KEYS ~= count + 1 then return invalid('number of keys') end
local sequences = KEYS[1]
local process = ARGV[1]
if process == '' or #process > 128 then return invalid('process') end
local number = parse_int(ARGV[2], 0, MAX_INT)
if not number then return invalid('number') end

-- Return the count that Redis would write as this text, or nil. Most texts of a message repeat, so each is parsed once.
local parsed = {}
local function parse_count(text)
  if not parsed[text] then
    local has_leading_zero = #text > 1 and string.byte(text) == ZERO
    parsed[text] = not has_leading_zero and parse_int(text, 0, MAX_INT)
  end
  return parsed[text]
end

local seen = {}
for i = 1, count do
  local key = KEYS[i + 1]
  if seen[key] then return invalid('count ' .. i .. ': named twice') end
  if not parse_count(ARGV[1 + 2 * i]) then return invalid('count ' .. i .. ': amount') end
  if not parse_count(ARGV[2 + 2 * i]) then return invalid('count ' .. i .. ': left_ms') end
  seen[key] = true
end

local found = count > 0 and redis.call('MGET', unpack(KEYS, 2)) or {}
for i = 1, count do
  if found[i] and not parse_count(found[i]) then
    return invalid('count ' .. i .. ': the key holds something else')
  end
end

-- Apply the message

local last = tonumber(redis.call('HGET', sequences, process))
local fresh = not last or number > last
if fresh then
  if not last and redis.call('HLEN', sequences) >= MAX_PROCESSES then redis.call('DEL', sequences) end
  redis.call('HSET', sequences, process, ARGV[2])
end
redis.call('PEXPIRE', sequences, DAY_MS)

local reply = {}
for i = 1, count do
  local key = KEYS[i + 1]
  local total = found[i] and parsed[found[i]] or 0

  local amount_text = fresh and ARGV[1 + 2 * i] or '0'
  if parse_count(amount_text) > MAX_INT - total then amount_text = format('%.0f', MAX_INT - total) end
  local is_added = amount_text ~= '0'
  if is_added then total = redis.call('INCRBY', key, amount_text) end

  local ttl = found[i] and redis.call('PTTL', key) or -1
  if ttl < 0 then
    local ttl_text = ARGV[2 + 2 * i] == '0' and '1' or ARGV[2 + 2 * i]
    ttl = parse_count(ttl_text)
    if found[i] or is_added then redis.call('PEXPIRE', key, ttl_text) end
  end

  reply[2 * i - 1] = total
  reply[2 * i] = ttl
end
return reply
