"""Warnings about settings and calls that have no effect. ``tests/integrations/test_wiring.py`` has their table."""
