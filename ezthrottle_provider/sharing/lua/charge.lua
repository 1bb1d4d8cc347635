--[[ charge: adds what one process charged the customers of a pool; returns the sums of all processes.

KEYS    the keys of one pool, with one hash tag
    1 processes  hash  process -> "expires_ms number slots in_flight v busy v busy": where the virtual clock v stands and
                       whether requests wait, for verified customers and then for strangers
                       "" -> the census: "at_ms counted_ms until_ms processes slots in_flight"
    2 tags       hash  account -> its shared tag
    3 busy       zset  account -> when it last had demand, in ms; kept for two seconds
    4 known      zset  account -> when a process last reported it, in ms; exactly the accounts in tags
    5 weights    hash  account -> its part of the demand; exactly the accounts in busy
    6 sums       hash  born: when this data began; d:c and d:u: the demand of verified customers and of strangers
    7 clocks:c   zset  live process -> its clock for verified customers; inf or missing if no such request waits there
    8 clocks:u   zset  the same for strangers
ARGV    process number ttl_ms slots in_flight v_verified busy_verified v_strangers busy_strangers
        then for each of at most 1000 accounts, all different: name base delta joined weight
        A name begins with c/ (customer), u/ (stranger), g/ (group) or k/ (key); only c/ and u/ may have a weight. Flags
        are 0 or 1.
Returns born now_ms processes slots in_flight d:c d:u v_verified v_strangers, then the tag of each account
        The sums are those of all live processes, this one included. v is the lowest clock of the other processes in which
        requests wait, or "" if there is none.
Errors  ERR charge: invalid <argument>. Nothing was changed.

Invariants
    A message looks at its own row and the two lowest clocks, and keeps the census and the clocks up to date. Both only
    repeat what the rows say. They are counted anew from the rows when one may have ended: about once a second, and so
    seldom that this takes a few per cent of the time at most. Older versions remove the census as a row that makes no
    sense, so it is counted anew after each of their messages too.
    A message is applied once. The row of a process outlives the process by a minute; a message whose number is not above
    the row's (sent again, or overtaken by a later one) changes nothing and returns the current tags. An account with delta
    0 that has not joined and weighs nothing is a question: nothing is written for it, and its base is returned if it has
    no tag.
    When an account joins, its tag is raised to base only if no process reported it for two seconds, and never above the
    lowest clock of the other busy processes: the clock of the process that it came to may be far ahead of theirs, and the
    account would have to wait there for service that it never had.
    If busy is empty, both sums are exactly 0, since the errors of added floats would grow. They are never below 0.
    If a key is lost (evicted, deleted) or two keys disagree, the keys 2 to 6 are deleted and ``born`` changes: one
    exchange without data is better than wrong data forever.
    The keys 2 to 5 hold one member more, INDEX. It has 65 bytes, and so makes the server index them from the
    start; a scan of 400 accounts without an index costs three times as much.
    Bounds: each call forgets up to 200 + accounts, more than it can add. Above 200,000 accounts the one that was not
    reported for longest is forgotten. Every key ends about ten minutes after the last message. Floats stay finite.
    If the server's clock is set back, accounts are forgotten later by as much; nothing else changes.
--]]

local LARGEST = 1.7976931348623157e308
local LONGEST_TTL_MS, REMEMBERED_MS = 60000, 60000
local DEMAND_MS, KNOWN_MS, KEPT_MS = 2000, 300000, 600000
local ACCOUNTS, KNOWN = 1000, 200000
local ROWS_PER_MS = 10 -- of the shortest time between two counts
local INDEX = string.rep('-', 65) -- no account's name

local byte = string.byte
local RINGS = {[byte('c')] = 'c', [byte('u')] = 'u', [byte('g')] = 'none', [byte('k')] = 'none'}
local STRANGER, KEY = byte('u'), byte('k')
local PROCESSES, TAGS, BUSY, KNOWN_AT, WEIGHTS, SUMS, CLOCKS_C, CLOCKS_U = unpack(KEYS)

local function finite(text)
  local value = tonumber(text)
  return value and value >= -LARGEST and value <= LARGEST and value or nil
end

local function is_flag(text)
  return text == '0' or text == '1'
end

local function within(value, least)
  return value < least and least or value > LARGEST and LARGEST or value
end

-- Read and check the arguments

local count = (#ARGV - 9) / 5
if #KEYS ~= 8 then return refuse('number of keys') end
if count < 0 or count % 1 ~= 0 or count > ACCOUNTS then return refuse('number of arguments') end

local process = ARGV[1]
if process == '' or #process > 128 then return refuse('process') end
local number, ttl = whole(ARGV[2], 0, LAST), whole(ARGV[3], 1, LONGEST_TTL_MS)
if not number then return refuse('number') end
if not ttl then return refuse('ttl_ms') end
local slots, in_flight = whole(ARGV[4], 0, 1e9), whole(ARGV[5], 0, 1e9)
if not slots then return refuse('slots') end
if not in_flight then return refuse('in_flight') end
local v_verified, v_strangers = finite(ARGV[6]), finite(ARGV[8])
if not v_verified then return refuse('v_verified') end
if not is_flag(ARGV[7]) then return refuse('busy_verified') end
if not v_strangers then return refuse('v_strangers') end
if not is_flag(ARGV[9]) then return refuse('busy_strangers') end

local names, rings, bases, deltas, joins, weights, named = {}, {}, {}, {}, {}, {}, {}
for i = 1, count do
  local at = 5 + 5 * i
  local name, joined = ARGV[at], ARGV[at + 3]
  local base, delta, weight = finite(ARGV[at + 1]), finite(ARGV[at + 2]), finite(ARGV[at + 4])
  local first, second = byte(name, 1, 2)
  local ring = RINGS[first]
  if not ring or second ~= 47 or #name > 512 then return refuse('account ' .. i .. ': name') end
  if named[name] then return refuse('account ' .. i .. ': named twice') end
  if not base then return refuse('account ' .. i .. ': base') end
  if not delta then return refuse('account ' .. i .. ': delta') end
  if not is_flag(joined) then return refuse('account ' .. i .. ': joined') end
  if not weight or weight < 0 or (weight > 0 and ring == 'none') then
    return refuse('account ' .. i .. ': weight')
  end
  named[name] = true
  names[i], rings[i], bases[i], deltas[i], joins[i], weights[i] = name, ring, base, delta, joined == '1', weight
end

-- Load the sums, and forget accounts that are too old

local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local now_text = format('%.0f', now)

local found = redis.call('HMGET', SUMS, 'born', 'd:c', 'd:u')
local born, sums = found[1], {c = tonumber(found[2] or 0), u = tonumber(found[3] or 0)}
local busy, known = redis.call('ZCARD', BUSY) - 1, redis.call('ZCARD', KNOWN_AT) - 1
if not (born and sums.c and sums.u)
    or busy < 0 or redis.call('HLEN', WEIGHTS) - 1 ~= busy
    or known < 0 or redis.call('HLEN', TAGS) - 1 ~= known then
  redis.call('DEL', TAGS, BUSY, KNOWN_AT, WEIGHTS, SUMS)
  born, sums, busy, known = time[1] .. '.' .. time[2], {c = 0, u = 0}, 0, 0
  redis.call('HSET', SUMS, 'born', born)
  redis.call('HSET', TAGS, INDEX, '')
  redis.call('ZADD', KNOWN_AT, '+inf', INDEX)
  redis.call('HSET', WEIGHTS, INDEX, '')
  redis.call('ZADD', BUSY, '+inf', INDEX)
end
local demand_c, demand_u = sums.c, sums.u

local function oldest(key, before, above)
  local stale = math.max(redis.call('ZCOUNT', key, '-inf', '(' .. format('%.0f', before)), above)
  local popped = {}
  if stale > 0 then
    local pairs_of = redis.call('ZPOPMIN', key, math.min(stale, 200 + count))
    for i = 1, #pairs_of, 2 do popped[#popped + 1] = pairs_of[i] end
  end
  return popped
end

local quiet = oldest(BUSY, now - DEMAND_MS, 0)
if #quiet > 0 then
  local weighed = redis.call('HMGET', WEIGHTS, unpack(quiet))
  redis.call('HDEL', WEIGHTS, unpack(quiet))
  for i, name in ipairs(quiet) do
    local ring = name:sub(1, 1)
    sums[ring] = within(sums[ring] - (tonumber(weighed[i]) or 0), 0)
  end
end
if #quiet == busy then sums.c, sums.u = 0, 0 end

local forgotten = oldest(KNOWN_AT, now - KNOWN_MS, known - KNOWN)
if #forgotten > 0 then redis.call('HDEL', TAGS, unpack(forgotten)) end

-- The live processes

-- Return the fields of a row and when it ends, or nil if it makes no sense or is too old to be remembered.
local function row_of(text)
  local row = {string.match(text or '', '^(%d+) (%d+) (%d+) (%d+) (%S+) ([01]) (%S+) ([01])$')}
  local expires = tonumber(row[1])
  if expires and finite(row[5]) and finite(row[7]) and expires > now - REMEMBERED_MS and expires <= now + LONGEST_TTL_MS then
    return row, expires
  end
end

-- Return when the first row ends or is forgotten, and the sums of the live ones; make the clocks anew.
local function count_processes()
  local first, processes, all_slots, all_in_flight = now + LONGEST_TTL_MS, 0, 0, 0
  local rows, expired, verified, strangers = redis.call('HGETALL', PROCESSES), {}, {}, {}
  for i = 1, #rows, 2 do
    local row, expires = row_of(rows[i + 1])
    if not row then
      expired[#expired + 1] = rows[i]
    elseif expires > now then
      first = math.min(first, expires)
      processes, all_slots, all_in_flight = processes + 1, all_slots + row[3], all_in_flight + row[4]
      if row[6] == '1' then verified[#verified + 1], verified[#verified + 2] = row[5], rows[i] end
      if row[8] == '1' then strangers[#strangers + 1], strangers[#strangers + 2] = row[7], rows[i] end
    else
      first = math.min(first, expires + REMEMBERED_MS)
    end
  end
  in_parts(expired, 'HDEL', PROCESSES)
  redis.call('DEL', CLOCKS_C, CLOCKS_U)
  in_parts(verified, 'ZADD', CLOCKS_C)
  in_parts(strangers, 'ZADD', CLOCKS_U)
  return math.max(first, now + math.floor(#rows / 2 / ROWS_PER_MS)), processes, all_slots, all_in_flight
end

local told = redis.call('HMGET', PROCESSES, '', process)
local at, counted, holds, processes, all_slots, all_in_flight =
  string.match(told[1] or '', '^(%d+) (%d+) (%d+) (%d+) (%d+) (%d+)$')
local is_counted = not at or now < tonumber(at) or now >= tonumber(holds)
if is_counted then
  counted, holds, processes, all_slots, all_in_flight = now, count_processes()
end

local own, ends = row_of(told[2])
local last = own and tonumber(own[2]) -- the number of the last message of this process that was applied
local fresh = not last or number > last
local changed = {}
if fresh or number == last then
  if own and ends > tonumber(counted) then
    processes, all_slots, all_in_flight = processes - 1, all_slots - own[3], all_in_flight - own[4]
  end
  processes, all_slots, all_in_flight = processes + 1, all_slots + slots, all_in_flight + in_flight
  holds = math.min(holds, now + ttl)
  changed = {process, format('%.0f %.0f %.0f %.0f %.17g %s %.17g %s', now + ttl, number, slots, in_flight,
    v_verified, ARGV[7], v_strangers, ARGV[9])}
  redis.call('ZADD', CLOCKS_C, ARGV[7] == '1' and v_verified or '+inf', process)
  redis.call('ZADD', CLOCKS_U, ARGV[9] == '1' and v_strangers or '+inf', process)
end
local census = format('%.0f %.0f %.0f %.0f %.0f %.0f', now, counted, holds, processes, all_slots, all_in_flight)
redis.call('HSET', PROCESSES, '', census, unpack(changed))

local function lowest_of_others(clocks)
  local lowest = redis.call('ZRANGE', clocks, 0, 1, 'WITHSCORES')
  return finite(lowest[lowest[1] == process and 4 or 2]) or math.huge
end
local lowest_verified, lowest_strangers = lowest_of_others(CLOCKS_C), lowest_of_others(CLOCKS_U)

-- Apply the message to the accounts

local tags, reported_at, weighed = {}, {}, {}
if count > 0 then
  tags = redis.call('HMGET', TAGS, unpack(names))
  local joining, weighing = {}, {}
  for i = 1, fresh and count or 0 do
    if joins[i] and tags[i] then joining[#joining + 1] = names[i] end
    if weights[i] > 0 then weighing[#weighing + 1] = names[i] end
  end
  if #joining > 0 then
    for i, score in ipairs(redis.call('ZMSCORE', KNOWN_AT, unpack(joining))) do
      reported_at[joining[i]] = tonumber(score)
    end
  end
  if #weighing > 0 then weighed = redis.call('HMGET', WEIGHTS, unpack(weighing)) end
end

local new_tags, reported, new_weights, demanding = {}, {}, {}, {}
local answer = {}
local weighing, size = 0, 0
for i = 1, count do
  local name, base, delta, weight = names[i], bases[i], deltas[i], weights[i]
  local tag = tonumber(tags[i])
  if fresh and (delta ~= 0 or joins[i] or weight > 0) then
    if joins[i] then
      local first = byte(name)
      if first == STRANGER then
        base = math.min(base, lowest_strangers)
      elseif first ~= KEY then
        base = math.min(base, lowest_verified)
      end
    end
    if not tag then
      tag = base
    elseif joins[i] and base > tag and (reported_at[name] or -1) < now - DEMAND_MS then
      tag = base
    end
    local text = format('%.17g', within(tag + delta, -LARGEST))
    new_tags[size + 1], new_tags[size + 2] = name, text
    reported[size + 1], reported[size + 2] = now_text, name
    size = size + 2
    if weight > 0 then
      weighing = weighing + 1
      local before = tonumber(weighed[weighing])
      if weight ~= before then
        local ring = rings[i]
        sums[ring] = within(sums[ring] + (weight - (before or 0)), 0)
        new_weights[#new_weights + 1] = name
        new_weights[#new_weights + 1] = format('%.17g', weight)
      end
      demanding[2 * weighing - 1], demanding[2 * weighing] = now_text, name
    end
    answer[i + 9] = text
  else
    answer[i + 9] = format('%.17g', tag or base)
  end
end
if #reported > 0 then
  redis.call('HSET', TAGS, unpack(new_tags))
  redis.call('ZADD', KNOWN_AT, unpack(reported))
end
if #new_weights > 0 then redis.call('HSET', WEIGHTS, unpack(new_weights)) end
if #demanding > 0 then redis.call('ZADD', BUSY, unpack(demanding)) end
if sums.c ~= demand_c or sums.u ~= demand_u then
  redis.call('HSET', SUMS, 'd:c', format('%.17g', sums.c), 'd:u', format('%.17g', sums.u))
end
if is_counted or born ~= found[1] or tonumber(processes) <= ROWS_PER_MS then
  for _, key in ipairs(KEYS) do redis.call('PEXPIRE', key, KEPT_MS) end
end

answer[1], answer[2], answer[3], answer[4], answer[5] = born, now, processes, all_slots, all_in_flight
answer[6], answer[7] = format('%.17g', sums.c), format('%.17g', sums.u)
answer[8] = lowest_verified < math.huge and format('%.17g', lowest_verified) or ''
answer[9] = lowest_strangers < math.huge and format('%.17g', lowest_strangers) or ''
return answer
