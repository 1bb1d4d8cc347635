--[[ stay: keeps an idle process among the live processes of a pool, with a fifth of the commands of charge.lua.

KEYS    those of charge.lua
ARGV    process ttl_ms keys_ttl_ms
Returns processes
        These are the live ones, as charge.lua has last counted them, or 0 if this process is not among them. Then
        nothing was changed, and the process must send a charge message.
--]]
local stored = redis.call('HMGET', KEYS[1], '', ARGV[1])
local processes = string.match(stored[1] or '', '^%d+ %d+ %d+ (%d+) ')
local expires, rest = string.match(stored[2] or '', '^(%d+)( .*)$')
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
if not expires or tonumber(expires) <= now then return {0} end

redis.call('HSET', KEYS[1], ARGV[1], string.format('%.0f', now + ARGV[2]) .. rest)
if redis.call('PTTL', KEYS[1]) < ARGV[3] / 4 then
  for _, key in ipairs(KEYS) do redis.call('PEXPIRE', key, ARGV[3]) end
end
return {math.max(1, tonumber(processes) or 1)}
