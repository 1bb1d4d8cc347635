"""The HTML of the page. It works without JavaScript, which only fetches it again."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from ezthrottle_provider.monitor.analysis import SWITCHED_OFF
from ezthrottle_provider.monitor.moments import display_name, seconds, time_of_day

from .chart import chart
from .customer_views import customer_link, customer_table
from .html import Actions, Element, cell, element, fragment, table
from .job_views import destination_table, job_tables

if TYPE_CHECKING:
    from ezthrottle_provider.monitor.moments import Entry, Finding
    from ezthrottle_provider.outbound.jobs.results import DestinationStatus, JobStatus
    from ezthrottle_provider.sharing.overview import ProcessRow

    from .sources import FoundLimit, View

__all__ = ["document", "main_login", "main_message", "main_overview", "main_question"]

_MOST_LISTED: Final = 20
_SIGNS: Final = {"calm": "No incident", "unknown": "Not known", "notice": "Note", "alarm": "Look at this"}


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
    jobs: Mapping[str, Sequence[JobStatus]] | None = None,
    done: str = "",
    answers: bool = True,
    held: frozenset[str] | None = None,
    paused: Sequence[str] = (),
    is_off: bool | None = None,
) -> Element:
    """Return the first screen: the sentence, four numbers, the chart, the customers, the outbound jobs.

    ``answers``: the outbound engine does. ``held`` are its paused destinations; None: it can pause none.
    ``paused`` are accounts of customers. ``is_off`` is None where the queue cannot be switched. ``jobs`` are the newest
    of each status; ``done`` is what a visitor has just changed.
    """
    marks = [(view.time_of_day - one.at, one.text) for one in view.record if one.kind == "change"]
    return fragment(
        element("p", f"Done: {done}", class_="done", role="status") if done else None,
        _findings([SWITCHED_OFF] if is_off else view.findings, base),
        actions.form("on", {}, label="Switch the queue on") if is_off else None,
        element("p", "Limits are not enforced: this shows what would happen.", class_="hint")
        if not view.enforce
        else None,
        _changed(paused, view.changed, actions, base),
        _numbers(view),
        [element("p", _limit(limit, alone=len(view.limits) == 1), class_="hint") for limit in view.limits],
        chart(view.chart, view.slots, view.now, marks),
        customer_table(view, base, paused),
        _processes(view.processes) if view.processes else None,
        None
        if answers
        else element("p", "The outbound engine does not answer. Its jobs are shown as last known.", class_="hint"),
        destination_table(destinations, view.findings, held, actions) if destinations else None,
        job_tables(jobs, actions, base) if jobs else None,
        _record(view.record),
        actions.form(
            "off", {"ask": "1"}, label="Switch the queue off", title="Nobody waits or is refused, in any process"
        )
        if is_off is False
        else None,
    )


def _findings(findings: Sequence[Finding], base: str) -> Element:
    first, *others = findings
    look = "unknown" if first.kind == "unknown" else first.level
    return element(
        "section",
        element("h1", _sentence(first, base)),
        element("p", first.advice) if first.advice else None,
        element("ul", [element("li", _sentence(other, base), class_=other.level) for other in others])
        if others
        else None,
        class_=f"finding {look}",
        aria_label=_SIGNS[look],
    )


def _sentence(finding: Finding, base: str) -> Element:
    """Return the sentence, with a link at the name of its customer."""
    text, name = finding.text, display_name(finding.customer)
    since = element("small", f" since {time_of_day(finding.since)}") if finding.since else None
    if finding.kind == "outbound":
        return fragment(text, since)
    if not name or not text.startswith(name):
        return fragment(text[:1].upper() + text[1:], since)
    return fragment(customer_link(finding.customer, base), text[len(name) :], since)


def _changed(paused: Sequence[str], limits: Mapping[str, str], actions: Actions, base: str) -> Element | None:
    """Return what operators have changed, each with the way back."""
    rows = [(one, "is paused", "resume", "Resume") for one in paused]
    rows += [(name if ":" in name else f"id:{name}", f"has {words}", "undo", "Undo") for name, words in limits.items()]
    items = [
        element(
            "li",
            element("span", customer_link(one, base), " ", what),
            actions.form(action, {"customer": one}, label=label),
        )
        for one, what, action, label in rows[:_MOST_LISTED]
    ]
    more = element("p", f"and {len(rows) - _MOST_LISTED} more", class_="hint") if len(rows) > _MOST_LISTED else None
    return (
        element("section", element("h2", "Changed by an operator"), element("ul", items), more, class_="paused")
        if rows
        else None
    )


def _record(entries: Sequence[Entry]) -> Element | None:
    rows = [
        element("tr", element("th", time_of_day(one.at), scope="row", class_="when"), cell("", one.text, class_="why"))
        for one in reversed(entries[-_MOST_LISTED:])
    ]
    return table("The last hour", ("when", "what"), rows) if rows else None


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
    return table("Processes", ("process", "state", "reported|", "running|", "waiting|"), rows)


# -- other pages -----------------------------------------------------------------------------------------------------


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


def main_question(question: str, action: str, form: Mapping[str, str], actions: Actions, base: str) -> Element:
    """Return a page that asks before it sends a form again."""
    return element(
        "section",
        element("h1", question),
        actions.form(action, form, label="Yes, do it"),
        element("p", element("a", "No, go back", href=f"{base}/")),
    )


def main_message(title: str, text: str, base: str) -> Element:
    """Return a page with a message, and a link back."""
    return element(
        "section", element("h1", title), element("p", text), element("p", element("a", "Back", href=f"{base}/"))
    )
