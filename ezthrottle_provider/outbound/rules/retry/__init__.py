"""Whether a request is sent again, when, and by which route. No I/O.

Start with ``classify`` (the meaning of a response), and then ``policy`` (whether to retry).
"""
