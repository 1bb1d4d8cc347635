"""Tests of ``ezthrottle gateway``."""
