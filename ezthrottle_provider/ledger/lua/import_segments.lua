--[[ import_segments: stores the segments of one origin. The same ones again, or older ones, change nothing.

KEYS    with one hash tag
    1 usage      hash  one month (redis_report.py)
    2 months     set   the months that have usage
    3 forgotten  hash  digest of a customer -> the Unix time at which `ezthrottle forget` deleted it
ARGV    month source terms, where the last is a JSON object. Then for each of up to 250 customers:
        its name, its digest, the time of its first segment, and its segments
Returns the number of requests that are new
--]]
local usage, source = KEYS[1], ARGV[2]

-- Returns the sum of all units, and that of the requests.
local function add_up(text, terms)
  local all, requests = 0, 0
  for unit, terms_id, used in string.gmatch(text, '%d+,([^,]*),([^,]+),([^,]+),[^ ]* ') do
    all = all + used
    if unit == '' and not string.find(terms[terms_id] or '', '"is_refund":true', 1, true) then requests = requests + used end
  end
  return all, requests
end

local terms = cjson.decode(ARGV[3])
for terms_id, text in pairs(terms) do redis.call('HSET', usage, 'terms:' .. terms_id, text) end

local added = 0
for at = 4, #ARGV, 4 do
  local forgotten_at = tonumber(redis.call('HGET', KEYS[3], ARGV[at + 1]))
  if not forgotten_at or forgotten_at < tonumber(ARGV[at + 2]) then
    local field = 'imported:' .. ARGV[at]
    local by_source = cjson.decode(redis.call('HGET', usage, field) or '{}')
    local all_before, requests_before = add_up(by_source[source] or '', terms)
    local all, requests = add_up(ARGV[at + 3], terms)
    if all >= all_before then
      by_source[source] = ARGV[at + 3]
      redis.call('HSET', usage, field, cjson.encode(by_source))
      added = added + requests - requests_before
    end
  end
end

redis.call('SADD', KEYS[2], ARGV[1])
return added
