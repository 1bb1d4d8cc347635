"""Load shedding, for a queue inside the server that cannot be reordered.

``shedder`` decides which requests are rejected. ``flood_evidence`` finds the customers who flood, and
``shared_addresses`` the addresses that must not be blamed as one.
"""
