"""The users of the three apps beside this file. A real app has hashes of their passwords in its database."""

from hmac import compare_digest
from typing import Final

__all__ = ["has_password"]

_PASSWORDS: Final = {"ada@example.com": b"demo-password-of-ada", "bob@example.com": b"demo-password-of-bob"}


def has_password(email: str, password: str) -> bool:
    return email in _PASSWORDS and compare_digest(_PASSWORDS[email], password.encode())
