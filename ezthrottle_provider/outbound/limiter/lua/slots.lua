--[[ slots: leases the slots of outbound concurrency limits to one process (outbound/client_mode/pacer/slots.py).

KEYS    for each limit, with one hash tag
    users      zset    the processes that use it, by the end of their leases in ms
    claims     hash    process -> "held wanted waits_since_us seen_us", if it holds or wants slots
    announced  hash    what the API has last announced: limit or interval -> "value at_ms"
ARGV    process lease_ms, then for each limit: limit (0: none is known), held, wanted, and the limit and interval_us
        that the API has announced since the last message (0: none)
Returns for each limit: granted, keep, ahead, processes, and the announced limit and interval_us (0: none)
        granted   slots in addition to those held
        keep      how many the process may reuse for its next requests; it gives the others back after one request
        ahead     the processes whose turn comes before its own
Errors  ERR slots: invalid <argument>. Nothing was changed. Helpers: arguments.lua.

Invariants
    A slot is granted only while all claims together are below the limit.
    Only a process itself lowers its claim, or the end of its lease. A message states the whole claim, so a lost reply
    or a restart of the server is repaired by the next one.
    The process with the fewest slots is served first, and among equals the one that has waited longest.
--]]

-- No slot is kept free for a waiting process that has not asked for this long.
local SILENT_US = 1000000
-- An announcement must outlast the pause between two runs of a scheduled task.
local ANNOUNCED_TTL_MS = 3600000

local count = #KEYS / 3
if count % 1 ~= 0 or #ARGV ~= 2 + 5 * count then return invalid('number of arguments') end
local process = ARGV[1]
local lease_ms = parse_int(ARGV[2], 1, MAX_INT)
if not lease_ms then return invalid('lease_ms') end

local messages = {}
for i = 1, count do
  messages[i] = {}
  for offset, name in ipairs({'limit', 'held', 'wanted', 'announced_limit', 'announced_interval'}) do
    messages[i][name] = parse_int(ARGV[2 + 5 * (i - 1) + offset], 0, MAX_INT)
    if not messages[i][name] then return invalid(name) end
  end
end

local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]
local now_ms = math.floor(now / 1000)

-- Renew the lease of this process, and end those that are over. Return the number of processes.
local function renew(users, claims)
  local expired = redis.call('ZRANGEBYSCORE', users, '-inf', now_ms)
  call_in_batches(expired, 'ZREM', users)
  call_in_batches(expired, 'HDEL', claims)
  redis.call('ZADD', users, now_ms + lease_ms, process)
  redis.call('PEXPIRE', users, lease_ms)
  return redis.call('ZCARD', users)
end

-- Return the claims of the other processes, and since when this one has waited.
local function read_claims(claims)
  local others = {}
  local waits_since = now
  local rows = redis.call('HGETALL', claims)
  for at = 1, #rows, 2 do
    local held, wanted, since, seen = rows[at + 1]:match('^(%d+) (%d+) (%d+) (%d+)$')
    if held and rows[at] ~= process then
      local is_waiting = wanted ~= '0' and tonumber(seen) > now - SILENT_US
      others[#others + 1] = {held = tonumber(held), wanted = is_waiting and tonumber(wanted) or 0, since = tonumber(since)}
    elseif held and wanted ~= '0' then
      waits_since = tonumber(since)
    end
  end
  return others, waits_since
end

-- Return granted, keep and ahead.
local function share_out(message, others, waits_since)
  local even = math.floor(message.limit / (#others + 1))
  local free = message.limit - message.held
  local ahead = 0
  local is_contended = false
  for _, other in ipairs(others) do
    free = free - other.held
    if other.wanted > 0 then
      is_contended = true
      if other.held < message.held or (other.held == message.held and other.since < waits_since) then
        ahead = ahead + 1
        free = free - math.min(other.wanted, math.max(1, even - other.held))
      end
    end
  end
  local most = is_contended and math.max(1, even - message.held) or message.limit
  return math.max(0, math.min(message.wanted, free, most)), is_contended and even or message.limit, ahead
end

-- Store a value that the API has announced, unless it is 0. Return the latest one of any process.
local function exchange(announced, field, value)
  if value > 0 then
    redis.call('HSET', announced, field, format('%.0f %.0f', value, now_ms))
    redis.call('PEXPIRE', announced, ANNOUNCED_TTL_MS)
  end
  local stored, at_ms = (redis.call('HGET', announced, field) or '0 0'):match('^(%d+) (%d+)$')
  return stored and tonumber(at_ms) > now_ms - ANNOUNCED_TTL_MS and tonumber(stored) or 0
end

local reply = {}
for i, message in ipairs(messages) do
  local users, claims, announced = KEYS[3 * i - 2], KEYS[3 * i - 1], KEYS[3 * i]
  local processes = renew(users, claims)

  local granted, keep, ahead = 0, 0, 0
  local waits_since = now
  if message.limit > 0 then
    local others
    others, waits_since = read_claims(claims)
    granted, keep, ahead = share_out(message, others, waits_since)
    if granted > 0 then waits_since = now end
  end

  if message.held + message.wanted > 0 then
    local claim = format('%.0f %.0f %.0f %.0f', message.held + granted, message.wanted - granted, waits_since, now)
    redis.call('HSET', claims, process, claim)
    redis.call('PEXPIRE', claims, lease_ms)
  else
    redis.call('HDEL', claims, process)
  end

  local limit = exchange(announced, 'limit', message.announced_limit)
  local interval = exchange(announced, 'interval', message.announced_interval)
  for _, number in ipairs({granted, keep, ahead, processes, limit, interval}) do reply[#reply + 1] = number end
end
return reply
