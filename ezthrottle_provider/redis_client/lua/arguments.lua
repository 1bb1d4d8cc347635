--[[ Helpers that scripts.py prepends to other scripts: argument validation, and long commands.

scripts.py also defines NAME, the script's name. Every script validates all arguments before it writes anything.
--]]

-- No count or time is larger than 2^53, and a float holds every integer below it exactly.
local MAX_INT = 9007199254740992

local find = string.find
local format = string.format

-- Return the error that names an invalid argument.
local function invalid(what)
  return redis.error_reply('ERR ' .. NAME .. ': invalid ' .. what)
end

-- Parse an integer within the bounds; return nil if it is invalid.
local function parse_int(text, min_value, max_value)
  if not text or #text > 16 or not find(text, '^%d+$') then return nil end
  local value = tonumber(text)
  if value < min_value or value > max_value then return nil end
  return value
end

-- Run the command ``...`` for each 2000 ``words`` (Lua cannot unpack a long list); not at all if there are none.
local function call_in_batches(words, ...)
  for from = 1, #words, 2000 do
    local command = {...}
    for at = from, math.min(from + 1999, #words) do command[#command + 1] = words[at] end
    redis.call(unpack(command))
  end
end

