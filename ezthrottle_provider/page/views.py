"""The HTML of the page. It works without JavaScript, which only fetches it again."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from .analysis import SWITCHED_OFF
from .html import HOLE, Content, Element, Template, element, fragment
from .job_views import destination_table, failed_jobs
from .moments import display_name
from .parts import Actions, cell, fact_list, quoted, seconds, table
from .pauses import give_way

if TYPE_CHECKING:
    from ezthrottle_provider.outbound.jobs.results import DestinationStatus, JobStatus
    from ezthrottle_provider.sharing.overview import ProcessRow

    from .history import ChartPoint
    from .moments import CustomerMoment, Finding
    from .sources import CustomerDetails, CustomerView, FoundLimit, View

__all__ = ["document", "main_customer", "main_login", "main_message", "main_overview"]

_SPANS_S: Final = {60: "a minute", 120: "2 minutes", 300: "5 minutes", 600: "10 minutes"}
_WIDTH: Final = 120
_HEIGHT: Final = 100.0
_FEW: Final = 8  # requests do not fill the chart
_POINTS_AT_ONCE: Final = 100
_SIGNS: Final = {"calm": "No incident", "notice": "Note", "alarm": "Look at this"}


def document(
    title: str, main: Element, *, base: str, place: str = "", live: bool = False, reloads: bool = False
) -> bytes:
    """Return a whole page. ``live``: our script updates it; ``reloads``: without JavaScript the browser does.

    A visitor can stop that, as it takes away the keyboard's focus.
    """
    head = element(
        "head",
        element("meta", charset="utf-8"),
        element("meta", name="viewport", content="width=device-width, initial-scale=1"),
        element("meta", name="color-scheme", content="light dark"),
        element("title", title),
        element("link", rel="stylesheet", href=f"{base}/page.css"),
        element("link", rel="icon", href=f"{base}/icon.svg", type="image/svg+xml"),
        element("noscript", element("meta", http_equiv="refresh", content="5")) if reloads else None,
        element("script", src=f"{base}/page.js", defer=True) if live else None,
    )
    header = element(
        "header",
        element("a", "Fair queue", href=f"{base}/", class_="home"),
        element("span", place, class_="place"),
        element("span", "live", id="live", role="status", hidden=True) if live else None,
        element("noscript", element("a", "Stop updating", href="?still=1")) if reloads else None,
    )
    body = element("body", header, element("main", main, id="main"))
    return ("<!doctype html>" + element("html", head, body, lang="en")).encode("utf-8", "replace")


# -- the first screen ------------------------------------------------------------------------------------------------


def main_overview(
    view: View,
    actions: Actions,
    *,
    base: str,
    destinations: Mapping[str, DestinationStatus] | None = None,
    failed: Sequence[JobStatus] = (),
    answers: bool = True,
    held: frozenset[str] | None = None,
    paused: Sequence[str] = (),
    is_off: bool | None = None,
) -> Element:
    """Return the first screen: the sentence, four numbers, the chart, the customers, the outbound jobs.

    ``answers``: the outbound engine does. ``held`` are its paused destinations; None: it can pause none.
    ``paused`` are accounts of customers. ``is_off`` is None where the queue cannot be switched.
    """
    return fragment(
        _findings([SWITCHED_OFF] if is_off else view.findings, base),
        actions.form("on", {}, label="Switch the queue on") if is_off else None,
        element("p", "Limits are not enforced: this shows what would happen.", class_="hint")
        if not view.enforce
        else None,
        _paused(paused, actions, base) if paused else None,
        _numbers(view),
        [element("p", _limit(limit, alone=len(view.limits) == 1), class_="hint") for limit in view.limits],
        _chart(view.chart, view.slots, view.now),
        _customers(view, base, paused),
        _processes(view.processes) if view.processes else None,
        None
        if answers
        else element("p", "The outbound engine does not answer. Its jobs are shown as last known.", class_="hint"),
        destination_table(destinations, view.findings, held, actions) if destinations else None,
        failed_jobs(failed, actions, base) if failed else None,
        actions.form("off", {}, label="Switch the queue off", title="Nobody waits or is refused, in any process")
        if is_off is False
        else None,
    )


def _findings(findings: Sequence[Finding], base: str) -> Element:
    first, *others = findings
    return element(
        "section",
        element("h1", _sentence(first, base)),
        element("p", first.advice) if first.advice else None,
        element("ul", [element("li", _sentence(other, base), class_=other.level) for other in others])
        if others
        else None,
        class_=f"finding {first.level}",
        aria_label=_SIGNS[first.level],
    )


def _sentence(finding: Finding, base: str) -> Element:
    """Return the sentence, with a link at the name of its customer."""
    text, name = finding.text, display_name(finding.customer)
    if finding.kind == "outbound":
        return fragment(text)
    if not name or not text.startswith(name):
        return fragment(text[:1].upper() + text[1:])
    return fragment(_customer_link(finding.customer, base), text[len(name) :])


def _paused(customers: Sequence[str], actions: Actions, base: str) -> Element:
    return element(
        "section",
        element("h2", "Paused customers"),
        element(
            "ul",
            [
                element("li", _customer_link(one, base), actions.form("resume", {"customer": one}, label="Resume"))
                for one in customers[:20]
            ],
        ),
        element("p", f"and {len(customers) - 20} more", class_="hint") if len(customers) > 20 else None,
        class_="paused",
    )


def _numbers(view: View) -> Element:
    numbers = (
        ("waiting", str(view.waiting), ""),
        ("running", str(view.running), f" of {view.slots}" if view.slots else ""),
        ("oldest waits", seconds(view.oldest_s) if view.waiting else "–", ""),
        ("refused in a minute", str(view.refused), ""),
    )
    return element(
        "dl",
        [
            element("div", element("dt", name), element("dd", number, element("small", rest) if rest else None))
            for name, number, rest in numbers
        ],
        class_="numbers",
    )


def _limit(limit: FoundLimit, *, alone: bool) -> str:
    place = "" if alone else f" in the pool {limit.pool}"
    return f"Only about {limit.slots} requests run at once{place}, as {limit.evidence}."


def _chart(points: Sequence[ChartPoint], slots: int | None, now: float) -> Element:
    """Return the requests of the last minutes: those that run, and on top of them those that wait."""
    running, waiting, refused = ([0.0] * (_WIDTH + 1) for _ in range(3))
    age_s = now - points[0].at if points else 0.0
    span_s = next((span_s for span_s in _SPANS_S if age_s <= span_s), max(_SPANS_S))
    step_s = max(1.0, span_s / _WIDTH)
    width = int(span_s / step_s)
    for number, point in enumerate(points):
        if number % _POINTS_AT_ONCE == 0:
            give_way()
        place = width - int((now - point.at) // step_s)
        if 0 <= place <= width:  # no ``max``: there are 600 points, and this is most of the work
            if point.running > running[place]:
                running[place] = point.running
            if point.waiting > waiting[place]:
                waiting[place] = point.waiting
            refused[place] += point.refused
    running, waiting, refused = running[: width + 1], waiting[: width + 1], refused[: width + 1]
    top = max(1.25 * (slots or _FEW), *(a + b for a, b in zip(running, waiting, strict=True)))
    both = [a + b for a, b in zip(running, waiting, strict=True)]
    most_refused = max(refused)
    line = f"{_HEIGHT - _HEIGHT * (slots or 0) / top:.1f}"
    text = (
        f"{_SPANS_S[span_s]}: at most {max(waiting):.0f} requests waited and {max(running):.0f} ran at once; "
        f"{sum(refused):.0f} were refused"
    )
    return element(
        "figure",
        element(
            "svg",
            element("path", d=_area(both, top), class_="waiting"),
            element("path", d=_area(running, top), class_="running"),
            element("line", x1=0, x2=width, y1=line, y2=line, class_="slots") if slots else None,
            element("path", d=_bars(refused, most_refused), class_="refused") if most_refused else None,
            viewBox=f"0 0 {width} {_HEIGHT + 10:.0f}",
            preserveAspectRatio="none",
            role="img",
            aria_label=text,
        ),
        element(
            "figcaption",
            element("span", f"{_SPANS_S[span_s]} ago"),
            element(
                "span",
                element("span", "running", class_="key running"),
                element("span", "waiting", class_="key waiting"),
                element("span", f"{slots} slots", class_="key slots") if slots else None,
                element("span", "refused", class_="key refused") if most_refused else None,
                class_="keys",
            ),
            element("span", "now"),
        ),
        class_="chart",
    )


def _area(values: Sequence[float], top: float) -> str:
    heights = (f"L{place} {_HEIGHT - _HEIGHT * value / top:.1f}" for place, value in enumerate(values))
    return f"M0 {_HEIGHT:.0f}{''.join(heights)}L{len(values) - 1} {_HEIGHT:.0f}Z"


def _bars(counts: Sequence[float], most: float) -> str:
    return "".join(
        f"M{place} {_HEIGHT + 2:.0f}h.8v{3 + 5 * count / most:.1f}h-.8z" for place, count in enumerate(counts) if count
    )


def _customers(view: View, base: str, paused: Sequence[str]) -> Element:
    pools = len({row.pool for row in view.customers if row.pool}) > 1
    rows = [
        _CUSTOMER.fill(
            _customer_link(row.customer, base),
            element("small", f" in {row.pool}") if pools and row.pool else None,
            _bar(row),
            row.state.running,
            row.state.waiting,
            seconds(row.state.oldest_s) if row.state.waiting else "–",
            row.refused,
            "it is paused" if row.customer in paused else _why(row),
        )
        for row in view.customers[:50]
    ]
    if not rows:
        return element(
            "section", element("h2", "Customers"), element("p", "Nobody calls at the moment.", class_="hint")
        )
    use = "use of the slots, and fair share" if view.slots else "part of what runs, and fair share"
    names = ("customer", use, "running", "waiting", "oldest", "refused", "why it waits")
    more = max(0, len(view.customers) - 50) + view.omitted
    return table("Customers", names, rows, hint=f"and {more} more with less to do" if more > 0 else "")


_CUSTOMER: Final = Template(
    element(
        "tr",
        element("th", HOLE, HOLE, scope="row"),
        cell("use", HOLE, class_="use"),
        cell("running", HOLE),
        cell("waiting", HOLE),
        cell("oldest", HOLE),
        cell("refused", HOLE),
        cell("why it waits", HOLE, class_="why"),
    )
)
_BAR: Final = Template(
    fragment(
        element(
            "svg",
            element("rect", width=100, height=8, class_="track"),
            element("rect", width=HOLE, height=8, class_=HOLE),
            element("rect", x=HOLE, width=1, height=8, class_="share"),
            viewBox="0 0 100 8",
            preserveAspectRatio="none",
            role="img",
            aria_label=f"uses {HOLE}; its fair share is {HOLE}",
        ),
        element("span", HOLE),
    )
)


@lru_cache(maxsize=1_000)
def _draw_bar(use: int, share: int) -> Element:
    """Return a bar of so many percent, with a mark at the share."""
    text = f"{use} %"
    return _BAR.fill(text, f"{share} %", use, "over" if use > 1.1 * share else "within", min(99, share), text)


def _bar(row: CustomerView) -> Element:
    """Return a bar: the part that a customer uses, with a mark at its share."""
    return _draw_bar(round(100 * row.use), round(100 * min(1.0, row.state.share)))


def _why(row: CustomerView) -> str:
    state = row.state
    return _WHY[state.cause](state, row) if state.waiting and state.cause else ""


def _turn(state: CustomerMoment, row: CustomerView) -> str:
    if row.use + state.waiting > 2 * state.share and state.waiting > state.running:
        return "it sends more than its share"
    return "until another request ends"


_WHY: Final[Mapping[str, Callable[[CustomerMoment, CustomerView], str]]] = {
    "turn": _turn,
    "max_concurrent": lambda state, row: f"its own limit: {state.max_concurrent or 'requests'} at once",
    "rps": lambda state, row: f"its own limit: {'requests' if state.rps is None else f'{state.rps:g}'} a second",
    "slow reader": lambda state, row: "its clients are slow",
}


@lru_cache(maxsize=1_000)
def _customer_link(customer: str, base: str) -> Element:
    # The id names the same link after an update, so that it keeps the keyboard's focus.
    return element("a", display_name(customer), href=f"{base}/customer?name={quoted(customer)}", id=f"c-{customer}")


def _processes(processes: Sequence[ProcessRow]) -> Element:
    rows = [
        element(
            "tr",
            element("th", one.process, scope="row"),
            cell("state", one.state, class_=f"state {one.state}"),
            cell("reported", f"{seconds(one.age_s)} ago"),
            cell("running", one.in_flight if one.automatic else f"{one.in_flight} of {one.slots}"),
            cell("waiting", one.waiting),
        )
        for one in processes[:50]
    ]
    return table("Processes", ("process", "state", "reported", "running", "waiting"), rows)


# -- other pages -----------------------------------------------------------------------------------------------------


def main_customer(details: CustomerDetails, actions: Actions, *, paused: bool = False) -> Element:
    """Return the page of one customer."""
    name = display_name(details.customer)
    state = details.pools[0].state if details.pools else None
    facts: list[tuple[str, Content]] = []
    if state is not None:
        facts += [
            ("tier", state.tier or "–"),
            ("key", "verified" if state.verified and state.tier != "unverified" else "not verified"),
            ("weight", f"{state.weight:g}"),
            ("limits", _limits(state)),
            ("fair share", f"{100 * state.share:.0f} %"),
            ("now", f"{state.running} running, {state.waiting} waiting"),
            ("why it waits", _why(details.pools[0]) or "it does not wait"),
        ]
    if details.told_rps is not None:
        told = f"{details.told_rps:.3g} requests a second, {details.told_max_concurrent} at once"
        facts.append(("it was told", told))
    return fragment(
        element("h1", name),
        fact_list(facts),
        _pause(details.customer, actions, paused=True) if paused else None,
        _settings(details, state, actions),
        None if paused else _pause(details.customer, actions, paused=False),
        table(
            "Routes",
            ("route", "time of a request" if details.timed else "cost of a request"),
            [
                element(
                    "tr",
                    element("th", route or "other", scope="row"),
                    cell("average", seconds(cost) if details.timed else f"{cost:.3g}"),
                )
                for route, cost in details.routes.items()
            ],
        )
        if details.routes
        else None,
        table(
            "Last refusals",
            ("when", "route", "limit", "told to come back after"),
            [
                element(
                    "tr",
                    element("th", f"{seconds(max(0.0, details.now - event.at))} ago", scope="row"),
                    cell("route", event.route, class_=""),
                    cell("limit", event.reason, class_=""),
                    cell("come back after", seconds(event.retry_after_s)),
                )
                for event in details.refusals
            ],
        )
        if details.refusals
        else element("p", "None of its last requests was refused.", class_="hint"),
    )


def _limits(state: CustomerMoment) -> str:
    limits = []
    if state.rps is not None:
        limits.append(f"{state.rps:g} requests a second")
    if state.max_concurrent is not None:
        limits.append(f"{state.max_concurrent} at once")
    return ", ".join(limits) or "none of its own"


def _pause(customer: str, actions: Actions, *, paused: bool) -> Content:
    text = (
        "It is paused: its requests are refused, with 429 and the limit “paused”."
        if paused
        else "A paused customer's requests are refused until somebody resumes it; those that run may finish."
    )
    if not actions.allowed:
        return element("p", text, class_="hint") if paused else None
    action = "resume" if paused else "pause"
    return element(
        "section",
        actions.form(action, {"customer": customer}, label=action.capitalize()),
        element("p", text, class_="hint"),
    )


def _settings(details: CustomerDetails, state: CustomerMoment | None, actions: Actions) -> Content:
    if not actions.allowed or state is None or details.customer.startswith("tier:"):
        return None
    hidden = {"customer": details.customer}

    def field(label: str, name: str, value: float | None) -> Element:
        shown = "" if value is None else f"{value:g}"
        return element("label", label, element("input", name=name, value=shown, inputmode="decimal", size=6))

    return element(
        "section",
        element("h2", "Change"),
        actions.form(
            "limits",
            hidden,
            field("weight", "weight", state.weight),
            field("requests a second", "rps", state.rps),
            field("requests at once", "max_concurrent", state.max_concurrent),
            label="Apply",
        ),
        element(
            "p",
            "An empty field removes the limit. This holds in all processes that share, until they read their config "
            "again.",
            class_="hint",
        ),
    )


def main_login(base: str, *, failed: bool) -> Element:
    """Return the form that asks for the token."""
    return element(
        "section",
        element("h1", "This page needs its token"),
        element("p", "That is not the token.", class_="error", role="alert") if failed else None,
        element(
            "form",
            element("label", "token", element("input", type="password", name="key", autofocus=True, required=True)),
            element("button", "Open"),
            method="post",
            action=f"{base}/login",
            class_="action",
        ),
    )


def main_message(title: str, text: str, base: str) -> Element:
    """Return a page with a message, and a link back."""
    return element(
        "section", element("h1", title), element("p", text), element("p", element("a", "Back", href=f"{base}/"))
    )
