--[[ former_budgets: the part of budget.lua that shares a window with older versions, which count it under another key
(outbound/rules/ratelimit/former_limits.py). A user has one such *former* key for each token. Several API keys may have the same one.

Older versions know only a window's own field, which holds all units. Two more fields say which of them are not theirs:
    "<window> own"      taken by this version under this key
    "<window> copied"   taken under other keys, and copied here so that older versions see them
A *link* is a hash that records what has passed between a key and a former key, so that nothing counts twice:
    "<window> in"       the older versions' units that the key has adopted
    "<window> out"      the key's units that were copied to the former key
Every field is a list of slices, "slice:units ...". ``window.first_slice`` is the oldest that has not expired.
--]]

local function decode_slices(text)
  local slices = {}
  for slice, units in string.gmatch(text or '', '(%d+):(%d+)') do slices[tonumber(slice)] = tonumber(units) end
  return slices
end

local function encode_slices(window, slices)
  local words = {}
  for slice, units in pairs(slices) do
    if slice >= window.first_slice and units > 0 then words[#words + 1] = format('%.0f:%.0f', slice, units) end
  end
  return table.concat(words, ' ')
end

-- Return base + added - removed for each slice, but no less than 0.
local function adjusted(base, added, removed)
  local sum = {}
  for slice, units in pairs(base) do sum[slice] = units end
  for slice, units in pairs(added) do sum[slice] = (sum[slice] or 0) + units end
  for slice, units in pairs(removed) do sum[slice] = math.max(0, (sum[slice] or 0) - units) end
  return sum
end

-- Return a window's units under a key: all of them, those of older versions, and the copied ones.
local function read_window(key, window)
  local fields = redis.call('HMGET', key, window.name, window.name .. ' own', window.name .. ' copied')
  local all = decode_slices(fields[1])
  local copied = decode_slices(fields[3])
  local newer = adjusted(decode_slices(fields[2]), copied, {})
  return all, adjusted(all, {}, newer), copied
end

-- Set ``window.taken``, including what older versions have taken under the former keys since the last call.
local function load_window(key, window, formers)
  local all
  all, window.older, window.copied = read_window(key, window)
  window.taken = adjusted(all, {}, window.copied)

  for _, former in ipairs(formers) do
    local _, older = read_window(former.key, window)
    local adopted = decode_slices(redis.call('HGET', former.link, window.name .. ' in'))
    window.taken = adjusted(window.taken, older, adopted)
    redis.call('HSET', former.link, window.name .. ' in', encode_slices(window, older))
  end
end

-- Store ``window.taken``, and copy to each former key what it lacks of that.
local function save_window(key, window, formers)
  redis.call('HSET', key,
    window.name, encode_slices(window, adjusted(window.taken, window.copied, {})),
    window.name .. ' own', encode_slices(window, adjusted(window.taken, {}, window.older)))

  for _, former in ipairs(formers) do
    local all, older, copied = read_window(former.key, window)
    local before = decode_slices(redis.call('HGET', former.link, window.name .. ' out'))
    local out = adjusted(window.taken, {}, older)
    redis.call('HSET', former.key,
      window.name, encode_slices(window, adjusted(all, out, before)),
      window.name .. ' copied', encode_slices(window, adjusted(copied, out, before)))
    redis.call('HSET', former.link, window.name .. ' out', encode_slices(window, out))
  end
end

