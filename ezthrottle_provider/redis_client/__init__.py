"""The connection to Redis: runs Lua scripts, and subscribes to channels.

Start with ``client``, the interface for the rest of the package.
"""
