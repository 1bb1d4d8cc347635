"""The shop's JWTs. In your app, an identity provider may issue them.

Print one:  python tokens.py acme pro      (it reads JWT_SECRET)
"""

import argparse
import os
import time
from typing import Any

import jwt

ALGORITHM = "HS256"
AUDIENCE = "shop"


def issue(customer: str, plan: str, *, secret: str, valid_s: int = 3600) -> str:
    claims = {"sub": customer, "plan": plan, "aud": AUDIENCE, "exp": int(time.time()) + valid_s}
    return jwt.encode(claims, jwt.Key.load(secret, ALGORITHM), ALGORITHM)


def verify(token: str, *, secret: str) -> dict[str, Any]:
    """Return the claims of a token. Raises ``jwt.InvalidTokenError``."""
    key = jwt.Key.load(secret, ALGORITHM)
    return jwt.decode(token, key, [ALGORITHM], audience=AUDIENCE, options={"require": ["sub", "plan", "exp"]})


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Print a token that is valid for an hour.")
    parser.add_argument("customer")
    parser.add_argument("plan", choices=["free", "pro"])
    arguments = parser.parse_args()
    print(issue(arguments.customer, arguments.plan, secret=os.environ["JWT_SECRET"]))
