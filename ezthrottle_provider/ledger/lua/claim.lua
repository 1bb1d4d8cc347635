--[[ claim: applies a step that has nothing but a claim. limits.lua is prepended.

KEYS    see limits.lua
ARGV    the claim, and the prefix of the channels that wake workers
Returns a status, as step.lua does
--]]
local time = redis.call('TIME')
local is_granted, apply = decide_claim(ARGV[1], ARGV[2], 1, time[1] + time[2] / 1e6, false)
return {ok = (is_granted and '[1,0,' or '[0,0,') .. apply() .. ']'}
