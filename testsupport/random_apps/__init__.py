"""Seeded random apps, each run without the middleware and with it. Start with ``verdicts.py``."""
