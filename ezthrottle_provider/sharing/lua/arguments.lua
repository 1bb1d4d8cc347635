--[[ Helpers that connection/scripts.py prepends to other scripts: argument validation, and long commands.

scripts.py also defines NAME, the script's name. Every script validates all arguments before it writes anything.
--]]

local MAX_INT = 9007199254740992 -- 2^53: no count or time is larger, and every float holds the integers below it

local find, format = string.find, string.format

-- Return the error that names an invalid argument.
local function invalid(what)
  return redis.error_reply('ERR ' .. NAME .. ': invalid ' .. what)
end

-- Parse an integer within the bounds; return nil if it is invalid.
local function parse_int(text, min_value, max_value)
  local value = text and #text <= 16 and find(text, '^%d+$') and tonumber(text)
  return value and value >= min_value and value <= max_value and value or nil
end

-- Run the command ``...`` for each 2000 ``words`` (Lua cannot unpack a long list); not at all if there are none.
local function call_in_batches(words, ...)
  for from = 1, #words, 2000 do
    local command = {...}
    for at = from, math.min(from + 1999, #words) do command[#command + 1] = words[at] end
    redis.call(unpack(command))
  end
end

