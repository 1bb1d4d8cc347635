"""The real scripts on a real server, at a time that the test sets.

A server's clock cannot be set. So in copies of the scripts, the commands that read the time, set a TTL, or
publish are replaced by functions that use the test's clock (``SEAMS``).
"""

from ezthrottle_provider.redis_client.key_names import KeyNames
from ezthrottle_provider.redis_client.scripts import Script
from ezthrottle_provider.sharing.exchange.line_messages import LineRequest

NAMES = KeyNames("ns")
WAKE = NAMES.key("wake:")
START_US = 1_763_984_761_234_567

PRELUDE = """
local test_clock = redis.call('HMGET', 'test:clock', 's', 'us')
local test_now = test_clock[1] * 1000 + math.floor(test_clock[2] / 1000)
for _, key in ipairs(KEYS) do
  if test_now > tonumber(redis.call('HGET', 'test:ends', key) or test_now) then redis.call('DEL', key) end
end
local function test_end(key, ms)
  if redis.call('PEXPIRE', key, 3600000) == 1 then
    redis.call('HSET', 'test:ends', key, string.format('%.0f', test_now + ms))
  end
end
local function test_set(key, value, _px, ms)
  redis.call('SET', key, value)
  test_end(key, ms)
end
local function test_wake(channel, message) redis.call('RPUSH', 'test:wakes', channel .. ' ' .. message) end
"""
# What is replaced, and how often each script must have it: a script that reads another clock is not under test.
SEAMS = {
    "redis.call('TIME')": ("test_clock", {"charge": 1, "line": 1, "claim": 1, "bursts": 1, "census": 1}),
    "redis.call('PEXPIRE', ": ("test_end(", {"charge": 1, "line": 2, "claim": 1, "bursts": 1, "census": 1}),
    "redis.call('SET', ": ("test_set(", {"claim": 1}),
    "redis.pcall('PUBLISH', ": ("test_wake(", {"line": 1, "claim": 1}),
}


def changed(script, old, new):
    """The script with one line altered; the line must be there, once."""
    assert 1 == script.source.count(old), old
    return Script(script.name, script.source.replace(old, new))


def parts(message):
    arguments = message.arguments(NAMES) if isinstance(message, LineRequest) else message.arguments()
    return message.keys(NAMES), arguments


class Replay:
    """The scripts on a server whose clock is the test's."""

    def __init__(self, client, *scripts):
        client.flushall()
        self.client = client
        self._shas = {}
        for script in scripts:
            source = script.source
            for seam, (ours, due) in SEAMS.items():
                assert due.get(script.name, 0) == source.count(seam), (script.name, seam)
                source = source.replace(seam, ours)
            assert "TTL'" not in source
            self._shas[script.name] = client.script_load(PRELUDE + source)

    def run(self, now_us, script, message):
        """Return the script's reply at that time, and its wake-ups as (process, message)."""
        [reply], woken = self.run_all(now_us, [(script, message)])
        return reply, woken

    def run_all(self, now_us, calls):
        """The same for several scripts with their messages, in one round trip."""
        return self.run_calls(now_us, [(script, *parts(message)) for script, message in calls])

    def run_calls(self, now_us, calls):
        """The same for scripts with their keys and arguments."""
        if not calls:
            return [], []
        with self.client.pipeline(transaction=False) as pipe:
            pipe.hset("test:clock", mapping={"s": now_us // 1_000_000, "us": now_us % 1_000_000})
            for script, keys, arguments in calls:
                pipe.evalsha(self._shas[script.name], len(keys), *keys, *arguments)
            pipe.lpop("test:wakes", 100_000)
            _, *replies, wakes = pipe.execute()
        wakes = [wake.decode() if isinstance(wake, bytes) else wake for wake in wakes or ()]
        return replies, [tuple(wake.removeprefix(WAKE).split(" ", 1)) for wake in wakes]
