--[[ reserve: reserves send times of shared rate limits for one process; returns these times.

A send time ("slot" in the code; no pool slot) is when one request may start. Helpers: arguments.lua.

KEYS    for each of at most 1000 rate limits ("pace" in key names and errors), with one hash tag
    tat       string  the first time that is not reserved yet, in us (GCRA's theoretical arrival time)
    returned  zset    earlier times that were returned unused: the time as member and score
ARGV    horizon_us, then for each rate limit: interval_us, the number of times wanted, m, and m unused times to return
        Then, if any rate limit has a burst: that of each. Else all are 1.
Returns now_us, then for each rate limit: the number of times, and the times, ascending, from now to now + horizon_us
        Fewer than wanted if the horizon is reached; at most 1000 per rate limit, and 10,000 in total.
Errors  ERR reserve: invalid <argument>. Nothing was changed.

Invariants
    Times are an interval apart (GCRA, ITU-T I.371). The next one is tat, but an idle limit saves up at most one
    interval, and at most MAX_LATE_US: an older tat is moved forward. A time in the past is granted as now, so it is at
    most that late. Hence any span of length T has at most T / interval + 2 used times (users are promised + 3).
    A burst of b lets tat lag b - 1 further intervals behind, so that b times can be granted as now: a token bucket.
    Only a future time can be returned. A past one may be a late time that was granted as now; granting it again would
    make it later still, and by repeating that, any number of requests could start at the same moment.
    A returned time goes to the next process that asks, unless it is further in the past than tat may be.
    Returning the last reserved time (tat - interval) moves tat back.
    Each time goes to one process. So a message must not be resent: the times that it gives back would be granted
    twice. If the reply is lost, its times are lost.
    Bounds: the 1000 earliest returned times are kept. Both keys expire ten seconds after they stop being useful. tat is at
    most a minute (or a longer horizon) and an interval ahead, even if the server's clock was set back.
--]]

local MAX_HORIZON_US = 1e12
local MAX_AHEAD_US = 60000000
local MAX_INTERVAL_US = 1e12
local MAX_LATE_US = 50000
local KEY_TTL_MS = 10000
local MAX_RATES = 1000
local MAX_TIMES = 1000
local MAX_TOTAL_TIMES = 10000

-- Read and check the arguments

local count = #KEYS / 2
if count % 1 ~= 0 or count > MAX_RATES then return invalid('number of keys') end
local horizon = parse_int(ARGV[1], 0, MAX_HORIZON_US)
if not horizon then return invalid('horizon_us') end

local rates = {}
local at = 2
for i = 1, count do
  local interval = parse_int(ARGV[at], 1, MAX_INTERVAL_US)
  local number = parse_int(ARGV[at + 1], 0, MAX_INT)
  local size = parse_int(ARGV[at + 2], 0, MAX_INT)
  if not interval then return invalid('pace ' .. i .. ': interval_us') end
  if not number then return invalid('pace ' .. i .. ': number') end
  if not size then return invalid('pace ' .. i .. ': number of returned times') end
  local returned = {}
  for k = 1, size do
    returned[k] = parse_int(ARGV[at + 2 + k], 0, MAX_INT)
    if not returned[k] then return invalid('pace ' .. i .. ': returned') end
  end
  rates[i] = {interval = interval, number = number, returned = returned}
  at = at + 3 + size
end
local has_bursts = count > 0 and at + count == #ARGV + 1
if at ~= #ARGV + 1 and not has_bursts then return invalid('number of arguments') end
for i, rate in ipairs(rates) do
  local burst = not has_bursts and 1 or parse_int(ARGV[at + i - 1], 1, MAX_INT)
  if not burst then return invalid('pace ' .. i .. ': burst') end
  rate.lag = math.min((burst - 1) * rate.interval, MAX_INTERVAL_US)
end

local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]
local reply = {now}
local capacity = MAX_TOTAL_TIMES

local function reserve(tat_key, returned_key, rate)
  local interval = rate.interval
  local full = now - rate.lag -- the tat of a full bucket
  local oldest = full - math.min(interval, MAX_LATE_US)
  local tat = tonumber(redis.call('GET', tat_key)) or 0
  if tat < oldest then tat = interval > MAX_LATE_US and full or oldest end
  tat = math.min(tat, now + math.max(MAX_AHEAD_US, horizon) + interval)

  -- Collect the times returned by this and by earlier messages, without duplicates.
  local members = redis.call('ZRANGE', returned_key, 0, -1)
  local times = {}
  local seen = {}
  for _, member in ipairs(members) do
    local slot = tonumber(member)
    if slot and slot > oldest and slot < tat then
      times[#times + 1] = slot
      seen[slot] = true
    end
  end
  for _, slot in ipairs(rate.returned) do
    if slot > now and slot < tat and not seen[slot] then
      times[#times + 1] = slot
      seen[slot] = true
    end
  end
  table.sort(times)
  local last = #times
  while last > 0 and times[last] == tat - interval do
    tat = times[last]
    last = last - 1
  end
  last = math.min(last, MAX_TIMES)

  local first = 1
  local granted = {}
  local number = math.min(rate.number, MAX_TIMES, capacity)
  while #granted < number do
    local slot = first <= last and times[first] or tat
    if slot > now + horizon then break end
    if first <= last then
      first = first + 1
    else
      tat = slot + interval
    end
    granted[#granted + 1] = math.max(slot, now)
  end

  local ttl_ms = math.floor((tat - oldest) / 1000) + KEY_TTL_MS
  if tat > oldest then
    redis.call('SET', tat_key, format('%.0f', tat))
    redis.call('PEXPIRE', tat_key, ttl_ms)
  end
  if #members > 0 then redis.call('DEL', returned_key) end
  local unused = {}
  for i = first, last do
    local text = format('%.0f', times[i])
    unused[#unused + 1] = text
    unused[#unused + 1] = text
  end
  if #unused > 0 then
    redis.call('ZADD', returned_key, unpack(unused))
    redis.call('PEXPIRE', returned_key, ttl_ms)
  end

  capacity = capacity - #granted
  reply[#reply + 1] = #granted
  for _, slot in ipairs(granted) do reply[#reply + 1] = slot end
end

for i, rate in ipairs(rates) do reserve(KEYS[2 * i - 1], KEYS[2 * i], rate) end
return reply
