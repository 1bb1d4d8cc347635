"""What makes a job wait, apart from the rate of its key.

``cooldowns`` follow a 429, ``budgets`` count for one key, and ``totals`` for all keys of a destination. ``redirects``
charges an attempt's further requests. ``saved_limits`` preserves the limits across restarts. ``pause_log`` and
``wait_notes`` say why a job waits, and ``resuming`` and ``redis_resuming`` end a cooldown early.
"""
