--[[ import_usage: stores the monthly totals that an earlier release has left in a file, once.

KEYS    with one hash tag
    1 usage      hash  one month (redis_report.py)
    2 months     set   the months that have usage
    3 forgotten  hash  digest of a customer -> the Unix time at which `ezthrottle forget` deleted it
ARGV    month counted_at sender number, then for each of up to 250 rows: its field, its customer's digest, its counts
        Without a sender, the rows are the totals of a file. They only grow, so the same or an older copy changes nothing.
        With one, they are a numbered batch that a worker of 0.9.0 has left in its file.
Returns the number of requests that are new
--]]
local usage, sender = KEYS[1], ARGV[3]

local function parse_counts(text)
  local requests, over_quota, tokens = string.match(text or '', '^(%-?%d+) (%-?%d+) (%-?%d+)$')
  return {tonumber(requests) or 0, tonumber(over_quota) or 0, tonumber(tokens) or 0}
end

local words = {'files', '1'}
if sender ~= '' then
  local last = tonumber(redis.call('HGET', usage, 'from:' .. sender)) or 0
  if tonumber(ARGV[4]) <= last then return 0 end
  if tonumber(ARGV[4]) > last + 1 then redis.call('HSETNX', usage, 'lost', last == 0 and 'all' or 'some') end
  words = {'from:' .. sender, ARGV[4]}
end

local added = 0
for at = 5, #ARGV, 3 do
  local forgotten_at = tonumber(redis.call('HGET', KEYS[3], ARGV[at + 1]))
  if not forgotten_at or forgotten_at < tonumber(ARGV[2]) then
    local old, new = parse_counts(redis.call('HGET', usage, ARGV[at])), parse_counts(ARGV[at + 2])
    for i = 1, 3 do new[i] = sender == '' and math.max(old[i], new[i]) or old[i] + new[i] end
    added = added + new[1] - old[1]
    words[#words + 1] = ARGV[at]
    words[#words + 1] = string.format('%.0f %.0f %.0f', unpack(new))
  end
end

redis.call('HSET', usage, unpack(words))
redis.call('SADD', KEYS[2], ARGV[1])
return added
