--[[ log_notes: passes a process's notes to the one that writes the log for all (sharing/fleet_log.py), or makes it that.

Notes stay in the list until the speaker has dealt with them, so its successor finds those that it has not.

KEYS
    1 speaker  string  the process that writes the log; expires after ten seconds
    2 notes    list    at most 1,000, the oldest first
    3 told     string  how many notes have been removed from the list
ARGV
    1 process
    2 notes    "" if it has none
    3 told     how many of the notes of its previous call it has dealt with
    4 leaving  "1": it stops being the speaker, and does not become it
Returns {position, told, is_speaker, up to 500 notes for the speaker}. The new notes are dealt with once `told` has
reached `position`, which is 0 if there are none or the list is full.
--]]
local speaker = redis.call('GET', KEYS[1])
local told = tonumber(redis.call('GET', KEYS[3])) or 0
if speaker == ARGV[1] then
  local count = math.min(tonumber(ARGV[3]), redis.call('LLEN', KEYS[2]))
  redis.call('LTRIM', KEYS[2], count, -1)
  told = told + count
end

local position = 0
if ARGV[2] ~= '' and redis.call('LLEN', KEYS[2]) < 1000 then
  position = told + redis.call('RPUSH', KEYS[2], ARGV[2])
end
redis.call('PEXPIRE', KEYS[2], 60000)
redis.call('SET', KEYS[3], string.format('%.0f', told), 'PX', 60000)

if ARGV[4] == '1' then
  if speaker == ARGV[1] then redis.call('DEL', KEYS[1]) end
elseif not speaker or speaker == ARGV[1] then
  redis.call('SET', KEYS[1], ARGV[1], 'PX', 10000)
  return {position, told, 1, redis.call('LRANGE', KEYS[2], 0, 499)}
end
return {position, told, 0, {}}
