"""What makes a job wait, apart from the rate of its key. Start with ``cooldowns``, the waits after a 429."""
