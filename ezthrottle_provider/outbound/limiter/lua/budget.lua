--[[ budget: charges outbound requests to shared budgets; the multi-process form of outbound/rules/ratelimit/budgets.py.

A bucket models a limit that the API reports; a window is a configured limit. Each has a unit, such as tokens.

KEYS    one hash per API key. A field per token bucket: "left refilled_at_us taken ratio shortfall". taken is the total
        of granted units, ratio is real / granted usage, shortfall is how far the API's remainder was below our left.
        A field per sliding window, which is cut into 60 time slices: "slice:units ...", with the units in thousandths
ARGV    for each API key, five lists, each preceded by its length:
        buckets   unit amount window_us
        reports   bucket_index remaining taken age_us: the API reported ``remaining`` for a request that was sent age_us ago,
                  when the bucket's total was ``taken``
        refunds   bucket_index units: taken and not used; if negative, used and not taken
        windows   name amount window_us, and a list of refunds: units age_us
        requests  waited_us + 1, then its cost for each bucket and each window. A request that has waited as long as the
                  refill of its cost takes may overdraw the budget, so that it cannot starve. 0 in place of
                  waited_us + 1 forbids the overdraft
Returns for each key and request: 1 and the delay until it starts, or 0 and the delay until it should ask again, in us;
        then the total taken from each bucket, and the units in each window
Errors  ERR budget: invalid <argument>. Nothing was changed. Errors say "number of units" for buckets, "statements" for
        reports, "returns" and "unused" for refunds, "calls" for requests, "place" for bucket_index.
In the code, ``one.units`` are the buckets. Helpers: arguments.lua.
--]]

local MAX_KEYS = 10000
-- A key expires after this many windows, when its budgets are full in any case.
local TTL_WINDOWS = 3

-- The constants of budgets.py, which explains them. Times are in microseconds, and rates per microsecond.
local TRANSIT_US = 100000
local SURPLUS_WEIGHT = 0.1
local MARGIN_US = 500000
local SHORTFALL_FACTOR = 3
local SHORTFALL_DECAY = 0.998
local MAX_SHORTFALL_US = 1000000
local RATIO_SMOOTHING_US = 15000000
local MAX_RATIO = 4
local SLICES = 60
-- A request may reach the API this long after its start.
local MAX_DELAY_US = 50000

local at = 0
local function next_int(what, min_value)
  at = at + 1
  local value = parse_int(ARGV[at], min_value or 0, MAX_INT)
  if not value then error(what) end
  return value
end

local function next_signed(what)
  at = at + 1
  return find(ARGV[at] or '', '^%-?%d+$') and tonumber(ARGV[at]) or error(what)
end

local function read()
  local all = {}
  local keys_read = 0
  local function next_key()
    keys_read = keys_read + 1
    return KEYS[keys_read] or error('number of keys')
  end
  while keys_read < #KEYS do
    local one = {key = next_key(), units = {}, reports = {}, refunds = {}, windows = {}, requests = {}}
    for u = 1, next_int('number of units') do
      at = at + 1
      one.units[u] = {name = ARGV[at], amount = next_int('amount', 1), window = next_int('window_us', 1)}
    end
    for t = 1, next_int('number of statements') do
      one.reports[t] = {index = next_int('place', 1), remaining = next_int('remaining'), taken = next_int('taken'),
        age = next_int('age_us')}
      if not one.units[one.reports[t].index] then error('place') end
    end
    for b = 1, next_int('number of returns') do
      one.refunds[b] = {index = next_int('place', 1), units = next_signed('units')}
      if not one.units[one.refunds[b].index] then error('place') end
    end
    for w = 1, next_int('number of windows') do
      at = at + 1
      local window = {name = ARGV[at], amount = next_int('amount', 1), length = next_int('window_us', SLICES), unused = {}}
      for u = 1, next_int('number of unused') do
        window.unused[u] = {units = next_signed('units'), age = next_int('age_us')}
      end
      one.windows[w] = window
    end
    for c = 1, next_int('number of calls') do
      one.requests[c] = {waited = next_int('waited_us') - 1, of_windows = {}}
      for u = 1, #one.units do one.requests[c][u] = next_int('cost') end
      for w = 1, #one.windows do one.requests[c].of_windows[w] = next_int('cost') end
    end
    all[#all + 1] = one
  end
  if at ~= #ARGV then error('number of arguments') end
  return all
end

if #KEYS == 0 or #KEYS > MAX_KEYS then return invalid('number of keys') end
local ok, all = pcall(read)
if not ok then return invalid(tostring(all):gsub('^.*: ', '')) end

local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]
local reply = {}

local function end_of(window, slice) return (slice + 1 + SLICES) * window.length / SLICES end

local function take(window, when, units)
  local slice = math.floor((when + math.min(MAX_DELAY_US, window.length / SLICES)) * SLICES / window.length)
  window.taken[slice] = math.max(0, (window.taken[slice] or 0) + units)
end

-- Return the slices of a window that have not expired, in order, and the sum of their units.
local function slices_of(window)
  local slices = {}
  local sum = 0
  for slice, units in pairs(window.taken) do
    if end_of(window, slice) > now then
      slices[#slices + 1] = slice
      sum = sum + units
    end
  end
  table.sort(slices)
  return slices, sum
end

local function wait_for(window, units)
  local slices, sum = slices_of(window)
  local missing = units > 0 and units + sum - window.amount or 0
  local wait = 0
  for _, slice in ipairs(slices) do
    if missing <= 0 then break end
    missing = missing - window.taken[slice]
    wait = end_of(window, slice) - now
  end
  return wait
end

-- Return whether a cost is charged to a bucket. A request that exceeds the whole bucket does not wait: the API decides.
local function applies_to(unit, cost) return cost > 0 and cost <= unit.amount end

for _, one in ipairs(all) do
  local key = one.key
  local longest = 0

  -- Load the buckets, and refill them for the time that has passed.
  local names = {}
  for u, unit in ipairs(one.units) do names[u] = unit.name end
  local found = #names > 0 and redis.call('HMGET', key, unpack(names)) or {}
  for u, unit in ipairs(one.units) do
    unit.rate = unit.amount / unit.window
    unit.capacity = math.max(unit.amount * 0.5, unit.amount - unit.rate * TRANSIT_US)
    local left, refilled_at, taken, ratio, shortfall = string.match(found[u] or '', '^(%S+) (%d+) (%d+) (%S+) (%S+)$')
    unit.taken = tonumber(taken) or 0
    unit.ratio = tonumber(ratio) or 1
    unit.shortfall = tonumber(shortfall) or 0
    unit.left = unit.capacity
    if left then
      local refill = math.max(0, now - tonumber(refilled_at)) * unit.rate
      unit.left = math.min(unit.capacity, tonumber(left) + refill)
    end
    longest = math.max(longest, unit.window)
  end

  for _, refund in ipairs(one.refunds) do
    local unit = one.units[refund.index]
    if applies_to(unit, math.abs(refund.units)) then
      unit.left = math.min(unit.capacity, unit.left + refund.units * unit.ratio)
      unit.taken = math.max(0, unit.taken - refund.units * unit.ratio)
    end
  end

  for _, window in ipairs(one.windows) do
    window.first_slice = math.floor(now * SLICES / window.length) - SLICES
    longest = math.max(longest, window.length)
    window.taken = {}
    for slice, units in string.gmatch(redis.call('HGET', key, window.name) or '', '(%d+):(%d+)') do
      window.taken[tonumber(slice)] = tonumber(units)
    end
    for _, unused in ipairs(window.unused) do take(window, now - unused.age, -unused.units) end
  end

  -- Correct the buckets by what the API has reported.
  for _, report in ipairs(one.reports) do
    local unit = one.units[report.index]
    -- This is the most that the API can have left now.
    local highest = report.remaining + report.age * unit.rate - math.max(0, unit.taken - report.taken)
    local missing = (unit.left - highest) * (highest < unit.left and 1 or SURPLUS_WEIGHT)
    unit.left = unit.left - missing
    unit.shortfall = math.min(unit.rate * MAX_SHORTFALL_US, math.max(missing, unit.shortfall * SHORTFALL_DECAY))
    -- One report changes the ratio by at most 10%.
    local change = math.min(0.1, math.max(-0.1, missing / (unit.rate * RATIO_SMOOTHING_US)))
    unit.ratio = math.min(MAX_RATIO, math.max(1 / MAX_RATIO, unit.ratio * (1 + change)))
  end

  for _, request in ipairs(one.requests) do
    local wait = 0
    -- The request may overdraw the budget once it has waited as long as the refill of its cost takes.
    local max_wait = 0
    for u, unit in ipairs(one.units) do
      if applies_to(unit, request[u]) then
        local units = math.min(request[u] * unit.ratio, unit.capacity)
        local margin = math.min(unit.amount * 0.05, unit.rate * MARGIN_US + SHORTFALL_FACTOR * unit.shortfall)
        wait = math.max(wait, (units + math.min(margin, unit.capacity - units) - unit.left) / unit.rate)
        max_wait = math.max(max_wait, units / unit.rate)
      end
    end
    for w, window in ipairs(one.windows) do
      local units = math.min(request.of_windows[w], window.amount)
      wait = math.max(wait, wait_for(window, units))
      max_wait = math.max(max_wait, units * window.length / window.amount)
    end

    local granted = wait <= 0 or request.waited >= max_wait
    if granted then
      for u, unit in ipairs(one.units) do
        local units = applies_to(unit, request[u]) and request[u] * unit.ratio or 0
        unit.left = unit.left - units
        unit.taken = unit.taken + units
      end
      for w, window in ipairs(one.windows) do take(window, now + math.max(0, wait), request.of_windows[w]) end
    elseif request.waited >= 0 then
      wait = math.min(wait, max_wait - request.waited)
    end

    reply[#reply + 1] = granted and 1 or 0
    reply[#reply + 1] = math.ceil(math.max(0, wait))
    for _, unit in ipairs(one.units) do reply[#reply + 1] = format('%.0f', unit.taken) end
    for _, window in ipairs(one.windows) do reply[#reply + 1] = format('%.0f', (select(2, slices_of(window)))) end
  end

  for _, unit in ipairs(one.units) do
    redis.call('HSET', key, unit.name, format('%.17g %.0f %.0f %.17g %.17g', unit.left, now, unit.taken, unit.ratio,
      unit.shortfall))
  end
  for _, window in ipairs(one.windows) do
    local words = {}
    for slice, units in pairs(window.taken) do
      if slice >= window.first_slice and units > 0 then words[#words + 1] = format('%.0f:%.0f', slice, units) end
    end
    redis.call('HSET', key, window.name, table.concat(words, ' '))
  end

  local ttl_ms = format('%.0f', math.ceil(TTL_WINDOWS * longest / 1000) + 10000)
  redis.call('PEXPIRE', key, ttl_ms)
end
return reply
