--[[ census: adds up the workers' reports on floods, so that each worker reads one sum however many there are.

A report replaces the worker's last one, which is taken out of the sums. So is one that has expired. All values are
MessagePack arrays, whose fields exchange/census_messages.py describes. Times are stored in seconds of this server.

KEYS    records  a hash:  "t" -> the totals;  "s" -> the latest samples;  "c"..tag -> a customer in all workers;
                 "w"..worker -> what that worker has added to these
        ranking  a sorted set:  "c"..tag -> the customer's running and held requests
        expiry   a sorted set:  worker -> when its report expires
ARGV    worker report
Returns {now totals sums futile_at}, the samples, and then the largest customers and those in the report
Errors  ERR census: invalid <argument>. Nothing was changed.
--]]

local MAX_REPORTED = 24 -- entries of each kind, as in floods/customers.py
local MAX_SAMPLES = 48
local SAMPLES_PER_CUSTOMER = 3 -- as in floods/slowdown.py
local MAX_TTL_S = 10
local MAX_EXPIRED = 20 -- in one call
local TOTALS, CUSTOMER_TOTALS, SUMS = 7, 6, 8 -- the lengths of these arrays

-- The positions of fields: in a customer, in its totals and its route, in a sample, and in an unanswered request.
local TAG, COUNTS, WEIGHT, ROUTE, UNANSWERED = 1, 2, 3, 4, 5
local WORKERS, RUNNING, HELD = 1, 2, 3
local ROUTE_TAG, ROUTE_WORKER, ROUTE_DEMAND = 1, 2, 3
local WORKER, SEEN_AT, SAMPLE_TAG = 1, 2, 6

-- Read and check the arguments

local function check_numbers(array, length, are_finite)
  assert(#array == length)
  for at = 1, length do assert(array[at] >= -math.huge and (not are_finite or math.abs(array[at]) < MAX_INT)) end
end

-- Raises an error if a field is missing, of another type, or not a number.
local function parse_report(packed)
  local now, expires_at, totals, customers, samples, sums, futile_at = unpack(cmsgpack.unpack(packed))
  check_numbers({now, expires_at}, 2, true)
  check_numbers({futile_at}, 1)
  check_numbers(totals, TOTALS, true)
  check_numbers(sums, SUMS, true)
  assert(#customers <= MAX_REPORTED and #samples <= MAX_REPORTED)
  for _, sample in ipairs(samples) do check_numbers(sample, SAMPLE_TAG, true) end
  for _, part in ipairs(customers) do
    assert(part[TAG] % 1 == 0 and part[WEIGHT] > 0)
    check_numbers(part[COUNTS], CUSTOMER_TOTALS, true)
    check_numbers(part[ROUTE], ROUTE_DEMAND, true)
    for _, request in ipairs(part[UNANSWERED]) do check_numbers(request, 5) end
  end
  return {
    now = now, ttl_s = math.min(expires_at - now, MAX_TTL_S), totals = totals, customers = customers,
    samples = samples, sums = sums, futile_at = futile_at,
  }
end

if #KEYS ~= 3 then return invalid('number of keys') end
if #ARGV ~= 2 then return invalid('number of arguments') end
local worker = parse_int(ARGV[1], 0, MAX_INT)
if not worker then return invalid('worker') end
local is_valid, report = pcall(parse_report, ARGV[2])
if not is_valid then return invalid('report') end

local records_key, ranking_key, expiry_key = KEYS[1], KEYS[2], KEYS[3]
local time = redis.call('TIME')
local now = time[1] + time[2] / 1e6
local shift_s = now - report.now

-- Sums

local function zeros(length)
  local array = {}
  for at = 1, length do array[at] = 0 end
  return array
end

local function add(sums, numbers, sign)
  for at = 1, #numbers do sums[at] = sums[at] + sign * numbers[at] end
end

local function without_worker(list, id)
  local kept = {}
  for _, one in ipairs(list) do
    if one[WORKER] ~= id then kept[#kept + 1] = one end
  end
  return kept
end

local stored = redis.call('HMGET', records_key, 't', 's', 'w' .. ARGV[1])
local totals, sums, futile_at = unpack(stored[1] and cmsgpack.unpack(stored[1]) or {zeros(TOTALS), zeros(SUMS), 0})

-- Customers are read once per call, and written at its end

local customers = {}

local function customer_of(tag)
  if not customers[tag] then
    local packed = redis.call('HGET', records_key, 'c' .. tag)
    customers[tag] = packed and cmsgpack.unpack(packed) or {tag, zeros(CUSTOMER_TOTALS), 1, {0, 0, 0}, {}}
  end
  return customers[tag]
end

-- Take a worker's last report out of the sums. Return the ``sums`` that it has been told.
local function withdraw(id, packed_row)
  local its_totals, parts, told = unpack(cmsgpack.unpack(packed_row))
  add(totals, its_totals, -1)
  for _, part in ipairs(parts) do
    local customer = customer_of(part[TAG])
    add(customer[COUNTS], part[COUNTS], -1)
    customer[UNANSWERED] = without_worker(customer[UNANSWERED], id)
    if customer[ROUTE][ROUTE_WORKER] == id then customer[ROUTE][ROUTE_DEMAND] = 0 end
  end
  return told
end

local function remove_between(first, last)
  for _, id in ipairs(redis.call('ZRANGEBYSCORE', expiry_key, first, last, 'LIMIT', 0, MAX_EXPIRED)) do
    local packed_row = id ~= ARGV[1] and redis.call('HGET', records_key, 'w' .. id)
    if packed_row then withdraw(tonumber(id), packed_row) end
    redis.call('HDEL', records_key, 'w' .. id)
    redis.call('ZREM', expiry_key, id)
  end
end

local function add_customer(part)
  local customer = customer_of(part[TAG])
  add(customer[COUNTS], part[COUNTS], 1)
  customer[WEIGHT] = part[WEIGHT]
  -- The worker with most of its requests says which is its main route.
  local route = part[ROUTE]
  if route[ROUTE_TAG] ~= 0 and route[ROUTE_DEMAND] >= customer[ROUTE][ROUTE_DEMAND] then customer[ROUTE] = route end

  local unanswered = customer[UNANSWERED]
  for _, request in ipairs(part[UNANSWERED]) do
    if #unanswered >= MAX_REPORTED then break end
    for at = 2, 4 do request[at] = request[at] + shift_s end
    unanswered[#unanswered + 1] = request
  end
end

-- Write the customers of this call, and append them to ``reply``.
local function save_customers(written, reply)
  local ranks = {}
  local gone = {}
  for tag, customer in pairs(customers) do
    local counts = customer[COUNTS]
    if counts[WORKERS] > 0 then
      reply[#reply + 1] = cmsgpack.pack(customer)
      written[#written + 1] = 'c' .. tag
      written[#written + 1] = reply[#reply]
      ranks[#ranks + 1] = counts[RUNNING] + counts[HELD]
      ranks[#ranks + 1] = 'c' .. tag
    else
      gone[#gone + 1] = 'c' .. tag
    end
  end
  call_in_batches(ranks, 'ZADD', ranking_key)
  call_in_batches(gone, 'ZREM', ranking_key)
  call_in_batches(gone, 'HDEL', records_key)
end

local function append_largest(reply)
  for _, field in ipairs(redis.call('ZREVRANGE', ranking_key, 0, MAX_REPORTED - 1)) do
    if not customers[tonumber(field:sub(2))] then
      local packed = redis.call('HGET', records_key, field)
      if packed then reply[#reply + 1] = packed else redis.call('ZREM', ranking_key, field) end
    end
  end
end

-- Return the latest of two lists of samples, both the latest first. A few of each customer are enough.
local function merge_samples(theirs, own)
  local merged = {}
  local taken = {}
  local i, j = 1, 1
  while #merged < MAX_SAMPLES and (theirs[i] or own[j]) do
    local sample
    if theirs[i] and (not own[j] or theirs[i][SEEN_AT] > own[j][SEEN_AT]) then
      sample, i = theirs[i], i + 1
    else
      sample, j = own[j], j + 1
    end
    local count = (taken[sample[SAMPLE_TAG]] or 0) + 1
    -- A later one is from before the server's clock was set back.
    if count <= SAMPLES_PER_CUSTOMER and sample[SEEN_AT] < now + 1 then
      taken[sample[SAMPLE_TAG]] = count
      merged[#merged + 1] = sample
    end
  end
  return merged
end

-- Replace the report

remove_between('-inf', now)
remove_between(now + 2 * MAX_TTL_S, '+inf')
local news = zeros(SUMS)
if stored[3] then
  add(news, sums, 1)
  add(news, withdraw(worker, stored[3]), -1)
end

add(totals, report.totals, 1)
add(sums, report.sums, 1)
futile_at = math.min(now, math.max(futile_at, report.futile_at + shift_s))
local parts = {}
for at, part in ipairs(report.customers) do
  add_customer(part)
  parts[at] = {part[TAG], part[COUNTS]}
end
for _, sample in ipairs(report.samples) do
  for at = 2, 3 do sample[at] = sample[at] + shift_s end
end
local samples = merge_samples(without_worker(stored[2] and cmsgpack.unpack(stored[2]) or {}, worker), report.samples)

local reply = {cmsgpack.pack({now, totals, news, futile_at}), cmsgpack.pack(samples)}
local written = {
  't', cmsgpack.pack({totals, sums, futile_at}), 's', reply[2], 'w' .. ARGV[1], cmsgpack.pack({report.totals, parts, sums}),
}
save_customers(written, reply)
call_in_batches(written, 'HSET', records_key)
redis.call('ZADD', expiry_key, now + report.ttl_s, ARGV[1])
append_largest(reply)
for _, key in ipairs(KEYS) do redis.call('PEXPIRE', key, 1000 * MAX_TTL_S) end
return reply
