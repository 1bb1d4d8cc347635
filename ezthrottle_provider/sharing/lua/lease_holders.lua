--[[ lease_holders: returns which processes hold leases on a limit. Read-only.

KEYS    the hash of a concurrency limit (line_rows.lua): process -> its row. Fields that start with "=" are no processes.
Returns for each row that has not expired: process held
--]]
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local rows = redis.call('HGETALL', KEYS[1])
local reply = {}
for i = 1, #rows, 2 do
  local held, expires = rows[i + 1]:match('^(%d+) (%d+)$')
  if held and tonumber(expires) > now and rows[i]:sub(1, 1) ~= '=' then
    reply[#reply + 1] = rows[i]
    reply[#reply + 1] = held
  end
end
return reply
