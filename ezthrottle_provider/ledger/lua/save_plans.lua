--[[ save_plans: stores the plans of customers (plans.py). A plan never replaces one that was stated later.

KEYS    with one hash tag; each a string: "<stated_at> <expires_at> <fields as JSON>"
ARGV    for each key: its value, and its lifetime in milliseconds
Returns 0
--]]
local function stated_at(value)
  return tonumber(string.match(value, '^%S+') or '') or 0
end

local stored = redis.call('MGET', unpack(KEYS))
for i, key in ipairs(KEYS) do
  local value = ARGV[2 * i - 1]
  local is_latest = not stored[i] or stated_at(value) >= stated_at(stored[i])
  if is_latest then redis.call('SET', key, value, 'PX', ARGV[2 * i]) end
end
return 0
