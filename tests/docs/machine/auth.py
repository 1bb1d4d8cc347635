"""``myapp.auth``, which the examples name: the accounts of an app."""

from ezthrottle_provider import Customer

__all__ = ["customer"]


def customer(key: str) -> Customer | None:
    return Customer("anna", tier="pro") if key == "key-of-anna" else None
