"""The `resolve` function of ezthrottle.toml. A real app would look up the key in its database."""

from typing import Final

from ezthrottle_provider import Customer

__all__ = ["customer_of"]

ACCOUNTS: Final = {
    "demo-key-of-ada": Customer("ada", tier="pro"),
    "demo-key-of-bob": Customer("bob", tier="pro"),
    "demo-key-of-cleo": Customer("cleo", tier="free"),
}


async def customer_of(key: str) -> Customer | None:
    """The customer of a key, or None for an unknown key. Results are cached for a minute."""
    return ACCOUNTS.get(key)
