--[[ queries: reads jobs, queues and workers of one shard. Read-only. rows.lua and encoding.py explain the formats.

KEYS    all keys of the shard, in the order of encoding.KEYS
ARGV    the name of a query, and its arguments
Returns
    find       ids                  for each job one string, as clients parse that fastest: the size of its row, the number of
                                    delivered webhooks, how many of these count for Job.webhook_quorum, its ``state_of``, the
                                    worker running it, ';', its row and its outcome. Empty for an unknown id
    list       ids                  like find, but stops after about 1 MB, and returns only the start of a large outcome
    of_tenant  tenant before limit  the ids of a tenant's newest jobs, older than the id ``before`` if it is given
    scan       cursor               the next cursor (0: done), and a page of job ids
    links      ids                  for each child of the jobs: its parent's id, the child's JobLink digit, the child's id
    newest     kind limit           the newest ids (at most 10,000); with kind "failed" or "completed", ids and finish
                                    times of the last failed jobs, or of the last finished jobs (failed ones included)
    backlog    limit                the ids of up to ``limit`` waiting jobs and as many running ones, however old
    position   id                   the job's position in its queue; 0 if it is not ready
    notes      id attempts          for each attempt with a note on the route that it took: its number, and the note
    first      id                   the id of the first job in line for the job's order key (orders.lua)
    missed     queue after limit    the next ids of the queue's undelivered webhook events, after the id ``after``
    last_missed queue limit         the ids of the queue's newest undelivered webhook events
    unfinished queue limit          the ids of the queue's waiting jobs (limit -1: all), and of the leased jobs of all queues
    of_scheduler name after limit   the next members of K.todo that belong to a scheduler
    in_queue   queue ids            those of the ids whose jobs belong to the queue
    last_notes ids and attempts     for each job, the note on its last request; empty if there is none
    schedulers ids                  the name of each job's scheduler; empty for an unknown id
    waits      schedulers           for each: the ms until its cooldown ends, and until its rate allows a request
    names      key prefix cursor    the next cursor (0: done), and a page of the names with a prefix in K.lanes or a sorted set
    usage                           the usage counters: names and values
    count                           the number of unfinished jobs
    waiting                         for each destination: its URL, its unfinished jobs, and how many of these are in flight
    workers                         for each worker: its name, its leased jobs, its capacity, its region
    keyless                         for each destination with requests without an API key: the worker elected to send
                                    them, until when, the destination, and each worker's score (dispatch.lua)
    value      name                 a value stored by compare_and_set or get_or_set in operations.lua
--]]

local call = redis.call
local sub = string.sub
local format = string.format
local TOP = string.rep('\255', 8) -- sorts after anything that follows a name
local query = ARGV[1]
local MAX_LISTED_BYTES = 1000000 -- bytes of rows

-- Return "due attempts mark uncounted_attempts". Without an entry, the job is ready ('0') at the priority in its row.
local function state_of(id, row)
  return call('HGET', K.states, id) or '0' .. sub(row, QUEUE_SIZE + 1, QUEUE_SIZE + 1) .. ' 0 0 0'
end

-- Return the last ids of a queue in a sorted set whose members start with a queue and end with an id.
local function ids_in_queue(key, queue, limit)
  local found = call('ZREVRANGEBYLEX', key, '(' .. queue .. TOP, '[' .. queue, 'LIMIT', 0, limit)
  for i, member in ipairs(found) do found[i] = sub(member, -16) end
  return found
end

local function outcome_of(id)
  return query == 'list' and call('HGET', K.briefs, id) or call('HGET', K.ends, id) or ''
end

if query == 'find' or query == 'list' then
  local found = {}
  local size = 0
  for i = 2, #ARGV do
    local id = ARGV[i]
    local row = call('HGET', K.jobs, id)
    size = size + #(row or '')
    if not row then
      found[i - 1] = ''
    else
      -- A member is the parent's id (16 bytes), a JobLink digit and the child's id. The digits below 2 are webhooks:
      -- 1 if the webhook counts for the quorum, else 0. So ``votes``, their sum, counts the former.
      local delivered = 0
      local votes = 0
      for _, member in ipairs(call('ZRANGEBYLEX', K.children, '[' .. id, '(' .. id .. '2')) do
        local outcome = call('HGET', K.ends, sub(member, 18))
        if outcome and sub(outcome, 13, 13) == '\0' then -- a success: the reason after the 12-byte header is empty
          delivered = delivered + 1
          votes = votes + tonumber(sub(member, 17, 17))
        end
      end
      local state = state_of(id, row)
      local outcome = outcome_of(id)
      local holder = ''
      if outcome == '' and not call('ZSCORE', K.todo, sub(row, 1, QUEUE_SIZE) .. state:match('^%d+') .. id) then
        for _, name in ipairs(call('HKEYS', K.workers)) do
          if call('ZSCORE', K.held, name .. id) then holder = name end
        end
      end
      found[i - 1] = format('%d %d %d %s %s;', #row, delivered, votes, state, holder) .. row .. outcome
    end
    if query == 'list' and size > MAX_LISTED_BYTES then break end
  end
  return found
elseif query == 'scan' then
  local found = call('HSCAN', K.jobs, ARGV[2], 'COUNT', 100)
  local ids = {}
  for i = 1, #found[2], 2 do ids[#ids + 1] = found[2][i] end
  return {found[1], ids}
elseif query == 'links' then
  local found = {}
  for i = 2, #ARGV do
    for _, member in ipairs(call('ZRANGEBYLEX', K.children, '[' .. ARGV[i], '(' .. ARGV[i] .. TOP)) do found[#found + 1] = member end
  end
  return found
elseif query == 'newest' then
  if ARGV[2] == 'failed' then return call('ZREVRANGE', K.dead, 0, ARGV[3] - 1, 'WITHSCORES') end
  if ARGV[2] == 'completed' then return call('ZREVRANGE', K.ended, 0, ARGV[3] - 1, 'WITHSCORES') end
  return call('LRANGE', K.newest, 0, ARGV[3] - 1)
elseif query == 'backlog' then
  local ids = {}
  for _, key in ipairs({K.todo, K.held}) do
    for _, member in ipairs(call('ZRANGE', key, 0, ARGV[2] - 1)) do ids[#ids + 1] = sub(member, -16) end
  end
  return ids
elseif query == 'of_tenant' then
  local tenant = ARGV[2]
  local before = ARGV[3]
  local from = '(' .. tenant .. (before == '' and TOP or before)
  local found = call('ZREVRANGEBYLEX', K.tenants, from, '[' .. tenant, 'LIMIT', 0, ARGV[4])
  for i, member in ipairs(found) do found[i] = sub(member, #tenant + 1) end
  return found
elseif query == 'position' then
  local row = call('HGET', K.jobs, ARGV[2])
  if not row then return 0 end
  local queue = sub(row, 1, QUEUE_SIZE)
  local member = queue .. state_of(ARGV[2], row):match('^%d+') .. ARGV[2]
  if sub(member, QUEUE_SIZE + 1, QUEUE_SIZE + 1) ~= '0' or not call('ZSCORE', K.todo, member) then return 0 end
  return call('ZLEXCOUNT', K.todo, '[' .. queue, '[' .. member)
elseif query == 'notes' then
  local found = {}
  for attempt = 1, ARGV[3] do
    local note = call('HGET', K.notes, ARGV[2] .. format('%05d', attempt))
    if note then found[#found + 1] = {attempt, note} end
  end
  return found
elseif query == 'first' then
  local key = sub(call('HGET', K.ordered, ARGV[2]) or '-', 1, 32) -- the job's order key; '-' matches no key
  return sub(call('ZRANGEBYLEX', K.orders, '[' .. key, '(' .. key .. TOP, 'LIMIT', 0, 1)[1] or '', -16)
elseif query == 'missed' then
  local found = call('ZRANGEBYLEX', K.missed, '(' .. ARGV[2] .. ARGV[3], '(' .. ARGV[2] .. TOP, 'LIMIT', 0, ARGV[4])
  for i, member in ipairs(found) do found[i] = sub(member, -16) end
  return found
elseif query == 'last_missed' then
  return ids_in_queue(K.missed, ARGV[2], ARGV[3])
elseif query == 'unfinished' then
  -- Both sets are read at once, because jobs move between them.
  local found = ids_in_queue(K.todo, ARGV[2], ARGV[3])
  for _, member in ipairs(call('ZRANGE', K.held, 0, -1)) do found[#found + 1] = sub(member, -16) end
  return found
elseif query == 'of_scheduler' then
  return call('ZRANGEBYLEX', K.todo, '(' .. ARGV[3], '(' .. ARGV[2] .. TOP, 'LIMIT', 0, ARGV[4])
elseif query == 'in_queue' then
  local found = {}
  for i = 3, #ARGV do
    local row = call('HGET', K.jobs, ARGV[i])
    if row and sub(row, 1, QUEUE_SIZE) == ARGV[2] then found[#found + 1] = ARGV[i] end
  end
  return found
elseif query == 'last_notes' then
  local found = {}
  for i = 2, #ARGV, 2 do
    -- The last attempt has no note if it sent no request, or if an older version made it.
    local attempts = tonumber(ARGV[i + 1])
    local notes = call('HMGET', K.notes, ARGV[i] .. format('%05d', attempts), ARGV[i] .. format('%05d', attempts - 1))
    found[#found + 1] = notes[1] or notes[2] or ''
  end
  return found
elseif query == 'schedulers' then
  local found = {}
  for i = 2, #ARGV do found[i - 1] = sub(call('HGET', K.jobs, ARGV[i]) or '', 1, SCHEDULER_SIZE) end
  return found
elseif query == 'waits' then
  local time = call('TIME')
  local now = time[1] * 1000000 + time[2]
  local found = {}
  for i = 2, #ARGV do
    local row = call('HGET', K.lanes, ARGV[i])
    local f = row and cmsgpack.unpack(row)
    found[i - 1] = f and {(f[6] - now) / 1000, (f[2] - now) / 1000} or {0, 0} -- cooldown_end, send_at (rows.lua)
  end
  return found
elseif query == 'names' then
  local prefix = ARGV[3]
  local page = call(ARGV[2] == 'lanes' and 'HSCAN' or 'ZSCAN', K[ARGV[2]], ARGV[4], 'COUNT', 1000)
  local names = {}
  for i = 1, #page[2], 2 do
    if sub(page[2][i], 1, #prefix) == prefix then names[#names + 1] = page[2][i] end
  end
  return {page[1], names}
elseif query == 'usage' then
  return call('HGETALL', K.usage)
elseif query == 'count' then -- K.jobs also has finished jobs, and placeholders (tickets) for jobs of other shards
  return {call('HLEN', K.jobs) - call('HLEN', K.ends) - call('HLEN', K.tickets)}
elseif query == 'waiting' then
  local found = {}
  for _, row in ipairs(call('HVALS', K.destinations)) do
    local f = cmsgpack.unpack(row)
    found[#found + 1] = {f[7], f[1], f[2]} -- url, pending, busy (``destination_at`` in rows.lua)
  end
  return found
elseif query == 'workers' then
  local found = {}
  local rows = call('HGETALL', K.workers)
  for i = 1, #rows, 2 do
    local f = cmsgpack.unpack(rows[i + 1])
    found[#found + 1] = {rows[i], f[1], f[2], f[3]} -- name, held, capacity, region (``worker_at`` in rows.lua)
  end
  return found
elseif query == 'keyless' then
  return call('HVALS', K.holders)
elseif query == 'value' then
  return call('HGET', K.meta, ARGV[2]) or ''
end
return redis.error_reply('ERR queries: there is no such query')
