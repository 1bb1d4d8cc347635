"""Old import path of names that are now in ``outbound.webhooks.signatures``; kept for compatibility."""

from ezthrottle_provider.errors import SignatureError

from .webhooks.signatures import (
    SIGNATURE_HEADER,
    sign,
    try_verify_with_secrets,
    verify_webhook_signature,
    verify_webhook_signature_strict,
)

__all__ = [
    "SIGNATURE_HEADER",
    "SignatureError",
    "sign",
    "try_verify_with_secrets",
    "verify_webhook_signature",
    "verify_webhook_signature_strict",
]
