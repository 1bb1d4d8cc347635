--[[ check_usage: marks a month as incomplete if Redis no longer has a batch that it had confirmed.

KEYS    those of usage_month.lua
ARGV    month kept_s sender number
Returns the number of the sender's last batch
--]]
local last = last_number(ARGV[3])
if last < tonumber(ARGV[4]) then note_loss(last) end
return last
