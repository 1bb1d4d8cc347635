--[[ The head of the scripts that write: checks of arguments, and commands with many of them.

NAME is the name of the script. All arguments are checked before anything is written.
--]]

local LAST = 9007199254740992 -- 2^53: no count or time is larger, and every float holds the integers below it

local find, format = string.find, string.format

-- Return the error that names an invalid argument.
local function refuse(what)
  return redis.error_reply('ERR ' .. NAME .. ': invalid ' .. what)
end

-- Return a text as an integer from least to most, or nil.
local function whole(text, least, most)
  local value = text and #text <= 16 and find(text, '^%d+$') and tonumber(text)
  return value and value >= least and value <= most and value or nil
end

-- Run a command on a key with all words of a list, which may be empty, or longer than Lua can unpack.
local function in_parts(words, ...)
  for from = 1, #words, 2000 do
    local command = {...}
    for at = from, math.min(from + 1999, #words) do command[#command + 1] = words[at] end
    redis.call(unpack(command))
  end
end

