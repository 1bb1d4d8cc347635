"""``/-/queue/``: the live page, for the operator by API key, or for this machine while the server needs none."""

from __future__ import annotations

from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from ezthrottle_provider.page.access import Access, PageRequest
from ezthrottle_provider.page.app import Page
from ezthrottle_provider.page.sources import ProviderSource

if TYPE_CHECKING:
    from ezthrottle_provider.inbound.provider import Provider

    from .keys import Keyring

__all__ = ["make_page"]


class _OperatorAccess(Access):
    """Asks for the operator's API key, as soon as the server needs keys.

    Until then it refuses forwarded requests and other web pages, as the API does. CORS would let some of them read it.
    """

    def __init__(self, keyring: Keyring) -> None:
        super().__init__(token=None, authorize=None)
        self._keyring = keyring

    @property
    def asks_for_token(self) -> bool:
        """Whether the server needs API keys by now."""
        return not self._keyring.open

    @property
    def is_quick(self) -> bool:
        """No: the keys are in a file."""
        return False

    def allows(self, request: PageRequest) -> bool:
        """Tell whether a request may see the page."""
        if not super().allows(request):
            return False
        if self.asks_for_token:
            return True
        scope, origin = request.original, request.headers.get("origin")
        is_own = origin is None or urlsplit(origin).netloc.lower() == request.headers.get("host", "").lower()
        return is_own and not self._keyring.is_forwarded(scope["headers"], scope)

    def is_token(self, given: str) -> bool:
        """Tell whether this is the operator's API key."""
        if self._keyring.open or not given:
            return False
        tenant = self._keyring.tenant_of([(b"x-api-key", given.encode("utf-8", "replace"))], {})
        return tenant is not None and not tenant.name


def make_page(provider: Provider, keyring: Keyring) -> Page:
    """Return the page of a server; ``Page.show`` gives it the jobs."""
    return Page(ProviderSource(provider), access=_OperatorAccess(keyring), actions=True, monitor=provider.monitor)
