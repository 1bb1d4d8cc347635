--[[ kept: hides counts from the eviction policies `volatile-*`, which take any key that has an expiry.

On such a server, a count has its expiry only while a script works on it. Between scripts, that is its score in the
sorted set `kept`, and workers delete what is due (redis_eviction.py). The member "" says that the server is such a one.
--]]

-- Returns the functions that give keys their expiry back, and take it again; nothing if the server evicts no keys.
local function find_kept(kept, keys)
  local scores = redis.call('ZMSCORE', kept, '', unpack(keys))
  if not scores[1] then return end

  local function lend()
    for i, key in ipairs(keys) do
      if scores[i + 1] then redis.call('PEXPIREAT', key, scores[i + 1], 'NX') end
    end
  end

  local function keep()
    for i, key in ipairs(keys) do
      local ends = redis.call('PEXPIRETIME', key)
      if ends > 0 then
        if ends ~= tonumber(scores[i + 1]) then redis.call('ZADD', kept, ends, key) end
        redis.call('PERSIST', key)
      elseif ends == -2 and scores[i + 1] then
        redis.call('ZREM', kept, key)
      end
    end
  end
  return lend, keep
end

-- Lends the keys of a script that adds to them. Returns `keep`, if that is needed.
local function lend_kept(kept, keys)
  local lend, keep = find_kept(kept, keys)
  if not lend then return end
  -- A full Redis refuses a script only if its first write needs memory.
  redis.call('ZADD', kept, 'inf', '')
  lend()
  return keep
end

