--[[ waits: the operations that move the end of a wait. They follow operations.lua in the batch script, and have its form.

    unbook  scheduler send_at interval     free a send time that was not used, unless a later one has been assigned
    space   scheduler delay                let the next request start no sooner than after the delay
    unpause only_certain n, n schedulers   end their cooldowns; with only_certain 1, not those of unknown scope.
                                           Returns the schedulers that had one
    advance queue after                    make a page of the queue's retries due now, after this member of todo (empty: from
                                           the start). Returns ``after`` for the next page (empty after the last), and
                                           how many retries it has made due
    review  cursor                         make this worker the one whose config is asked for (``ask_for_config`` in
                                           dispatch.lua), and check a page of the waiting schedulers. Returns the next cursor (0: done)
--]]

function operations.unbook()
  local name = text()
  local unused_at = number()
  local booked_interval = number()
  return function()
    local scheduler = scheduler_at(name)
    -- The rate may have changed since, and a resent job has a later send time than the one that was booked for it.
    local is_latest = scheduler.send_at - min(scheduler.interval, booked_interval) <= unused_at
    if not is_latest then return 0 end
    scheduler.send_at = min(scheduler.send_at, unused_at)
    touch(scheduler)
    return 1
  end
end

function operations.space()
  local name = text()
  local delay = number()
  return function()
    local scheduler = scheduler_at(name)
    scheduler.send_at = max(scheduler.send_at, now + delay)
    return 1
  end
end

function operations.unpause()
  local only_certain = text() == '1'
  local names = list(text)
  return function()
    local paused = {}
    for _, name in ipairs(names) do
      local scheduler = call('HEXISTS', K.lanes, name) == 1 and scheduler_at(name)
      if scheduler and scheduler.cooldown_end > now then
        if not only_certain then scheduler.unscoped_end = 0 end
        scheduler.certain_end = 0
        scheduler.cooldown_end = scheduler.unscoped_end
        touch(scheduler)
        paused[#paused + 1] = name
      end
    end
    return paused
  end
end

function operations.advance()
  local name = text()
  local after = text()
  return function()
    local page_size = 500
    local due = '1' .. format('%013.0f', now_ms)
    if after == '' then after = name .. due .. TOP end
    local members = call('ZRANGEBYLEX', K.todo, '(' .. after, '(' .. name .. '2', 'LIMIT', 0, page_size)
    local count = 0
    for _, member in ipairs(members) do
      local id = sub(member, -16)
      local _, attempts, mark, uncounted = state_of(id)
      -- Other jobs wait for the time that their submitter has chosen, or for a late outcome (``requeue_job``).
      local is_retry = mark == RATE_LIMITED or (attempts > 0 and mark ~= MAYBE_SENT)
      if is_retry then
        call('ZREM', K.todo, member)
        set_state(id, due, attempts, mark, uncounted)
        enqueue(queue_at(name), due, id)
        count = count + 1
      end
    end
    return {members[page_size] or '', count}
  end
end

function operations.review()
  local position = text()
  return function()
    call('HSET', K.meta, 'reviewer', ME)
    local page = call('ZSCAN', K.ready, position, 'COUNT', 100)
    for i = 1, #page[2], 2 do
      local waits_long = tonumber(page[2][i + 1]) > now + MAX_AHEAD_US
      if waits_long then touch(scheduler_at(page[2][i])) end
    end
    return page[1]
  end
end
