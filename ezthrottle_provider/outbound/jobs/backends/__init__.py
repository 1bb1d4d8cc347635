"""Where a client's engine runs: in this process, in the process that owns the SQLite file, or in a server.

Start with ``interface`` (what each backend promises), and then ``embedded`` (an engine in this process).
"""
