"""The HTML about customers: their table on the first screen, and the page of one."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from ezthrottle_provider.monitor.moments import display_name, seconds

from .html import HOLE, Actions, Content, Element, Template, cell, element, fact_list, fragment, quoted, table

if TYPE_CHECKING:
    from ezthrottle_provider.monitor.moments import CustomerState

    from .sources import CustomerDetails, View

__all__ = ["customer_link", "customer_table", "main_customer"]


def customer_table(view: View, base: str, paused: Sequence[str]) -> Element:
    """Return the busiest customers."""
    pools = len({row.pool for row in view.customers if row.pool}) > 1
    rows = [
        _CUSTOMER.fill(
            customer_link(row.customer, base),
            element("small", f" in {row.pool}") if pools and row.pool else None,
            _bar(row),
            _rate(row.per_s),
            "–" if row.inside_s is None else seconds(row.inside_s),
            _errors(row.errors),
            row.in_flight,
            row.waiting,
            seconds(row.oldest_s) if row.waiting else "–",
            row.refused,
            "it is paused" if row.customer in paused else _why(row, view.slots or view.running),
        )
        for row in view.customers[:50]
    ]
    if not rows:
        return element(
            "section", element("h2", "Customers"), element("p", "Nobody calls at the moment.", class_="hint")
        )
    use = "use of the slots, and fair share" if view.slots else "part of what runs, and fair share"
    names = (
        "customer",
        use,
        "a second|",
        "inside|",
        "errors|",
        "running|",
        "waiting|",
        "oldest|",
        "refused|",
        "why it waits",
    )
    more = max(0, len(view.customers) - 50) + view.omitted
    return table("Customers", names, rows, hint=f"and {more} more with less to do" if more > 0 else "")


_CUSTOMER: Final = Template(
    element(
        "tr",
        element("th", HOLE, HOLE, scope="row"),
        cell("use", HOLE, class_="use"),
        cell("a second", HOLE),
        cell("inside", HOLE),
        cell("errors", HOLE),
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


def _bar(row: CustomerState) -> Element:
    """Return a bar: the part that a customer uses, with a mark at its share."""
    return _draw_bar(round(100 * row.use), round(100 * min(1.0, row.share)))


def _why(state: CustomerState, slots: int) -> str:
    """Return why a customer waits. Only one that asks for twice its share of the slots is told that."""
    if not state.waiting:
        return ""
    if state.cause == "turn":
        is_over = state.waiting > 1 and state.in_flight + state.waiting > 2 * state.share * slots
        return "it sends more than its share" if is_over else "until another request ends"
    return {
        "max_concurrent": f"its own limit: {state.max_concurrent or 'requests'} at once",
        "rps": f"its own limit: {'requests' if state.rps is None else f'{state.rps:g}'} a second",
        "slow reader": "its clients are slow",
    }.get(state.cause, "")


def _rate(per_s: float) -> str:
    return f"{per_s:.0f}" if per_s >= 10 or not per_s else f"{per_s:.1f}"


def _errors(part: float) -> str:
    return f"{max(1.0, 100 * part):.0f} %" if part else "–"


@lru_cache(maxsize=1_000)
def customer_link(customer: str, base: str) -> Element:
    """Return the name of a customer, as a link to its page."""
    # The id names the same link after an update, so that it keeps the keyboard's focus.
    return element("a", display_name(customer), href=f"{base}/customer?name={quoted(customer)}", id=f"c-{customer}")


# -- one customer ----------------------------------------------------------------------------------------------------


def main_customer(details: CustomerDetails, actions: Actions, *, paused: bool = False) -> Element:
    """Return the page of one customer."""
    name = display_name(details.customer)
    state = details.pools[0] if details.pools else None
    facts: list[tuple[str, Content]] = []
    if state is not None:
        facts += [
            ("tier", state.tier or "–"),
            ("key", "verified" if state.verified and state.tier != "unverified" else "not verified"),
            ("weight", f"{state.weight:g}"),
            ("limits", _limits(state)),
            ("fair share", f"{100 * state.share:.0f} %"),
            ("now", f"{state.in_flight} running, {state.waiting} waiting"),
            ("why it waits", _why(state, details.slots) or "it does not wait"),
        ]
    if details.told_rps is not None:
        told = f"{details.told_rps:.3g} requests a second, {details.told_max_concurrent} at once"
        facts.append(("it was told", told))
    return fragment(
        element("h1", name),
        fact_list(facts),
        _pause(details.customer, actions, paused=True) if paused else None,
        _past(details),
        _settings(details, state, actions),
        None if paused else _pause(details.customer, actions, paused=False),
        table(
            "Routes",
            ("route", "time of a request|" if details.timed else "cost of a request|"),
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
            ("when", "route", "limit", "told to come back after|"),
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


def _past(details: CustomerDetails) -> Content:
    rows = [
        element(
            "tr",
            element("th", name, scope="row"),
            cell("a second", _rate(state.per_s)),
            cell("inside", "–" if state.inside_s is None else seconds(state.inside_s)),
            cell("errors", _errors(state.errors)),
            cell("most waiting", state.waiting),
            cell("longest wait", seconds(state.oldest_s) if state.waiting else "–"),
        )
        for name, state in details.past
    ]
    names = ("minutes ago", "a second|", "inside|", "errors|", "most waiting|", "longest wait|")
    hint = "In this process, while it was among the 50 busiest customers."
    return table("The last hour", names, rows, hint=hint) if rows else None


def _limits(state: CustomerState) -> str:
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


def _settings(details: CustomerDetails, state: CustomerState | None, actions: Actions) -> Content:
    if not actions.allowed or state is None or details.customer.startswith("tier:"):
        return None
    hidden = {"customer": details.customer, "ask": "1"}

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
