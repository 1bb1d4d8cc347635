--[[ rows: the rows that a batch reads once, changes in memory, and writes back at its end. The first part of the batch script.

Names are binary and nested: a queue's name (18 bytes) starts with its scheduler's (11), which starts with its destination's (5).
A worker is a process that runs jobs; they are leased to it meanwhile. jobs/states.py explains marks and attempts.
A batch is one run of the script. A queue's tag is its virtual time; each request (a turn) adds 1,000,000 / weight.
A job's row in K.jobs is its queue, 9 - priority, its regions, ';' and the rest (encoding.StoredJob).
A job id has 16 bytes. All scores in the following sorted sets are 0, so their members are sorted bytewise:

    todo  queue, due, id         waiting jobs. due is "0" and 9 - priority: ready; "1" and a time in ms: scheduled; "2": blocked
                                 by other jobs; "3": queued in another shard (encoding.encode_due)
    ring  scheduler, tag, user   queues with a job that may start now, ordered by the service they have received (dispatch.lua)
    held  worker, id             jobs that are leased to workers

A pipelined job is leased early, and starts when another job, its predecessor, ends. K.followers links the two ids.

On a Redis Cluster a store has several shards, and a script sees only one. Each queue is in one shard. A child job is stored in the
shard of its parent; if the child's queue is in another shard, a worker adds a placeholder to that queue,
here called a ticket (shard.py).

Invariants
    An unfinished job is either in todo or in held, exactly once.
    ``busy`` of a scheduler or a destination counts its jobs in held, except pipelined jobs (K.followers, dispatch.lua).
    ``held`` of a worker counts all its jobs in held.
--]]

-- These are the name of the calling process, and the prefix of each process's channel.
local ME = ARGV[1]
local CHANNEL = ARGV[4]
local call = redis.call
local sub = string.sub
local format = string.format
local floor = math.floor
local max = math.max
local min = math.min

local TOP = string.rep('\255', 8) -- sorts after anything that follows a name
local IDLE_TTL_MS = 60000 -- a queue's tag is kept for a minute after its last job
local REPORT_GRACE_MS = 10000 -- a worker that was declared dead may still report an outcome for this long
local ANNOUNCED_TTL_MS = 3600000 -- a rate that a destination announced is kept for an hour
-- In K.followers, one of these stands before the other job's id, and says what that job is to this one.
local PREDECESSOR = '<'
local SUCCESSOR = '>'
local SHARDS = tonumber(ARGV[5])
local SHARD = tonumber(ARGV[6])
-- On a cluster, channels are sharded: a node that loses a channel's hash slot drops its subscribers, and no longer counts them.
local PUBLISH = SHARDS > 1 and 'SPUBLISH' or 'PUBLISH'
local NO_DESTINATION = string.rep('\0', DESTINATION_SIZE) -- a job without a URL may be in any shard

local time = call('TIME')
local now = time[1] * 1000000 + time[2] -- microseconds
local now_ms = floor(now / 1000)

-- When many rows are written, one command per row costs more than the row itself. So writes to the same key are buffered, and
-- flushed as one command when the buffer is full or before the rows are read.
local MAX_ARGS = 2000
local buffered = {}

local function flush()
  for _, command in pairs(buffered) do call(unpack(command)) end
  buffered = {}
end

local function buffer(name, key, one, other) -- buffer the command ``name`` with one or two arguments
  local command = buffered[key]
  if command and command.count > MAX_ARGS then
    call(unpack(command))
    command = nil
  end
  if not command then
    command = {name, key, count = 2}
    buffered[key] = command
  end
  local count = command.count
  command[count + 1], command[count + 2] = one, other
  command.count = other and count + 2 or count + 1
end

local write = call -- writes the rows of new jobs; ``operations.accept`` replaces it with ``buffer``

-- Return a function that loads a row of the hash ``key``, decodes it with ``read`` and caches it; and the cache.
local function cached_rows(key, read)
  local cache = {}
  return function(name)
    local row = cache[name]
    if not row then
      row = read(call('HGET', key, name))
      row.name = name
      cache[name] = row
    end
    return row
  end, cache
end

-- Return whether a queue is in another shard.
local function on_other_shard(queue)
  return SHARDS > 1 and queue:byte() % SHARDS ~= SHARD and sub(queue, 1, DESTINATION_SIZE) ~= NO_DESTINATION
end

-- The fields of a scheduler. Times are in microseconds.
--   virtual_time  the tag up to which all users have been served
--   send_at       when the next request may start; ``interval`` is the spacing between requests
--   burst         this many requests may start at once, before ``send_at`` (``next_send_at``)
--   limit         the concurrency limit; ``fixed`` is 1 if it was configured or announced, 0 if it was estimated
--   source        of the interval: 0 (the config of the last job's submitter), CONFIGURED (a worker's), ANNOUNCED (the destination)
--   ready_at      its score in K.ready (0: absent)
--   shared        the common tag of the users who, at the API's request, share one turn (``operations.separate``)
--   latency       how long a request takes (0: unknown)
--   pipelined     the number of pipelined jobs; ``predecessors`` (not saved) maps the id of each running request
--                 that has no job pipelined behind it yet to its worker
--   cooldown_end  no request starts before it. A cooldown that may concern only a part of the API key's requests lasts
--                 until ``unscoped_end``, and may be lifted early; the other cooldowns last until ``certain_end``
--   extra_slots   added to an estimated limit, for requests that hang
--   reviewer      the last worker that was asked for its config (``ask_for_config`` in dispatch.lua)
-- The places 16 and 17 of a stored row are unused.
-- These values are stored, and ordered by precedence.
local CONFIGURED = 0.5
local ANNOUNCED = 1
local scheduler_at, schedulers = cached_rows(K.lanes, function(stored)
  local f = stored and cmsgpack.unpack(stored) or {0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0}
  return {virtual_time = f[1], send_at = f[2], interval = f[3], limit = f[4], busy = f[5], cooldown_end = f[6],
    fixed = f[7], source = f[8], ready_at = f[9], shared = f[10], latency = f[11], pipelined = f[12] or 0,
    unscoped_end = f[13] or 0, certain_end = f[14] or 0, extra_slots = f[15] or 0,
    reviewer = f[18] or nil, burst = f[19] or 1, predecessors = {}, new = not stored}
end)

-- Return when a scheduler's rate allows the next request.
local function next_send_at(scheduler)
  return scheduler.send_at - (scheduler.burst - 1) * scheduler.interval
end

-- active: the queue is in the ring; shared: it shares one turn with other queues; scheduled: it may have scheduled jobs.
local queue_at, queues = cached_rows(K.queues, function(stored)
  if not stored then return {tag = 0, weight = 1} end
  return {active = sub(stored, 1, 1) == '1', shared = sub(stored, 2, 2) == '1', scheduled = sub(stored, 3, 3) == '1',
    tag = tonumber(sub(stored, 4, 19)), weight = tonumber(sub(stored, 20))}
end)

-- tokens, probe_at, probe_ms: the retry budget, as in retry/budget.py; configured: ``limit`` is from a worker's config.
local destination_at, destinations = cached_rows(K.destinations, function(stored)
  local f = stored and cmsgpack.unpack(stored) or {0, 0, 0, INITIAL_TOKENS, 0, FIRST_PROBE_MS, ''}
  return {pending = f[1], busy = f[2], limit = f[3], tokens = f[4], probe_at = f[5], probe_ms = f[6], url = f[7],
    configured = f[8] == 1}
end)

-- health: the fraction of the worker's routes that are up; seen_at: the time of its last batch, or a future time while it rests
-- (rest.lua); turn: the number of jobs assigned to it, starting from the count of the other workers when it joined. The worker
-- with the lowest ``turn`` is next.
local worker_at, workers = cached_rows(K.workers, function(stored)
  local f = stored and cmsgpack.unpack(stored) or {0, 0, '', 1, now_ms, 0}
  return {held = f[1], capacity = f[2], region = f[3], health = f[4], seen_at = f[5], turn = f[6],
    deleted = not stored}
end)

-- Expect heartbeats from a worker from now on, even if it was resting.
local function end_rest(worker)
  worker.seen_at = min(worker.seen_at, now_ms)
end

local touched = {} -- schedulers that have changed, in the order of change; ``dispatch`` assigns their jobs
local needs_timer = false -- a job or a scheduler waits for a future time, at which a worker must send a batch

local function touch(scheduler)
  if not scheduler.touched then
    scheduler.touched = true
    touched[#touched + 1] = scheduler
  end
end

-- Return a job's due value, attempts, mark and uncounted attempts. Most jobs have no entry, only the priority in their row.
local function state_of(id)
  local stored = call('HGET', K.states, id)
  if not stored then return nil, 0, '0', 0 end
  local due, attempts, mark, uncounted = stored:match('^(%d+) (%d+) (%d+) (%d+)$')
  return due, tonumber(attempts), mark, tonumber(uncounted)
end

local function set_state(id, due, attempts, mark, uncounted)
  call('HSET', K.states, id, format('%s %d %s %d', due, attempts, mark, uncounted))
end

local function ring_member(queue)
  return sub(queue.name, 1, SCHEDULER_SIZE) .. format('%016.0f', queue.tag) .. sub(queue.name, SCHEDULER_SIZE + 1)
end

-- Put a queue into the ring: it has a job that may start.
local function activate(queue)
  if queue.active then return end
  queue.deleted = false
  local scheduler = scheduler_at(sub(queue.name, 1, SCHEDULER_SIZE))
  queue.tag = max(queue.tag, scheduler.virtual_time, queue.shared and scheduler.shared or 0)
  queue.active = true
  write('ZADD', K.ring, 0, ring_member(queue))
end

-- Refund a turn that led to no request, so that the user goes before those who have used theirs.
local function refund_turn(queue)
  if queue.shared or not queue.active then return end
  call('ZREM', K.ring, ring_member(queue))
  queue.tag = max(0, queue.tag - floor(1000000 / queue.weight))
  call('ZADD', K.ring, 0, ring_member(queue))
end

-- Add a job to todo, as ready, scheduled or blocked according to ``due``.
local function enqueue(queue, due, id)
  write('ZADD', K.todo, 0, queue.name .. due .. id)
  local kind = sub(due, 1, 1)
  if kind == '0' then
    activate(queue)
    local scheduler = scheduler_at(sub(queue.name, 1, SCHEDULER_SIZE))
    scheduler.has_ready = true
    touch(scheduler)
  elseif kind == '1' then
    queue.scheduled = true
    needs_timer = true
    call('ZADD', K.later, 'LT', sub(due, 2), queue.name)
  end
end

-- Add a worker to K.turns, the workers with free capacity. Its count of turns is clamped, so that it neither gains nor
-- loses from having been full or silent.
local function add_to_rotation(worker)
  local first = tonumber(call('ZRANGE', K.turns, 0, 0, 'WITHSCORES')[2] or worker.turn)
  worker.turn = min(max(worker.turn, first), first + 1)
  call('ZADD', K.turns, worker.turn, worker.name)
end

-- Record a request behind which a job may be pipelined. Tickets are skipped, because their start time is not known here.
local function add_predecessor(scheduler, worker, id)
  if id:byte(8) % SHARDS == SHARD then scheduler.predecessors[id] = worker end
end

-- Update the counts after a job has left a worker. A job pipelined behind it inherits its concurrency slot.
local function release(worker, scheduler, id)
  worker.held = worker.held - 1
  if worker.held == worker.capacity - 1 then add_to_rotation(worker) end
  scheduler.predecessors[id] = nil
  local other = scheduler.pipelined > 0 and call('HGET', K.followers, id)
  if other then
    scheduler.pipelined = scheduler.pipelined - 1
    call('HDEL', K.followers, id, sub(other, 2))
    if sub(other, 1, 1) == SUCCESSOR then
      add_predecessor(scheduler, worker, sub(other, 2))
      touch(scheduler)
    end
    return
  end
  scheduler.busy = scheduler.busy - 1
  local destination = destination_at(sub(scheduler.name, 1, DESTINATION_SIZE))
  destination.busy = destination.busy - 1
  touch(scheduler)
  if destination.limit > 0 then
    -- The schedulers of a destination take turns in the order of their names.
    local last = '(' .. destination.name .. TOP
    local blocked = call('ZRANGEBYLEX', K.blocked, '(' .. scheduler.name, last, 'LIMIT', 0, 1)[1]
      or call('ZRANGEBYLEX', K.blocked, '[' .. destination.name, last, 'LIMIT', 0, 1)[1]
    if blocked then
      call('ZREM', K.blocked, blocked)
      call('ZADD', K.ready, 1, blocked) -- the time 1 is long past, so it is checked first
      scheduler_at(blocked).ready_at = 1
      touch(scheduler_at(blocked))
    end
  end
end

-- Put a leased job back into its queue. A hedged request (``operations.hedge``) has no row. If the worker ``may_be_alive`` and the
-- request must not be repeated, the job is delayed, so that the worker can still report its outcome (``take`` in operations.lua).
local function requeue_job(worker, id, may_be_alive)
  call('ZREM', K.held, worker.name .. id)
  local row = call('HGET', K.jobs, id)
  if not row then return release(worker, scheduler_at(sub(id, 1, SCHEDULER_SIZE)), id) end
  local queue = queue_at(sub(row, 1, QUEUE_SIZE))
  release(worker, scheduler_at(sub(queue.name, 1, SCHEDULER_SIZE)), id)
  local due, attempts, mark, uncounted = state_of(id)
  if may_be_alive and mark == MAYBE_SENT then
    due = '1' .. format('%013.0f', now_ms + REPORT_GRACE_MS)
    set_state(id, due, attempts, mark, uncounted)
  end
  enqueue(queue, due or '0' .. sub(row, QUEUE_SIZE + 1, QUEUE_SIZE + 1), id)
  refund_turn(queue)
end

-- Requeue up to 500 jobs of a process that left or died, and delete the process once it has none.
-- ``may_be_alive``: it may be only cut off from Redis (see ``requeue_job``).
local function remove_process(name, may_be_alive)
  local worker = worker_at(name)
  local held = call('ZRANGEBYLEX', K.held, '[' .. name, '(' .. name .. TOP, 'LIMIT', 0, 500)
  worker.capacity = -1 -- it gets no more jobs
  call('ZREM', K.turns, name)
  for _, member in ipairs(held) do requeue_job(worker, sub(member, #name + 1), may_be_alive) end
  if #held < 500 then
    worker.deleted = true
    call('HDEL', K.workers, name)
    call('HDEL', K.answers, name)
    call('ZREM', K.alive, name)
  end

  local owns_timer = sub(call('HGET', K.meta, 'keeper') or '', 1, #name) == name
  if owns_timer then
    call('HDEL', K.meta, 'keeper')
    needs_timer = true
  end
end

-- Delete queues and schedulers that were idle for long enough. Return whether there may be more.
local function evict_idle(limit)
  local expired = call('ZRANGEBYSCORE', K.idle, '-inf', now_ms, 'LIMIT', 0, limit)
  for _, member in ipairs(expired) do
    call('ZREM', K.idle, member)
    local cache = #member == QUEUE_SIZE and queues or schedulers
    local key = #member == QUEUE_SIZE and K.queues or K.lanes
    if not cache[member] then -- a cached row is in use by this batch, which will save it again
      if #call('ZRANGEBYLEX', K.todo, '[' .. member, '(' .. member .. TOP, 'LIMIT', 0, 1) > 0 then
        call('ZADD', K.idle, now_ms + IDLE_TTL_MS, member)
      elseif #member == QUEUE_SIZE or scheduler_at(member).busy == 0 then
        call('HDEL', key, member)
        call('HDEL', K.holders, member)
        call('ZREM', K.held_back, member)
        cache[member] = nil
      end
    end
  end
  return #expired == limit
end

local function save()
  for name, f in pairs(schedulers) do
    buffer('HSET', K.lanes, name, cmsgpack.pack({f.virtual_time, f.send_at, f.interval, f.limit, f.busy, f.cooldown_end,
      f.fixed, f.source, f.ready_at, f.shared, f.latency, f.pipelined, f.unscoped_end, f.certain_end,
      f.busy > 0 and f.extra_slots or 0, 0, 0, f.reviewer or false, f.burst}))
    if f.busy == 0 and f.ready_at == 0 then
      buffer('ZADD', K.idle, max(now_ms, floor(max(f.cooldown_end, f.send_at) / 1000))
        + (f.source == ANNOUNCED and ANNOUNCED_TTL_MS or IDLE_TTL_MS + 1000), name) -- a second longer than its queues
    end
  end
  for name, f in pairs(queues) do
    if f.deleted then
      call('HDEL', K.queues, name)
    else
      buffer('HSET', K.queues, name, format('%d%d%d%016.0f%.17g', f.active and 1 or 0, f.shared and 1 or 0,
        f.scheduled and 1 or 0, f.tag, f.weight))
      if not f.active then buffer('ZADD', K.idle, now_ms + IDLE_TTL_MS, name) end
    end
  end
  for name, f in pairs(destinations) do
    if f.pending <= 0 and f.busy <= 0 then
      call('HDEL', K.destinations, name)
    else
      call('HSET', K.destinations, name,
        cmsgpack.pack({f.pending, f.busy, f.limit, f.tokens, f.probe_at, f.probe_ms, f.url,
          f.configured and 1 or 0}))
    end
  end
  for name, f in pairs(workers) do
    if not f.deleted then call('HSET', K.workers, name, cmsgpack.pack({f.held, f.capacity, f.region, f.health, f.seen_at, f.turn})) end
  end
  flush()
end
