"""Where a client's engine runs: in this process, in the process that owns the SQLite file, or in a server.

Start with ``embedded`` (an engine in this process), and then ``remote`` (an engine behind a URL).
"""
