"""The accounts. A real app has them in its database."""

from typing import Final

from ezthrottle_provider import Customer

_BY_KEY: Final = {
    "demo-key-of-ada": Customer("ada", tier="pro", billing_day=15, timezone="Europe/London"),
    "demo-key-of-bob": Customer("bob", tier="free"),
    "demo-key-of-cleo": Customer("cleo", tier="scale", billing_day=5, timezone="Asia/Tokyo"),
}


def customer_of(key: str) -> Customer | None:
    """Return the customer with an API key, or None."""
    return _BY_KEY.get(key)
