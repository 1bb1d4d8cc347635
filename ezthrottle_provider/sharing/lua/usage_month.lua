--[[ Helpers that fleet_usage.py prepends to the scripts of the usage report. All of these take the same KEYS.

KEYS    with one hash tag
    1 usage      hash  one month. Its sums and its batch numbers are one key, so Redis never loses one without the other
                       ["customer","tier"]         -> "<requests> <over_quota> <tokens>", as the workers have added them
                       ["customer","tier","name"]  -> the same, of the file that was imported under this name
                       from:<sender>               -> the number of that sender's last batch
                       lost                        -> "some", or "all" if the loss may reach back into earlier months
                       old_workers                 -> "1" if workers were running that send no usage
                       files                       -> "1" if it has usage that was found in a usage file
    2 months     set   the months that have such a hash, or had one
    3 forgotten  hash  digest of a customer -> the Unix time at which `ezthrottle forget` deleted it
    4 status     hash  that of publish_status.lua; only read
ARGV    begin with: month kept_s. A row is three arguments: its field, its customer's digest, and its counts.
--]]
local usage = KEYS[1]

local function keep_month()
  redis.call('EXPIRE', usage, ARGV[2])
  redis.call('SADD', KEYS[2], ARGV[1])
  redis.call('EXPIRE', KEYS[2], ARGV[2])
end

local function last_number(sender)
  return tonumber(redis.call('HGET', usage, 'from:' .. sender)) or 0
end

-- Record that Redis has lost batches that it had confirmed. last is the number of the sender's last one that is left.
local function note_loss(last)
  if last == 0 then redis.call('HSET', usage, 'lost', 'all') else redis.call('HSETNX', usage, 'lost', 'some') end
  keep_month()
end

local function parse_counts(text)
  local requests, over_quota, tokens = string.match(text or '0 0 0', '^(%-?%d+) (%-?%d+) (%-?%d+)$')
  return {tonumber(requests), tonumber(over_quota), tonumber(tokens)}
end

-- Replace each stored count with merge(stored, given), for the rows from ARGV[first] on. Leave out the customers that
-- were forgotten after counted_at. Return by how much the requests have grown. A bad row raises before any write.
local function merge_rows(first, counted_at, merge)
  local has_forgotten = redis.call('EXISTS', KEYS[3]) == 1
  local words = {}
  local added = 0
  for at = first, #ARGV, 3 do
    local forgotten_at = has_forgotten and tonumber(redis.call('HGET', KEYS[3], ARGV[at + 1]))
    if not forgotten_at or forgotten_at < counted_at then
      local old = parse_counts(redis.call('HGET', usage, ARGV[at]))
      local new = parse_counts(ARGV[at + 2])
      for i = 1, 3 do new[i] = merge(old[i], new[i]) end
      added = added + new[1] - old[1]
      words[#words + 1] = ARGV[at]
      words[#words + 1] = string.format('%.0f %.0f %.0f', unpack(new))
    end
  end

  if #words > 0 then redis.call('HSET', usage, unpack(words)) end
  return added
end

