--[[ save_plans: stores the plans of customers (plans.py). A plan never replaces one that was stated later.

KEYS    with one hash tag: kept (kept.lua, which is prepended), then strings: "<stated_at> <expires_at> <fields as JSON>"
ARGV    for each string: its value, and its lifetime in milliseconds
Returns 0
--]]
local function stated_at(value)
  return tonumber(string.match(value, '^%S+') or '') or 0
end

local keys = {unpack(KEYS, 2)}
local stored = redis.call('MGET', unpack(keys))
for i, key in ipairs(keys) do
  local value = ARGV[2 * i - 1]
  local is_latest = not stored[i] or stated_at(value) >= stated_at(stored[i])
  if is_latest then redis.call('SET', key, value, 'PX', ARGV[2 * i]) end
end

local _, keep = find_kept(KEYS[1], keys)
if keep then keep() end
return 0
