--[[ limits: the function `decide_claim`, for step.lua and claim.lua. The twin of limits.py, which has the rule.

KEYS    from `first_key` on, with one hash tag
        lines  hash    the name of a limit -> MessagePack of the slots by worker, and the places (see `Line`)
                       "worker "..worker -> the time of its last beat
        then for each limit: a string, the time at which its next start is due
`text`  a Claim, as JSON
Wakes   PUBLISH wake_prefix..address NAME

It changes nothing, and returns whether the claim is granted, and a function. That applies the claim, and returns an
Answer as JSON.
--]]
local function decide_claim(text, wake_prefix, first_key, now, is_forced)
  local ALIVE_FOR_S, TURN_S, LATE_S, ROUNDING, ANY_NUMBER, KEPT_MS, SWEPT = 1.5, 0.5, 0.05, 1e-3, 1000000, 10000, 2
  local floor, max, min, format = math.floor, math.max, math.min, string.format
  local action, limits, worker, beats, retires = unpack(cjson.decode(text))
  local lines_key = KEYS[first_key]

  local alive = {[worker] = true, [retires] = false}
  local function is_fresh(beat_at) return tonumber(beat_at) ~= nil and math.abs(now - beat_at) < ALIVE_FOR_S end
  local function is_alive(id)
    if alive[id] == nil then alive[id] = is_fresh(redis.call('HGET', lines_key, 'worker ' .. id)) end
    return alive[id]
  end

  local function free_slots(line)
    if line.max_concurrent == 0 then return ANY_NUMBER end
    local free = line.max_concurrent
    for _, slots in pairs(line.held) do free = free - max(0, slots) end
    return free
  end

  local function next_start_at(line)
    return max(line.due_at, now - (#line.places > 0 and LATE_S or min(LATE_S, 1 / line.rps)))
  end

  local function due_starts(line)
    return line.rps == 0 and ANY_NUMBER or floor((now - next_start_at(line)) * line.rps + ROUNDING) + line.burst
  end

  -- Returns how many places are before the worker's, and whether it has one.
  local function position(line)
    for at, place in ipairs(line.places) do
      if place[1] == worker then return at - 1, true end
    end
    return #line.places, false
  end

  local function admits(line)
    local before = position(line)
    return free_slots(line) > before and (not line.takes_start or due_starts(line) > before)
  end

  local function keep_places(line, is_kept)
    for at = #line.places, 1, -1 do
      if not is_kept(unpack(line.places[at])) then table.remove(line.places, at) end
    end
  end

  local function read_line(i)
    local f = limits[i]
    local line = {
      name = f[1], max_concurrent = f[2], rps = f[3], burst = f[4], slots = f[5], takes_start = f[6], stays = f[7],
      rate_key = KEYS[first_key + i], packed = redis.call('HGET', lines_key, f[1]), held = {}, places = {}, due_at = 0,
    }
    if line.packed then line.held, line.places = unpack(cmsgpack.unpack(line.packed)) end
    -- A slot that comes back needs the rate only to tell whose turn it is.
    if line.rps > 0 and (line.slots >= 0 or #line.places > 0) then
      line.stored_due_at = tonumber(redis.call('GET', line.rate_key)) or 0
      line.due_at = min(line.stored_due_at, now + line.burst / line.rps)
    end

    keep_places(line, function(_, since) return since == 0 or math.abs(now - since) < TURN_S end)
    if action ~= 'take' and action ~= 'look' then return line end
    local is_admitted = admits(line)
    for id in pairs((#line.places > 0 or not is_admitted) and line.held or {}) do
      if not is_alive(id) then line.held[id] = nil end
    end
    if not is_admitted then keep_places(line, is_alive) end
    return line
  end

  local function take(line)
    if line.max_concurrent > 0 then
      local slots = (line.held[worker] or 0) + line.slots
      line.held[worker] = slots ~= 0 and slots or nil
    end
    if line.rps > 0 and line.takes_start then line.due_at = next_start_at(line) + 1 / line.rps end
  end

  local function change(line, is_granted)
    local before, has_place = position(line)
    if action == 'look' or not (is_granted or admits(line)) then
      if not has_place then table.insert(line.places, {worker, 0}) end
    elseif action == 'add' then
      take(line)
    elseif is_granted then
      if action == 'take' then take(line) end
      if has_place then table.remove(line.places, before + 1) end
      if action == 'take' and line.stays then table.insert(line.places, {worker, 0}) end
    end
  end

  local function begin_turns(line, room)
    for at, place in ipairs(line.places) do
      local is_told = place[1] == worker and (action == 'take' or action == 'look')
      -- pcall, since the Redis user may have no permission for channels. The worker then looks more often.
      if at <= room and place[2] == 0 and not is_told then
        redis.pcall('PUBLISH', wake_prefix .. place[1]:match('^(.*)/'), line.name)
      end
      place[2] = at <= room and (place[2] > 0 and place[2] or now) or 0
    end
  end

  local function write_line(line)
    local packed = (next(line.held) or #line.places > 0) and cmsgpack.pack({line.held, line.places})
    if packed and packed ~= line.packed then redis.call('HSET', lines_key, line.name, packed) end
    if line.packed and not packed then redis.call('HDEL', lines_key, line.name) end
    if line.stored_due_at and line.due_at ~= line.stored_due_at then
      local kept_ms = min(1e15, math.ceil(1000 * max(0.001, line.due_at + LATE_S - now)))
      redis.call('SET', line.rate_key, format('%.7f', line.due_at), 'PX', format('%.0f', kept_ms))
    end
  end

  local function count_workers(line)
    local workers = 0
    for _ in pairs(line.held) do workers = workers + 1 end
    for _, place in ipairs(line.places) do workers = workers + (line.held[place[1]] and 0 or 1) end
    return workers
  end

  local function describe(line, free, room)
    local before, has_place = position(line)
    local requests = room > before and max(1, room - #line.places + (has_place and 1 or 0)) or 0
    local due_in_s = line.rps > 0 and next_start_at(line) - now or 0
    local retry_s = line.rps > 0 and max(0, due_in_s + (before + 1 - line.burst) / line.rps) or 0
    local rivals = free < #line.places and count_workers(line) or 0
    return format('[%.0f,%s,%.7f,%.7f,%d]', requests, tostring(free <= before), retry_s, due_in_s, rivals)
  end

  -- What dead workers have left is deleted bit by bit, as Redis does with expired keys.
  local function sweep()
    local found = redis.call('HRANDFIELD', lines_key, SWEPT, 'WITHVALUES')
    for at = 1, #found, 2 do
      local is_needed = is_fresh(found[at + 1])
      if found[at]:sub(1, 7) ~= 'worker ' then
        local held, places = unpack(cmsgpack.unpack(found[at + 1]))
        for id in pairs(held) do is_needed = is_needed or is_alive(id) end
        for _, place in ipairs(places) do is_needed = is_needed or is_alive(place[1]) end
      end
      if not is_needed then redis.call('HDEL', lines_key, found[at]) end
    end
  end

  local function beat()
    local was_alive = is_fresh(redis.call('HGET', lines_key, 'worker ' .. worker))
    redis.call('HSET', lines_key, 'worker ' .. worker, format('%.3f', now))
    redis.call('PEXPIRE', lines_key, KEPT_MS)
    if retires ~= '' then redis.call('HDEL', lines_key, 'worker ' .. retires) end
    sweep()
    return was_alive
  end

  local lines, is_granted = {}, true
  for i = 1, #limits do
    lines[i] = read_line(i)
    is_granted = is_granted and (action ~= 'take' or is_forced or admits(lines[i]))
  end

  return is_granted, function()
    local rooms = {}
    for i, line in ipairs(lines) do
      change(line, is_granted)
      local free = free_slots(line)
      local room = min(free, due_starts(line))
      begin_turns(line, room)
      write_line(line)
      rooms[i] = describe(line, free, room)
    end
    local was_alive = not beats or beat()
    return format('[%s,%s,[%s]]', tostring(is_granted), tostring(was_alive), table.concat(rooms, ','))
  end
end

