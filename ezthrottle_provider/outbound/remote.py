"""Old import path of errors that are now in ``ezthrottle_provider.errors``; kept for compatibility."""

from ezthrottle_provider.errors import AccessDeniedError, ServerUnreachableError

__all__ = ["AccessDeniedError", "ServerUnreachableError"]
