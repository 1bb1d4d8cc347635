"""The accounts of the three apps beside this file. A real app has them in its database."""

from typing import Final

from ezthrottle_provider import Customer

__all__ = ["account_of"]

_ACCOUNTS: Final = {
    "Bearer demo-key-of-ada": Customer("ada", tier="pro"),
    "Bearer demo-key-of-bob": Customer("bob", tier="free"),
    "Bearer demo-key-of-cleo": Customer("cleo", tier="free", quota="15 words/hour"),  # a plan of her own
}


def account_of(authorization: str | None) -> Customer | None:
    """The account that an Authorization header belongs to, or None."""
    return _ACCOUNTS.get(authorization or "")
