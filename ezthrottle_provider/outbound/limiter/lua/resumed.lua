--[[ resumed: deletes the cooldowns of API keys (pause.lua) whose destination was resumed (resume.lua) after their last write.

KEYS    the zset of resume.lua, then for each API key its hash of pause.lua
ARGV    for each API key: its destination's host, and its host and port
Returns for each API key: when its destination was last resumed, in us; 0 if never
--]]

local function resumed_at(destination)
  return tonumber(redis.call('ZSCORE', KEYS[1], destination)) or 0
end

local reply = {}
for i = 1, #KEYS - 1 do
  local key = KEYS[i + 1]
  reply[i] = math.max(resumed_at(ARGV[2 * i - 1]), resumed_at(ARGV[2 * i]))
  local written_at = tonumber(redis.call('HGET', key, ''))
  if written_at and written_at < reply[i] then redis.call('DEL', key) end
end
return reply
