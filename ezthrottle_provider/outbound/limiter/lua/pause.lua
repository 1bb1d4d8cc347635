--[[ pause: shares the cooldowns of outbound API keys between processes (outbound/rules/ratelimit/cooldowns.py).

A cooldown is the wait after a 429, and a deadline ("note" in errors) its end. With a claim, processes compete to send
a cooldown's one probe: a request that tests whether the API serves requests again. Helpers: arguments.lua.

KEYS    one hash per API key: scope -> its deadline, in us; '' -> the version, which is the time of the last write
ARGV    for each key: seen (the last version that this process received; 0 if none), n, and n times: scope duration_us;
        then a claim: scope duration_us, which is set only if the scope has no live deadline (duration_us 0: no claim)
Returns for each key: 1 if the claim succeeded (else 0), the version, and a list of scope duration_us (empty if seen is current)
Errors  ERR pause: invalid <argument>. Nothing was changed.

Invariant: a deadline is never shortened. Beyond MAX_ENTRIES scopes, a new deadline applies to the whole API key.
--]]

local MAX_KEYS = 10000
local MAX_ENTRIES = 1000
local MAX_DURATION_US = 32 * 86400 * 1000000
local WHOLE_KEY = '*'

local all = {}
local at = 0
local function next_deadline()
  at = at + 2
  local duration = parse_int(ARGV[at], 0, MAX_DURATION_US)
  local name = ARGV[at - 1]
  if not duration or #name == 0 or #name > 256 then return nil end
  return {name = name, duration = duration}
end

if #KEYS == 0 or #KEYS > MAX_KEYS then return invalid('number of keys') end
for i = 1, #KEYS do
  at = at + 2
  local one = {seen = parse_int(ARGV[at - 1], 0, MAX_INT)}
  local count = parse_int(ARGV[at], 0, MAX_ENTRIES)
  if not one.seen or not count then return invalid('key ' .. i) end
  for n = 1, count + 1 do
    one[n] = next_deadline()
    if not one[n] then return invalid('key ' .. i .. ': note') end
  end
  all[i] = one
end
if at ~= #ARGV then return invalid('number of arguments') end

local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]
local reply = {}

for i, one in ipairs(all) do
  local key = KEYS[i]
  local claim = one[#one]
  local won = 0
  local deadlines = {}
  local version = tonumber(redis.call('HGET', key, '')) or 0

  -- The claim is the last entry. If it succeeds, it is stored like the other deadlines.
  if claim.duration > 0 and (tonumber(redis.call('HGET', key, claim.name)) or 0) <= now then
    won = 1
  else
    one[#one] = nil
  end

  for _, new in ipairs(one) do
    local name = redis.call('HLEN', key) > MAX_ENTRIES and WHOLE_KEY or new.name
    version = math.max(version + 1, now)
    local ends = math.max(now + new.duration, tonumber(redis.call('HGET', key, name)) or 0)
    redis.call('HSET', key, name, format('%.0f', ends), '', format('%.0f', version))
    local ttl_ms = math.ceil((ends - now) / 1000) + 1000
    if redis.call('PTTL', key) < ttl_ms then redis.call('PEXPIRE', key, format('%.0f', ttl_ms)) end
  end

  local rows = version ~= one.seen and redis.call('HGETALL', key) or {}
  for n = 1, #rows, 2 do
    local duration = tonumber(rows[n + 1]) - now
    if rows[n] ~= '' and duration > 0 then
      deadlines[#deadlines + 1] = rows[n]
      deadlines[#deadlines + 1] = duration
    elseif rows[n] ~= '' then
      redis.call('HDEL', key, rows[n])
    end
  end
  reply[i] = {won, version, deadlines}
end
return reply
