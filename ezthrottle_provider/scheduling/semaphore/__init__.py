"""The fair semaphore for the app's own pools. It only decides: time is an argument, and the caller locks and wakes.

Start with ``state``, which lists the rules and applies them.
"""
