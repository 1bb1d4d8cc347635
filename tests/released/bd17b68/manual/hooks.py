"""A hook receives the events that the app reports through its provider."""

from ezthrottle_provider import Provider
from ezthrottle_provider.config import examine
from ezthrottle_provider.instrumentation import Hinted

provider = Provider()
provider.hooks.add(lambda event: print(type(event).__name__, getattr(event, "id", None) or event.where))

provider.report(Hinted(at=0.0, id="shop-1", text="the cache is cold"))
provider.report_failure("billing", ValueError())
provider.warn(examine(max_wait=0).warnings[0])
for _ in range(2):
    provider.warn_once("shop-2", "the price list is old")
