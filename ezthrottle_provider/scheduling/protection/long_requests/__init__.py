"""What the two rules against long requests share: ``thread_cap/`` and ``hidden_places/``.

Start with ``occupancy``, which samples a pool's requests as ``spans``, and runs both rules on them. ``hogs`` finds
whose requests are long. The result of each rule is one of the ``bulkheads``, which ``containment`` holds for
``rules.py``.
"""
