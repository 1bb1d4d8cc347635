"""Old import path of an error that is now in ``ezthrottle_provider.errors``; kept for compatibility."""

from ezthrottle_provider.errors import NoSecretError

__all__ = ["NoSecretError"]
