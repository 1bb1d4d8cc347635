--[[ step: applies a step of the ledger (steps.py has the rule), once. The twin of sql/step.sql.

redis_store.py prepends the scripts of `limits` as the functions acquire_moving, read_moving, acquire_sliding and
read_sliding, each of which takes KEYS and ARGV. It also prepends kept.lua, limits.lua and usage.lua.

KEYS    with one hash tag
    1 receipts  hash  number of a step -> 1 if it is applied, 0 if it must not be
                      0 -> 0, so that the key keeps its expiry for short_step.lua
    2 months    set   the months that have usage
    then three for each entry:
      counter   a fixed window: string, all whole units so far. It only grows, and expires with its window
                a rolling window: as `limits` keeps it
                a key's bucket: hash, the name of a counter -> "<used> <end in ms>"
      second    a fixed window: the refunded whole units; a sliding one: the previous window
      state     JSON; see parse_state
    then one for each row: its month (redis_report.py)
    then one for each pin: string, its period
    then those of its claim, if it has one (limits.lua)
    last: kept (kept.lua)
ARGV    1 JSON: [mode, sender, number, answered, confirmed, now, entries, floors, rows, months, pins]
        answered: the numbers whose receipts are no longer needed
        confirmed: the sender's last number that Redis has confirmed for the first row's month; -1 if it is not kept
        floors: for each entry 0, or the [units, refunds, seconds left] that Redis has confirmed, in case it has lost them
        months: that of each row. A row without a customer only checks `confirmed`
        2, 3: with a claim, those of claim.lua
Returns a status, as JSON: [is_applied, the periods that refuse a pin, the arguments of `Count.of` for each entry, the claim's Answer or null]
        A claim or a pin that is refused leaves the entries out

Modes   try, add  see steps.py. A step that is applied already changes nothing, and is answered as it was
        undo      takes the step back if it is applied, and keeps it from being applied later
        raise     the costs are totals that Redis may have already. Each counter becomes at least that
        import    they are those of the origin `sender`, and their growth since its last import is added. A counter that
                  is not `born`, or is a key's, is only raised
--]]
local OPEN_FOR_S, MAX_OWN_COUNTERS, RECEIPTS_KEPT_S = 60, 512, 30 * 86400

local mode, sender, number, answered, confirmed, sent_at, entries, floors, rows, months, pins = unpack(cjson.decode(ARGV[1]))
local format, floor, max, min = string.format, math.floor, math.max, math.min

local function whole(x) return format('%.0f', x) end
local function rounded(x) return x % 1 == 0 and x or tonumber(format('%.9f', x)) end
local function as_ms(seconds) return whole(max(1, math.ceil(seconds * 1000))) end

-- The server's time is one clock for all hosts.
local server_time
local function now()
  if not server_time then
    local time = redis.call('TIME')
    server_time = time[1] + time[2] / 1e6
  end
  return server_time
end

-- The state has: the fractions of the counter and of its refunds; open, opened_at and mean; `alerted`, the highest
-- count since its first alert; `born`, if no release that also counted in files has seen the counter; `from`, by origin.
local function parse_state(text)
  if not text then return {} end
  local is_valid, state = pcall(cjson.decode, text)
  return is_valid and type(state) == 'table' and state or {}
end

-- Each kind reads `current`, `previous`, `refunded`, `left` and `state` into an entry. `left` is 0 without a window.
local read, write = {}, {}

read['fixed-window'] = function(e)
  local found = redis.call('MGET', e.key, e.second, e.state_key)
  e.left = tonumber(found[1]) and max(0, redis.call('PTTL', e.key) / 1000) or 0
  if e.left > 0 or e.length == 0 then
    e.state = parse_state(found[3])
    e.current = (tonumber(found[1]) or 0) + (e.state.fraction or 0)
    e.refunded = (tonumber(found[2]) or 0) + (e.state.refunded_fraction or 0)
  end
  e.had_second, e.had_state = found[2], found[3]

  if e.floor ~= 0 and (e.floor[1] > e.current + 1e-6 or e.floor[2] > e.refunded + 1e-6) then
    e.current, e.refunded, e.is_restored = max(e.current, e.floor[1]), max(e.refunded, e.floor[2]), true
    if e.left == 0 then e.left = e.floor[3] end
  end
end

write['fixed-window'] = function(e)
  if e.left == 0 then
    e.left = e.ends - sent_at
    if e.length == 0 then e.state.born = true end
  end
  -- A restored count may have a file's counts in it.
  if e.is_restored then e.state.born = nil end
  if e.cost > 0 then e.current = min(2 ^ 53, rounded(e.current + e.cost)) end
  if e.cost < 0 then e.refunded = min(2 ^ 53, rounded(e.refunded - e.cost)) end

  local left_ms = as_ms(e.left)
  redis.call('SET', e.key, whole(floor(e.current)), 'PX', left_ms)
  if e.cost < 0 or e.is_restored or (e.had_second and e.refunded == 0) then
    redis.call('SET', e.second, whole(floor(e.refunded)), 'PX', left_ms)
  end
  e.state.fraction = e.current % 1 > 0 and rounded(e.current % 1) or nil
  e.state.refunded_fraction = e.refunded % 1 > 0 and rounded(e.refunded % 1) or nil
  return left_ms
end

read['moving-window'] = function(e)
  local found = read_moving({e.key}, {now() - e.length, redis.call('LLEN', e.key)})
  e.current, e.left = 0, 0
  if found then
    -- Above the amount, it takes more than the oldest hit to make room.
    local oldest = found[2] > e.amount and redis.call('LINDEX', e.key, e.amount - 1) or found[1]
    e.current, e.left = found[2], oldest + e.length - now()
  end
end

write['moving-window'] = function(e)
  if e.cost > 0 then acquire_moving({e.key}, {now(), e.current + e.cost, e.length, e.cost}) end
  if e.cost < 0 then redis.call('LTRIM', e.key, min(-e.cost, e.current), -1) end
  read['moving-window'](e)
  return as_ms(e.length)
end

read['sliding-window-counter'] = function(e)
  local found = read_sliding({e.second, e.key}, {e.length})
  e.previous, e.current, e.left = tonumber(found[1]) or 0, tonumber(found[3]) or 0, max(0, found[4] / 1000)
  e.weighted = floor(e.previous * max(0, e.left - e.length) / e.length)
end

write['sliding-window-counter'] = function(e)
  if e.cost > 0 then acquire_sliding({e.second, e.key}, {2 ^ 53, e.length, e.cost}) end
  local of_current = min(max(0, -e.cost), e.current)
  local of_previous = min(max(0, -e.cost) - of_current, e.previous)
  if of_current > 0 then redis.call('DECRBY', e.key, of_current) end
  if of_previous > 0 then redis.call('DECRBY', e.second, of_previous) end
  read['sliding-window-counter'](e)
  return as_ms(2 * e.length)
end

-- Returns the count and the seconds left of a key's counter; nothing if it has ended.
local function parse_keyed(value)
  local used, ends_ms = string.match(value or '', '^(%d+) (%d+)$')
  if used and ends_ms / 1000 > now() then return tonumber(used), ends_ms / 1000 - now() end
end

-- A full bucket is not read whole, since invented keys keep it full. At a million live keys, the sample finds an ended
-- counter in all but one of ten billion tries.
local function has_room_for_own(bucket)
  if redis.call('HLEN', bucket) < MAX_OWN_COUNTERS then return true end
  local fields, has_room = redis.call('HRANDFIELD', bucket, 32, 'WITHVALUES'), false
  for i = 1, #fields, 2 do
    if not parse_keyed(fields[i + 1]) then
      redis.call('HDEL', bucket, fields[i])
      has_room = has_room or #fields[i] > 2
    end
  end
  return has_room
end

read['keyed'] = function(e)
  local found = redis.call('HMGET', e.key, e.label, e.spare)
  local used, left = parse_keyed(found[1])
  if not used then
    used, left = parse_keyed(found[2])
    e.is_shared = used ~= nil or not has_room_for_own(e.key)
  end
  -- The clock may have been set back.
  if used then e.current, e.left = used, e.length > 0 and min(left, e.length) or left end
end

write['keyed'] = function(e)
  if e.left == 0 then e.left = e.ends - sent_at end
  e.current = max(0, min(2 ^ 53, e.current + e.cost))
  redis.call('HSET', e.key, e.is_shared and e.spare or e.label, whole(e.current) .. ' ' .. whole((now() + e.left) * 1000))
  if redis.call('PTTL', e.key) < e.left * 1000 then redis.call('PEXPIRE', e.key, as_ms(e.left)) end
end

local function read_entry(i)
  local f = entries[i]
  local e = {
    label = f[2], kind = f[3], amount = f[4], length = f[5], ends = f[6], check = f[7], cost = f[8], opens = f[9],
    estimate = f[10], alert_at = f[11], holds_open = f[12], is_sample = f[13], spare = f[14], floor = floors[i],
    key = KEYS[3 * i], second = KEYS[3 * i + 1], state_key = KEYS[3 * i + 2],
    current = 0, previous = 0, weighted = 0, refunded = 0, left = 0, state = {},
  }
  if e.kind == 'fixed-window' then
    read[e.kind](e)
  else
    -- Another program has written to the key. That must not stop the other accounts.
    if not pcall(read[e.kind], e) then redis.call('DEL', e.key, e.second) end
    if e.kind ~= 'keyed' then
      e.had_state = redis.call('MGET', e.state_key)[1]
      e.state = parse_state(e.had_state)
    end
  end

  if e.state.open and e.state.opened_at <= now() - OPEN_FOR_S then e.state.open = nil end
  e.used = rounded(e.current + e.weighted - e.refunded)
  return e
end

-- Turns the total of another store into what is to be added.
local function take_total(e)
  local total, is_new = e.cost, e.left == 0
  if mode == 'import' and e.kind ~= 'keyed' and (is_new or e.state.born) then
    local from = e.state.from or {}
    if from[sender] then e.cost = max(0, total - from[sender]) end
    from[sender] = max(total, from[sender] or total)
    e.state.from = from
  elseif not is_new or e.refunded > 0 then
    -- The file may lack refunds that Redis has, and they must stay.
    e.cost = max(0, total - e.current)
  end
end

local function write_entry(e)
  local state = e.state
  -- A refund begins no window, unless the calendar has begun it.
  local has_window = e.left > 0 or state.open or e.cost > 0 or e.opens > 0 or e.length == 0
  if not has_window or not (e.cost ~= 0 or e.opens ~= 0 or e.is_restored or state.from) then return end

  local was_open = state.open or 0
  local open = max(0, was_open + e.opens)
  state.open = open > 0 and open or nil
  state.opened_at = open > 0 and (e.opens > 0 and now() or state.opened_at) or nil
  local sample = e.cost + e.estimate
  if e.is_sample then state.mean = state.mean and state.mean + (sample - state.mean) / 8 or sample end

  local held = e.holds_open and 1 or 0
  local before, after = max(state.alerted or 0, e.used - held * was_open), rounded(e.used + e.cost - held * open)
  if e.alert_at > 0 and after >= e.alert_at and after > before then state.alerted, e.rose_from = after, before end

  local kept_ms = write[e.kind](e)
  if next(state) and kept_ms then
    local text = cjson.encode(state)
    if text ~= e.had_state or e.kind ~= 'fixed-window' then redis.call('SET', e.state_key, text, 'PX', kept_ms) end
  elseif e.had_state then
    redis.call('DEL', e.state_key)
  end
end

local function add_row(i, sign, counters)
  local key, f = KEYS[2 + 3 * #entries + i], rows[i]
  local found = redis.call('HMGET', key, 'day:' .. f[1], 'from:' .. sender)
  local last = tonumber(found[2]) or 0
  local words = {}

  -- The sender's last number is in the same key as its usage, so Redis never loses one without the other.
  if i == 1 and confirmed >= 0 then
    if last < confirmed then redis.call(last == 0 and 'HSET' or 'HSETNX', key, 'lost', last == 0 and 'all' or 'some') end
    words = {'from:' .. sender, whole(max(last, number))}
  end
  if f[1] ~= '' then
    local row = {
      customer = f[1], unit = f[2] == 'requests' and '' or f[2], at = f[3], day_starts = f[4], day_ends = f[5],
      terms_id = f[6], terms = f[7], used = sign * f[8], over = sign * f[9],
    }
    local counter = counters[f[10] + 1]
    local before = counter and rounded(counter.used - counter.weighted) or 0
    for field, value in pairs(fields_with(row, key, found[1] or '', before)) do
      words[#words + 1] = field
      words[#words + 1] = value
    end
  end
  if #words > 0 then redis.call('HSET', key, unpack(words)) end
  if not found[1] or last == 0 then redis.call('SADD', KEYS[2], months[i]) end
end

-- Returns the periods that refuse a pin, by its label.
local function apply_pins()
  local refusing = {}
  for i, pin in ipairs(pins) do
    local key, _, label, period, replaces, kept_until = KEYS[2 + 3 * #entries + #rows + i], unpack(pin)
    local stored = redis.call('GET', key) or replaces
    if stored ~= period and stored ~= replaces and string.sub(stored, 12, 21) > string.sub(period, 1, 10) then
      refusing[label] = stored
    elseif stored ~= period and kept_until > 0 then
      redis.call('SET', key, period, 'PX', as_ms(kept_until - sent_at))
    end
  end
  return refusing
end

-- The receipts, the counters and the pins.
local function expiring_keys()
  local keys = {KEYS[1], unpack(KEYS, 3, 2 + 3 * #entries)}
  for i = 1, #pins do keys[#keys + 1] = KEYS[2 + 3 * #entries + #rows + i] end
  return keys
end

local keep = lend_kept(KEYS[#KEYS], expiring_keys())

local function answer(status)
  if #answered > 0 then redis.call('HDEL', KEYS[1], unpack(answered)) end
  if keep then keep() end
  return {ok = status}
end

-- Decide

local receipt = number > 0 and tonumber(redis.call('HGET', KEYS[1], number))
local was_applied = receipt and receipt > 0

local refusing = was_applied and {} or apply_pins()
if next(refusing) then return answer('[0,' .. cjson.encode(refusing) .. ']') end

local is_granted, apply_claim = true, nil
if ARGV[2] then
  is_granted, apply_claim = decide_claim(ARGV[2], ARGV[3], 3 + 3 * #entries + #rows + #pins, now(), was_applied)
end
if not is_granted then return answer('[0,null,' .. apply_claim() .. ']') end

local counters = {}
local has_room = receipt ~= 0
for i = 1, #entries do
  local e = read_entry(i)
  counters[i] = e
  if e.check > 0 and not (e.used + (e.state.open or 0) * e.estimate < e.amount and e.used + e.cost <= e.amount) then
    has_room = false
  end
end
local is_rejected = mode == 'try' and not has_room and not was_applied

local sign = 0
if mode == 'undo' then
  sign = was_applied and -1 or 0
elseif not was_applied and not is_rejected then
  sign = 1
end

-- Apply. The receipt comes first: a full Redis refuses only the first write of a script.

if number > 0 and (sign ~= 0 or mode == 'undo') then
  redis.call('HSET', KEYS[1], number, mode == 'undo' and 0 or 1, 0, 0)
  redis.call('EXPIRE', KEYS[1], RECEIPTS_KEPT_S)
end

local reply = {is_rejected and 0 or 1, 'null'}
for i, e in ipairs(counters) do
  if mode == 'import' or mode == 'raise' then take_total(e) end
  e.cost, e.opens, e.is_sample = sign * e.cost, sign * e.opens, sign == 1 and e.is_sample
  write_entry(e)

  local state = e.state
  reply[i + 2] = format(
    '[%.17g,%.0f,%.4f,%.0f,%.3f,%.14g,%.17g,%d,%.17g]', e.current, e.previous, e.left, state.open or 0,
    state.open and now() - state.opened_at or 0, state.mean or 0, e.rose_from or -1, e.is_shared and 1 or 0, e.refunded)
end
for i = 1, sign ~= 0 and #rows or 0 do add_row(i, sign, counters) end
if apply_claim then reply[#reply + 1] = is_rejected and 'null' or apply_claim() end
return answer('[' .. table.concat(reply, ',') .. ']')
