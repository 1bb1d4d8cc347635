"""Old import path of errors that are now in ``ezthrottle_provider.errors``; kept for compatibility."""

from ezthrottle_provider.errors import AdmissionError, IdempotencyError, StoreError, StoreInUseError

__all__ = ["AdmissionError", "IdempotencyError", "StoreError", "StoreInUseError"]
