"""The comparison with each framework's usual rate limiter.

``setups`` starts a server with one of the ``apps``. ``cost`` measures CPU time and Redis commands.
``packages`` installs what only this comparison needs.
"""

__all__: list[str] = []
