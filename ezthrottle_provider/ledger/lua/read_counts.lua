--[[ read_counts: returns what keys of counts have, in order to add them to another store. Read-only.

KEYS    with one hash tag: kept (kept.lua), and then for each its key, its refunds and its state (step.lua)
Returns for each: the Unix time of its end in ms, or 0; and a string's value, refunds and state, or a hash's fields
--]]
local found = {}
for i = 2, #KEYS, 3 do
  local ends = redis.call('PEXPIRETIME', KEYS[i])
  if ends < 0 then ends = tonumber(redis.call('ZSCORE', KEYS[1], KEYS[i])) or 0 end
  local is_hash = redis.call('TYPE', KEYS[i]).ok == 'hash'
  found[#found + 1] = {ends, is_hash and redis.call('HGETALL', KEYS[i]) or redis.call('MGET', unpack(KEYS, i, i + 2))}
end
return found
