"""The API keys of ``ezthrottle serve`` and ``ezthrottle gateway``.

Start with ``keyring``, which creates, revokes and looks up keys. They are stored in a file or in Redis.
"""
