--[[ import_usage: stores the totals of an imported file. They only grow, so the same or an older copy changes nothing.

KEYS    those of usage_month.lua
ARGV    month kept_s counted_at, then up to 250 rows
Returns the number of requests that are new
--]]
local added = merge_rows(4, tonumber(ARGV[3]), math.max)
redis.call('HSET', usage, 'files', '1')
keep_month()
return added
