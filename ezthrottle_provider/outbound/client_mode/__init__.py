"""Client mode: the pace of calls that another HTTP client makes. Nothing is stored.

``ezthrottle_provider.httpx`` and ``ezthrottle_provider.requests`` translate for their clients; ``calls`` is what they
have in common (may this call start, may it be repeated), and ``pacer`` hands out the starts, in this process or
through Redis. It keeps a ``key_pace`` for each API key.
``options`` says which keys of the config hold here, and ``guards`` where calls may go; ``httpcore_watch`` and
``urllib3_pools`` have the clients' connections checked.
"""

from __future__ import annotations

__all__: list[str] = []
