"""``Throttle``: rate limits for calls that no transport of ours can see, such as those of an SDK."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial, wraps
from inspect import isasyncgenfunction, iscoroutinefunction, isgeneratorfunction, unwrap
from typing import Any, TypedDict, TypeVar, Unpack, cast

from ezthrottle_provider.outbound.http.urls import check_url
from ezthrottle_provider.outbound.rules.job import Job

from .adapters import DEFAULT_MAX_WAIT_S, AdapterCore
from .call_arguments import Body, Headers, UserId, body_bytes, checked_text, header_pairs, user_id_of
from .throttled_calls import ResponseReader, run, run_async
from .turn import Turn

__all__ = ["Throttle"]

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])


class CallOptions(TypedDict, total=False):
    """The arguments of ``Throttle.turn``."""

    key: str | None
    user: UserId
    cost: Mapping[str, float] | None
    method: str
    headers: Headers
    body: Body


class Throttle:
    """Gives any call its turn under the rate limit of an API. Thread-safe, and usable on asyncio and Trio.

    ::

        throttle = Throttle(rps=10, redis_url="redis://localhost:6379/0")
        response = throttle.call("api.example.com", call_the_api, key=api_key)

    ``redis_url`` shares the limits between processes. ``max_wait`` is how many seconds a call may wait in all.
    Other options are the keys of the config's ``[outbound]`` table. Raises ``ConfigError``.
    """

    def __init__(
        self, *, redis_url: str | None = None, config: Any = None, max_wait: float = DEFAULT_MAX_WAIT_S, **options: Any
    ) -> None:
        self._core = AdapterCore(redis_url=redis_url, config=config, max_wait=max_wait, **options)
        self._core.guard.require_names_only("a Throttle")

    def call(
        self, url: str, function: Callable[[], T], *, read: ResponseReader | None = None, **request: Unpack[CallOptions]
    ) -> T:
        """Run a function that sends one request, in its turn. Run it again if the API asks for that, and that is safe.

        The last result is returned, or the last exception raised. ``read`` returns the status, headers and body in a
        result or exception of an unusual shape. The other arguments, and the errors, are those of ``turn``.
        """
        return run(self.turn(url, **request), _checked_function(function), read)

    async def call_async(
        self,
        url: str,
        function: Callable[[], Awaitable[T]],
        *,
        read: ResponseReader | None = None,
        **request: Unpack[CallOptions],
    ) -> T:
        """Like ``call``, for a function that returns an awaitable."""
        return await run_async(self.turn(url, **request), _checked_function(function), read)

    def wrap(self, url: str, *, read: ResponseReader | None = None, **request: Unpack[CallOptions]) -> Callable[[F], F]:
        """Return a decorator that runs a function with ``call``, or an ``async def`` with ``call_async``."""
        checked_text("url", url)

        def decorate(function: F) -> F:
            if isgeneratorfunction(function) or isasyncgenfunction(function):
                raise TypeError(
                    "a generator sends its requests after it has returned: wrap the function that sends one"
                )

            @wraps(function)
            def call(*arguments: Any, **options: Any) -> Any:
                return self.call(url, partial(function, *arguments, **options), read=read, **request)

            @wraps(function)
            async def call_async(*arguments: Any, **options: Any) -> Any:
                return await self.call_async(url, partial(function, *arguments, **options), read=read, **request)

            # An SDK may have wrapped its ``async def`` in a plain function.
            is_async = iscoroutinefunction(function) or iscoroutinefunction(unwrap(function))
            return cast("F", call_async if is_async else call)

        return decorate

    def turn(
        self,
        url: str,
        *,
        key: str | None = None,
        user: UserId = None,
        cost: Mapping[str, float] | None = None,
        method: str = "POST",
        headers: Headers = (),
        body: Body = b"",
    ) -> Turn:
        """Return the block for one call to a URL or an HTTPS host.

        ``key`` is the API key whose limit applies. It counts like a bearer token, or like the destination's
        ``key_header``. The users of one key take turns. ``cost`` is what the call takes from the budgets, by unit.
        ``method``, ``headers`` and ``body`` describe the request, for limits that depend on them.
        Raises ``TypeError``, ``ValueError`` and ``HostRefusedError``.
        """
        if "://" not in checked_text("url", url):
            url = f"https://{url}"
        origin = check_url("url", url)
        self._core.guard.check_name(url)

        pairs = header_pairs(headers)
        if key:
            key_header = self._core.settings.for_origin(origin).key_rule.header
            pairs.insert(0, (key_header, str(key)) if key_header else ("Authorization", f"Bearer {key}"))
        method = checked_text("method", method).upper()
        job = Job(url=url, method=method, headers=tuple(pairs), body=body_bytes(body), user_id=user_id_of(user))
        return Turn(self._core, job, cost=cost)


def _checked_function(function: F) -> F:
    if not callable(function):
        raise TypeError("pass the function, not its result, so that it can be repeated: lambda: client.get(url)")
    return function
