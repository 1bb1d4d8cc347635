"""Changes while the app runs: config updates, customers' limits and plans, pauses, and the switch.

Start with ``controls``, which owns the other parts. *Control messages* (``sharing/control_messages.py``) carry the
switch, plans and deletions to other processes, through a local file and Redis. Pauses and limits travel through Redis,
or without it through a file of their own (``sharing/control_changes.py``).
"""
