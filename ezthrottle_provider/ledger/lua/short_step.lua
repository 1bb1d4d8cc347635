--[[ short_step: the short form of a prepared step (prepared.py). The twin of sql/short_step.sql.

kept.lua and limits.lua are prepended. The keys have what step.lua says.

KEYS    1 receipts, 2 the month, 3 kept; then three for each entry, one for each pin, and those of a claim
ARGV    1 the step's number, 2 `confirmed` (step.lua), 3 the time in ms, 4 the claim or "", 5 the prefix of claim.lua
        6, 7 the month's fields for the customer's day and for the sender; 8 the row's terms, 9 the start of its day
        10 "1" if the server may evict counts (kept.lua), 11 the number of entries, 12 that of pins
        then six for each entry:
            the units, the refunds and the end in ms that the sender has last seen; zeros if that window may have ended
            its length in seconds, `Events.onwards` and `Events.text`
        then the period of each pin
Returns a status: an Outcome as JSON, or "null" if it has done nothing
--]]
local format = string.format
local entries = ARGV[11] + 0
local last_key = 3 + 3 * entries + ARGV[12]

local function apply()
  local usage = redis.call('HMGET', KEYS[2], ARGV[6], ARGV[7])
  local day, last_number, now = usage[1] or '', tonumber(usage[2]) or 0, ARGV[3] + 0
  local _, after_used, since, terms, used = string.find(day, '(%d+),,([^,]+),([^,]+)')
  if terms ~= ARGV[8] or since + 0 < ARGV[9] + 0 or 1000 * since > now or used % 1 ~= 0 then return end
  if last_number < ARGV[2] + 0 then return end

  local found = redis.call('MGET', unpack(KEYS, 4, last_key))
  for i = 1, ARGV[12] do
    if found[3 * entries + i] ~= ARGV[12 + 6 * entries + i] then return end
  end

  local counts = ''
  for i = 0, entries - 1 do
    local at = 13 + 6 * i
    local units, refunded, state = tonumber(found[3 * i + 1]), tonumber(found[3 * i + 2]) or 0, found[3 * i + 3]
    local ends, length = ARGV[at + 2] + 0, ARGV[at + 3] + 0
    if not units then
      if found[3 * i + 1] or refunded ~= 0 or state or length == 0 then return end
      units, ends = 0, now + 1000 * length
    elseif ends == 0 then
      ends = now + redis.call('PTTL', KEYS[4 + 3 * i])
    end

    local count = units + 1 - refunded
    if ends <= now or units < ARGV[at] + 0 or refunded < ARGV[at + 1] + 0 or count >= ARGV[at + 4] + 0 then return end
    if string.find(ARGV[at + 5], format(' %d ', count), 1, true) then return end
    if state and (string.find(state, 'open', 1, true) or string.find(state, 'fraction', 1, true)) then return end
    counts = format('%s,{"used":%d,"ends":%de-3,"stored":[%d,%d]}', counts, count, ends, units + 1, refunded)
  end

  local is_granted, apply_claim = true, nil
  if ARGV[4] ~= '' then
    local time = redis.call('TIME')
    is_granted, apply_claim = decide_claim(ARGV[4], ARGV[5], last_key + 1, time[1] + time[2] / 1e6, false)
  end
  if not is_granted then return '{"is_applied":false,"counts":[],"answer":' .. apply_claim() .. '}' end

  -- The receipt comes first, as in step.lua. If there is one, a repeat has overtaken this step.
  if redis.call('HSETNX', KEYS[1], format('%d', ARGV[1]), '1') == 0 then return end
  for i = 0, entries - 1 do
    if found[3 * i + 1] then
      redis.call('INCR', KEYS[4 + 3 * i])
    else
      redis.call('SET', KEYS[4 + 3 * i], '1', 'EX', ARGV[16 + 6 * i])
    end
  end
  day = format('%s%d%s', string.sub(day, 1, after_used - #used), used + 1, string.sub(day, after_used + 1))
  redis.call('HSET', KEYS[2], ARGV[6], day, ARGV[7], format('%d', math.max(last_number, ARGV[1])))

  local answer = apply_claim and apply_claim() or 'null'
  return '{"is_applied":true,"counts":[' .. string.sub(counts, 2) .. '],"answer":' .. answer .. '}'
end

local keep = ARGV[10] == '1' and lend_kept(KEYS[3], {KEYS[1], unpack(KEYS, 4, last_key)})
local outcome = apply()
if keep then keep() end
return {ok = outcome or 'null'}
