--[[ usage: adds a row to the usage (usage.py has the rule and the constants). The twin of sql/usage.sql.

redis_report.py has the format. A customer's last day has a field of its own, so that a request rewrites only that.
--]]
local MANY_SEGMENTS, MAX_SEGMENTS = 16, 64

local function decimal(x)
  return x % 1 == 0 and string.format('%.0f', x + 0) or (string.gsub(string.format('%.9f', x), '%.?0+$', ''))
end

-- Returns the segment that takes a row, or else the position in the text for a new one.
local function find_segment(text, row)
  local is_correction = row.used < 0 or row.over ~= 0
  local position, segments, is_passed = 1, 0, false
  local place, following, latest, latest_with_terms

  while true do
    local _, last, since, unit, terms_id = string.find(text, '^(%d+),([^,]*),([^,]+),[^ ]* ', position)
    since = tonumber(since)
    if not since or since < row.day_starts then break end
    if since <= row.at then place = place or position end

    if unit == row.unit and since < row.day_ends then
      local segment = {first = position, last = last, has_terms = terms_id == row.terms_id, is_later = since > row.at}
      if segment.is_later then
        following = segment
      elseif segment.has_terms and not is_passed then
        return segment
      else
        is_passed = not is_correction
      end
      segments, latest = segments + 1, latest or segment
      if segment.has_terms then latest_with_terms = latest_with_terms or segment end
    end
    position = last + 1
  end

  local found = following and following.has_terms and following
  return found or (segments >= MANY_SEGMENTS and latest_with_terms) or (segments >= MAX_SEGMENTS and latest), place or position
end

-- Returns the new text, and whether it has a new segment. `before` is the count that such a one begins with.
local function add_to_segments(text, row, before)
  local segment, place = find_segment(text, row)
  if not segment then
    local fields = {decimal(row.at), row.unit, row.terms_id, decimal(row.used), decimal(row.over), decimal(before)}
    return string.sub(text, 1, place - 1) .. table.concat(fields, ',') .. ' ' .. string.sub(text, place), true
  end

  local head, used, over, count = string.match(text, '^(%d+,[^,]*,[^,]+),([^,]+),([^,]+),([^ ]+) ', segment.first)
  -- The count of a later segment may have had this row in it.
  if segment.is_later then count = decimal(math.max(0, count - row.used)) end
  local fields = {head, decimal(used + row.used), decimal(over + row.over), count}
  return string.sub(text, 1, segment.first - 1) .. table.concat(fields, ',') .. string.sub(text, segment.last), false
end

-- Returns the fields of a month's hash that change with a row. `last_day` is what the customer's `day:` has.
local function fields_with(row, key, last_day, before)
  local day, days = 'day:' .. row.customer, 'days:' .. row.customer
  local latest = tonumber(string.match(last_day, '^%d+')) or row.at
  local fields, is_new = {}, false

  if latest >= row.day_ends then
    fields[days], is_new = add_to_segments(redis.call('HGET', key, days) or '', row, before)
  elseif latest < row.day_starts then
    fields[days] = last_day .. (redis.call('HGET', key, days) or '')
    fields[day], is_new = add_to_segments('', row, before)
  else
    fields[day], is_new = add_to_segments(last_day, row, before)
  end
  if is_new then fields['terms:' .. row.terms_id] = row.terms end
  return fields
end

