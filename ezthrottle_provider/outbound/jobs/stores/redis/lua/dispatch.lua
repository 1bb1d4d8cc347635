--[[ dispatch: decides which job is next, when its request may start, and which worker sends it. The second part of the batch
script, after rows.lua. Jobs are published to the workers, which never poll. A *batch* is one run of the script. A job
is *leased* to its worker. rows.lua explains the fields of a scheduler, due values, the ring, and the sorted sets in K.

The users of a scheduler take turns by weight: each request adds 1 / weight to its user's tag, the lowest tag is next, and the tag
of a returning user is raised to the virtual time (start-time fair queuing, Goyal 1996). Among workers, the one that has been
assigned the fewest jobs is next.

A job is assigned ahead of its send time, so that it starts on time. Every finished request assigns further jobs, so if jobs are
assigned at least one latency ahead, the scheduler needs no timer. If requests are too slow for that, or their latency is unknown,
the worker with the last job sends a batch at ``check_back_at``, unless one of its requests has finished by then. All other timers
are kept by a single worker, the timer owner (``keeper`` in K.meta). Resting workers (rest.lua) keep a backup of its time.

Pipelining: if short requests fill the concurrency limit, slots mostly idle during the round trip between two requests.
So the worker with such a request (the predecessor) is assigned the next job too. That job inherits the slot and starts
when the predecessor finishes, without another message. If the predecessor takes too long, the worker requeues the job.

Invariants
    Two requests of a scheduler are at least its interval apart, minus CATCH_UP_US, which makes up for a late request.
    A burst starts before these times, and the requests after it wait for them.
    If a scheduler slows down, workers requeue the jobs that were assigned but have not started (``operations.set_rate``).
    No scheduler has more leased jobs than its ``concurrency_limit``, and no destination more than its own limit. Pipelined jobs
    do not count; there is at most one for each request.
    A worker that is unsubscribed or silent gets no jobs until its next batch. If that batch does not come in time, its jobs are
    requeued: sooner if it is unsubscribed, because a process that exits closes its connections.
--]]

-- These bound how far ahead of its send time a job is assigned.
local MIN_AHEAD_US = 20000
local MAX_AHEAD_US = 1000000
local LEAD_US = 5000 -- a check runs this much early, so that the job reaches its worker in time
local BACKUP_CHECK_US = 3000000 -- a scheduler is checked this much later, in case the responsible worker did not do it
local BACKUP_TIMER_US = 250000 -- a resting worker checks this long after the timer owner, in case that has died
local UNSUBSCRIBED_TTL_MS = 1600 -- an unsubscribed process is removed after this long without a batch: within 2 s in all
local RECONNECT_S = 2 -- more than workers need to reconnect to a server
local SILENT_MS = 500 -- more than the time between two batches of a worker that does not rest
-- Workers that have sent no batch for this long are pinged, to see if they are subscribed.
local QUIET_MS = 300
local MAX_PINGED = 5
local MAX_ASSIGNED = 200 -- jobs in one batch
local MAX_SKIPPED = 20 -- rate-limited jobs that are skipped to find a scheduled job behind them
-- Pipelining needs an interval and latency below these.
local PIPELINE_INTERVAL_US = 2000
local PIPELINE_LATENCY_US = 250000
local MAX_EXTRA_SLOTS = 100 -- added to a concurrency limit, to make up for requests that hang without a response
-- See ``keyless_worker``; bids are stored only to be shown (queries.lua).
local TERM_MS = 10000
local MAX_STORED_BIDS = 20
local NO_KEY = string.rep('\0', SCHEDULER_SIZE - DESTINATION_SIZE)
local NO_ID = string.rep('\0', 16)

-- ``has_capacity`` means that some worker may have free capacity.
local assigned = 0
local has_capacity = true

-- Return how many jobs of a scheduler may be leased at once. An estimated limit grows for requests that hang.
local function concurrency_limit(scheduler)
  return scheduler.limit + (scheduler.fixed == 0 and min(scheduler.extra_slots, 2 * scheduler.busy, MAX_EXTRA_SLOTS) or 0)
end

-- ``regions`` is '' (anywhere) or like ",fra,iad,", followed by "!" if no other region is allowed.
local function in_regions(worker, regions)
  return regions ~= '' and regions:find(',' .. worker.region .. ',', 1, true) ~= nil
end

-- Elect the worker for requests without an API key. A destination limits these by source address, so one worker sends all of them
-- for TERM_MS. The best score (bid) wins: free capacity, healthy routes and being in the job's regions all raise it.
local function keyless_worker(scheduler, regions, destination)
  local stored = call('HGET', K.holders, scheduler.name)
  local name, term_end = (stored or '- 0'):match('^(%S+) (%d+)')
  local worker = worker_at(name)
  if tonumber(term_end) > now_ms and worker.held < worker.capacity and (regions == '' or in_regions(worker, regions)) then
    return worker
  end
  local best = nil
  local highest = -1
  local bids = ''
  for index, other in ipairs(call('ZRANGE', K.turns, 0, -1)) do
    worker = worker_at(other)
    local bid = (1 - worker.held / worker.capacity) * worker.health + (in_regions(worker, regions) and 1 or 0)
    if index <= MAX_STORED_BIDS then bids = bids .. format(' %s=%.3f', other, bid) end
    if worker.held < worker.capacity and bid > highest then best, highest = worker, bid end
  end
  if best then
    call('HSET', K.holders, scheduler.name, format('%s %.0f %s', best.name, now_ms + TERM_MS, destination.url) .. bids)
  end
  return best
end

-- Return whether any worker is in the regions that a job must run in.
local function has_worker(regions)
  for _, name in ipairs(call('HKEYS', K.workers)) do
    if in_regions(worker_at(name), regions) then return true end
  end
  return false
end

-- Return the next worker, if possible in the job's regions; nil if none has capacity. The second result is true if the worker must
-- fail the job, because the job is restricted to regions without workers.
local function next_worker(regions)
  local index = 0
  local other = nil
  while has_capacity do
    local name = call('ZRANGE', K.turns, index, index)[1]
    if not name then break end
    local worker = worker_at(name)
    if worker.held >= worker.capacity or worker.seen_at < now_ms - SILENT_MS then
      call('ZREM', K.turns, name)
    elseif regions == '' or in_regions(worker, regions) then
      return worker
    else
      other = other or worker
      index = index + 1
    end
  end
  if regions == '' then has_capacity = false end
  if sub(regions, -1) ~= '!' then return other end
  if other and not has_worker(regions) then return other, true end
end

-- Return whether a scheduler's jobs may be pipelined. They may not if a freed slot might go elsewhere: under a
-- destination's limit to another scheduler, or without an API key to a newly elected worker.
local function allows_pipelining(scheduler, destination)
  return scheduler.interval > 0 and scheduler.interval < PIPELINE_INTERVAL_US
    and scheduler.latency > 0 and scheduler.latency < PIPELINE_LATENCY_US
    and destination.limit == 0 and sub(scheduler.name, DESTINATION_SIZE + 1) ~= NO_KEY
end

-- Count a request in the retry budget of its destination, as retry/budget.py does. ``retry``: it follows an outage.
local function spend_retry(destination, retry)
  if not retry then
    destination.tokens = min(MAX_TOKENS, destination.tokens + TOKENS_PER_FIRST_ATTEMPT)
  elseif destination.tokens >= 1 then
    destination.tokens = destination.tokens - 1
    destination.probe_at = max(destination.probe_at, now_ms + destination.probe_ms)
  else
    destination.probe_ms = min(MAX_PROBE_MS, 2 * destination.probe_ms)
    destination.probe_at = now_ms + destination.probe_ms
  end
end

-- Refund a request that was assigned but not sent, as retry/budget.py does.
local function refund_retry(destination, retry)
  destination.tokens = max(0, min(MAX_TOKENS, destination.tokens + (retry and 1 or -TOKENS_PER_FIRST_ATTEMPT)))
end

-- Return the next job of a queue (a scheduled job that is due, else the first ready job); the job after it, if known; and whether a
-- retry must wait for the retry budget. A rate-limited job goes behind the ready jobs that were created before the last scheduled
-- job became due (engine/queues.py gives the reason). An id starts with the job's creation time.
local function next_job(queue, destination)
  local name = queue.name
  local held_back = false
  local first, before, rate_limited
  if queue.scheduled then
    first = '[' .. name .. '1'
    before = '(' .. name .. '1' .. format('%013.0f', now_ms + 1)
    for _, member in ipairs(call('ZRANGEBYLEX', K.todo, first, before, 'LIMIT', 0, MAX_SKIPPED)) do
      local _, _, mark = state_of(sub(member, -16))
      if mark == RATE_LIMITED then
        rate_limited = rate_limited or member
      elseif mark ~= OUTAGE or destination.tokens >= 1 or destination.probe_at <= now_ms then
        return member
      else
        held_back = true
        break
      end
    end
  end
  local ready = call('ZRANGEBYLEX', K.todo, '[' .. name .. '0', '(' .. name .. '1', 'LIMIT', 0, 2)
  if rate_limited then
    local last = call('ZREVRANGEBYLEX', K.todo, before, first, 'LIMIT', 0, 1)[1]
    local created_ms = ready[1] and struct.unpack('>I8', sub(ready[1], -16, -9)) / 2 ^ SERIAL_BITS
    if not ready[1] or created_ms > tonumber(sub(last, QUEUE_SIZE + 2, -17)) then return rate_limited end
  end
  return ready[1], ready[2], held_back
end

-- Return the next queue of a scheduler, as a member of the ring.
local function next_queue(scheduler)
  return call('ZRANGEBYLEX', K.ring, '[' .. scheduler.name, '(' .. scheduler.name .. ':', 'LIMIT', 0, 1)[1]
end

-- Update a queue after a job was taken from it: it stays in the ring, or waits for its next scheduled job. An empty queue is deleted
-- if no other queue of the scheduler is active, because its tag does not matter then. ``rest``: its next job, if known.
-- ``held_back_until``: when its retries may be sent (ms), if they wait for the retry budget.
local function refresh(scheduler, queue, rest, held_back_until)
  queue.active = false
  if rest then return activate(queue) end
  if not queue.scheduled then
    queue.deleted = not next_queue(scheduler) and queue.weight == 1 and not queue.shared
    return
  end
  rest = call('ZRANGEBYLEX', K.todo, '[' .. queue.name, '(' .. queue.name .. '2', 'LIMIT', 0, 1)[1]
  queue.scheduled = rest ~= nil
  if not rest then return end
  local due = sub(rest, QUEUE_SIZE + 1, -17)
  if sub(due, 1, 1) == '0' then return activate(queue) end
  needs_timer = true
  call('ZADD', K.later, 'LT', max(tonumber(sub(due, 2)), held_back_until or 0), queue.name)
  if held_back_until then call('ZADD', K.held_back, 0, queue.name) end
end

-- Return the message that assigns a job to a worker (encoding.AssignedJob). ``follows``: its predecessor's id, if any.
local function job_message(id, row, scheduler, send_at, check_back_at, attempts, mark, uncounted, follows)
  -- Added to the mark (0 to 3): whose config has set the rate, so that a worker knows when to send its own config.
  -- WORKER_CONFIG and SUBMITTER_CONFIG are multiples of 3, so a worker gets the job's own mark back with modulo 3.
  local config = 0
  if mark ~= NO_WORKER and scheduler.source ~= ANNOUNCED then
    config = scheduler.source == CONFIGURED and WORKER_CONFIG or SUBMITTER_CONFIG
  end
  return 'j' .. struct.pack('>I8I8I8I8I8I4BI4BI4', now, send_at, check_back_at, scheduler.interval, scheduler.latency, scheduler.limit,
    scheduler.fixed, attempts, tonumber(mark) + config, uncounted) .. (follows or NO_ID) .. id .. row
end

-- Send a worker the time of a job's first response, before the job itself.
local function publish_first_response(worker, id)
  local first_response = call('HGET', K.called, id)
  if first_response then call(PUBLISH, CHANNEL .. worker.name, 'f' .. id .. first_response) end
end

-- Return whether this server has just started (workers are reconnecting, so their silence means nothing); nil if INFO is denied.
local info = nil
local function just_started()
  info = info or redis.pcall('INFO', 'server')
  local uptime_s = type(info) == 'string' and tonumber(info:match('uptime_in_seconds:(%d+)'))
  if uptime_s then return uptime_s < RECONNECT_S end
end

-- Publish a message to a worker, and return true if it was not subscribed. It then gets no more jobs, and is removed unless it
-- sends a batch soon.
local function publish_fails(worker, message)
  if call(PUBLISH, CHANNEL .. worker.name, message) > 0 then return false end
  call('ZREM', K.turns, worker.name)
  end_rest(worker)
  if not just_started() then
    local since = max(worker.seen_at, tonumber(call('HGET', K.meta, 'back') or 0)) -- 'back': the end of the last outage
    if just_started() == nil then since = now_ms end -- a restart may have ended the subscription a moment ago
    call('ZADD', K.alive, 'LT', since + UNSUBSCRIBED_TTL_MS, worker.name)
  end
  worker.capacity = 0
  return true
end

-- A worker sends its config when it gets its first job of a scheduler, which at a low rate may take hours. So the worker that
-- started last is shown a waiting job, once. ``entry`` is the job's queue, as a member of the ring.
local function ask_for_config(scheduler, entry)
  local reviewer = call('HGET', K.meta, 'reviewer')
  if not reviewer or reviewer == scheduler.reviewer then return end
  local queue = scheduler.name .. sub(entry, SCHEDULER_SIZE + 17) -- skip the 16 digits of the tag
  local member = call('ZRANGEBYLEX', K.todo, '[' .. queue, '(' .. queue .. '2', 'LIMIT', 0, 1)[1]
    or call('ZRANGEBYLEX', K.todo, '[' .. scheduler.name, '(' .. scheduler.name .. TOP, 'LIMIT', 0, 1)[1]
  if not member then return end
  local id = sub(member, -16)
  local message = 't' .. sub(job_message(id, '', scheduler, 0, 0, 0, '0', 0), 2)
  if call(PUBLISH, CHANNEL .. reviewer, message) > 0 then scheduler.reviewer = reviewer end
end

-- Assign the jobs of a scheduler that may start now or soon, and record when to check it again.
local function assign_jobs(scheduler)
  local destination = destination_at(sub(scheduler.name, 1, DESTINATION_SIZE))
  local ahead = min(MAX_AHEAD_US, max(MIN_AHEAD_US, scheduler.interval * 1.25, scheduler.latency * 1.5))
  -- 1.25, 1.5 and 1.2 are safety margins. ends_in_time: a request finishes before the next job has to be assigned.
  local ends_in_time = scheduler.latency > 0 and scheduler.latency * 1.2 < ahead
  local check_at, no_worker
  local may_pipeline = allows_pipelining(scheduler, destination)
  if not has_capacity then -- no worker can take a job: the next one with capacity will find this scheduler
    if (scheduler.ready_at == 0 or scheduler.ready_at > now) and (scheduler.has_ready or next_queue(scheduler)) then
      scheduler.ready_at = max(next_send_at(scheduler), scheduler.cooldown_end, now)
      buffer('ZADD', K.ready, scheduler.ready_at, scheduler.name)
    end
    return
  end
  local predecessor, its_worker -- the request behind which the next job is pipelined
  while true do
    if scheduler.busy >= concurrency_limit(scheduler) and not predecessor then
      if may_pipeline and scheduler.busy == scheduler.limit then predecessor, its_worker = next(scheduler.predecessors) end
      if not predecessor then break end
      scheduler.predecessors[predecessor] = nil
    end
    local entry = next_queue(scheduler)
    if not entry then break end
    if destination.limit > 0 and destination.busy >= destination.limit then
      call('ZADD', K.blocked, 0, scheduler.name)
      break
    end
    local send_at = max(next_send_at(scheduler), scheduler.cooldown_end, now)
    check_at = send_at
    if scheduler.send_at > now + 2 * MAX_AHEAD_US and scheduler.source ~= ANNOUNCED then ask_for_config(scheduler, entry) end
    if send_at > now + ahead or assigned >= MAX_ASSIGNED then break end
    local queue = queue_at(scheduler.name .. sub(entry, SCHEDULER_SIZE + 17)) -- skip the 16 digits of the tag
    local member, rest, held_back = next_job(queue, destination)
    if queue.shared and queue.tag < scheduler.shared then -- the turn that it shares is used up: move the queue back
      call('ZREM', K.ring, entry)
      queue.active = false
      activate(queue)
    elseif not member then
      call('ZREM', K.ring, entry)
      refresh(scheduler, queue, nil, held_back and destination.probe_at)
      check_at = nil
    else
      local id = sub(member, -16)
      local row = call('HGET', K.jobs, id)
      local regions = row:match('^,[^;]*', QUEUE_SIZE + 2) or ''
      local worker, no_region, follows
      if predecessor then
        worker = its_worker
        if worker.held >= worker.capacity or (regions ~= '' and not in_regions(worker, regions)) then
          check_at = nil -- the next batch that finishes a request will assign it
          break
        end
      elseif sub(scheduler.name, DESTINATION_SIZE + 1) == NO_KEY and not on_other_shard(scheduler.name) then
        worker = keyless_worker(scheduler, regions, destination)
      end
      if not worker or (sub(regions, -1) == '!' and not predecessor) then worker, no_region = next_worker(regions) end
      if not worker then
        no_worker = true
        break
      end
      call('ZREM', K.ring, entry)
      call('ZREM', K.todo, member)
      call('ZADD', K.held, 0, worker.name .. id)
      local _, attempts, mark, uncounted = state_of(id)
      local retry = mark == OUTAGE
      spend_retry(destination, retry)
      if no_region then mark = NO_WORKER end
      scheduler.virtual_time = max(scheduler.virtual_time, queue.tag)
      queue.tag = queue.tag + floor(1000000 / queue.weight) -- tags count millionths of a turn
      if queue.shared then -- this user goes last among those who share the turn
        scheduler.shared = queue.tag
        queue.tag = queue.tag + 1
      end
      refresh(scheduler, queue, rest)
      scheduler.send_at = max(scheduler.send_at, send_at - CATCH_UP_US) + scheduler.interval
      if predecessor then
        scheduler.pipelined = scheduler.pipelined + 1
        call('HSET', K.followers, predecessor, SUCCESSOR .. id, id, PREDECESSOR .. predecessor)
        follows = predecessor
        predecessor = nil
      else
        scheduler.busy = scheduler.busy + 1
        destination.busy = destination.busy + 1
        if may_pipeline then add_predecessor(scheduler, worker, id) end
      end
      worker.held = worker.held + 1
      worker.turn = worker.turn + 1
      end_rest(worker)
      call('ZADD', K.turns, worker.turn, worker.name)
      assigned = assigned + 1
      check_at = nil
      local check_back_at = 0
      if not ends_in_time and next_send_at(scheduler) > now + ahead and scheduler.busy < concurrency_limit(scheduler) then
        check_back_at = next_send_at(scheduler) - LEAD_US
      end
      if attempts > 0 then publish_first_response(worker, id) end
      local message = job_message(id, row, scheduler, send_at, check_back_at, attempts, mark, uncounted, follows)
      if publish_fails(worker, message) then
        requeue_job(worker, id)
        refund_retry(destination, retry)
        scheduler.send_at = max(send_at, scheduler.send_at - scheduler.interval) -- the send time is still free
      end
    end
  end
  if check_at then
    -- If a request of this scheduler is running, its worker sends a batch in time, and the timer is only a backup.
    -- K.ready is not rewritten if it already has a suitable earlier time (``known``).
    local is_backup = scheduler.busy > 0 and check_at > now and not no_worker
    if is_backup then check_at = check_at + BACKUP_CHECK_US end
    local known = scheduler.ready_at > 0 and scheduler.ready_at <= check_at
    if not known or (is_backup and scheduler.ready_at < check_at - BACKUP_CHECK_US / 2)
      or (check_at > now and scheduler.ready_at <= now) then
      call('ZADD', K.ready, check_at, scheduler.name)
      scheduler.ready_at = check_at
      needs_timer = true
    end
  elseif scheduler.ready_at > 0 then
    call('ZREM', K.ready, scheduler.name)
    scheduler.ready_at = 0
  end
end

-- Activate queues whose scheduled job is due, or whose destination has responded again.
local function resume(names)
  if #names > 0 then call('ZREM', K.held_back, unpack(names)) end
  for _, name in ipairs(names) do
    activate(queue_at(name))
    touch(scheduler_at(sub(name, 1, SCHEDULER_SIZE)))
  end
end

local function dispatch(full_check)
  if full_check then
    local due = call('ZRANGEBYSCORE', K.later, '-inf', now_ms, 'LIMIT', 0, MAX_ASSIGNED)
    if #due > 0 then call('ZREM', K.later, unpack(due)) end
    resume(due)
  end
  for name, destination in pairs(destinations) do
    if destination.responded then -- resume as many retries as its budget allows
      resume(call('ZRANGEBYLEX', K.held_back, '[' .. name, '(' .. name .. TOP, 'LIMIT', 0, floor(destination.tokens)))
    end
  end
  -- Schedulers that waited for a worker go first. Any that must wait on (for a region, say) are then skipped.
  local checked = 0
  local still_waiting = 0
  while has_capacity and assigned < MAX_ASSIGNED and checked < MAX_ASSIGNED do
    local overdue = call('ZRANGEBYSCORE', K.ready, '-inf', now + LEAD_US, 'LIMIT', still_waiting, 10)
    if #overdue == 0 then break end
    for _, name in ipairs(overdue) do
      if has_capacity then assign_jobs(scheduler_at(name)) end
      if scheduler_at(name).ready_at > 0 and scheduler_at(name).ready_at <= now + LEAD_US then still_waiting = still_waiting + 1 end
    end
    checked = checked + #overdue
  end
  local index = 1
  while touched[index] do -- assigning jobs may touch other schedulers
    touched[index].touched = false
    assign_jobs(touched[index])
    index = index + 1
  end
  flush()
end

-- Ask a worker to take the timer (the message 'l').
local function hand_over_timer(at)
  for _, name in ipairs(call('ZRANGE', K.turns, 0, MAX_PINGED - 1)) do
    if call(PUBLISH, CHANNEL .. name, 'l' .. struct.pack('>I8', at)) > 0 then
      return call('HSET', K.meta, 'keeper', name .. format('%.0f', at))
    end
  end
end

-- Return when this worker must send its next batch, to check for due jobs; 0 if there is no need. If another worker owns the
-- timer, there is a need only if this one ``rests``.
local function next_check_at(full_check, rests)
  if not (full_check or needs_timer or assigned >= MAX_ASSIGNED) then return 0 end
  local ready = call('ZRANGEBYSCORE', K.ready, '(' .. format('%.0f', now), '+inf', 'WITHSCORES', 'LIMIT', 0, 1)[2]
  local later = call('ZRANGE', K.later, 0, 0, 'WITHSCORES')[2]
  local timer_owner = call('HGET', K.meta, 'keeper') or '' -- a worker's name, and when it has promised to send a batch
  if not ready and not later and assigned < MAX_ASSIGNED then
    if timer_owner ~= '' then call('HDEL', K.meta, 'keeper') end
    return 0
  end
  local at = min(tonumber(ready or 1e18) - LEAD_US, tonumber(later or 1e15) * 1000) -- 1e18 us, 1e15 ms: never
  if assigned >= MAX_ASSIGNED then at = now end
  local name = sub(timer_owner, 1, #ME)
  local promised = tonumber(sub(timer_owner, #ME + 1)) or 0
  if not worker_at(ME).deleted then -- this process is a worker: it takes the timer, unless the owner checks in time
    local owner_is_in_time = name ~= ME and timer_owner ~= '' and promised > now - LEAD_US and promised <= at
    if owner_is_in_time then return rests and at + BACKUP_TIMER_US or 0 end
    call('HSET', K.meta, 'keeper', ME .. format('%.0f', at))
    return at
  end
  -- This process is no worker. If no owner checks in time, a worker must take the timer.
  if timer_owner == '' or promised <= now - LEAD_US or at < promised then hand_over_timer(at) end
  return 0
end
