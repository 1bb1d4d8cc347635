"""Rate limits of other APIs, from the config and from their responses. No I/O.

Start with ``limiter`` (the rate of one API key), and then ``cooldowns`` (which requests wait after a 429).
"""
