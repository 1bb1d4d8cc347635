"""Caps long requests where a server's places can be counted: its threads, its sync workers, or a fixed limit.

``cap`` finds the cap, and ``rejections`` decides about the requests beyond it that cannot wait. They are applied by
``long_requests/occupancy.py``, and for sync workers by ``inbound/concurrency/worker_cap.py``.
"""
