"""The HTML about outbound calls: the destinations, and the jobs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from ezthrottle_provider.outbound.http.urls import shown_url

from .html import Actions, Element, cell, element, fact_list, fragment, quoted, table

if TYPE_CHECKING:
    from ezthrottle_provider.monitor.moments import Finding
    from ezthrottle_provider.outbound.jobs.results import DestinationStatus, JobStatus

    from .outbound import JobView

__all__ = ["destination_table", "job_tables", "main_job", "main_jobs"]

_DESTINATION: Final = tuple(
    "destination,now,jobs|,under way|,pace|,budget left|,calls so far|,of them failed|,routes".split(",")
)
_TITLES: Final = {"queued": "Jobs that wait", "failed": "Jobs that failed"}


def destination_table(
    destinations: Mapping[str, DestinationStatus],
    findings: Sequence[Finding],
    held: frozenset[str] | None,
    actions: Actions,
) -> Element:
    acts = actions.allowed and held is not None
    failing = {finding.customer for finding in findings if finding.kind == "outbound"}
    busiest = sorted(destinations.items(), key=lambda row: (-row[1].waiting, -sum(row[1].calls.values()), row[0]))
    rows = []
    for name, one in busiest[:20]:
        made = sum(one.calls.values())
        failed = one.calls.get("none", 0) + one.calls.get("5xx", 0)
        pauses = held is not None and name in held
        state = "paused" if pauses else "fails" if name in failing else ""
        action = "resume" if pauses else "pause"
        rows.append(
            element(
                "tr",
                element("th", name, scope="row"),
                cell("now", state, class_=f"state {state}"),
                cell("jobs", one.waiting),
                cell("under way", one.in_flight),
                cell("pace", f"{one.rps:.3g} a second" if one.rps else "–"),
                cell(
                    "budget left", [f"{left:.4g} of {whole:.4g} {unit} " for unit, (left, whole) in one.budgets.items()]
                ),
                cell("calls so far", made),
                cell("of them failed", _percent(failed / made) if made else "–"),
                cell(
                    "routes",
                    ", ".join(f"{route} {'up' if up else 'down'}" for route, up in one.routes.items()),
                    class_="",
                ),
                cell("", actions.form(action, {"destination": name}, label=action.capitalize()), class_="act")
                if acts
                else None,
            )
        )
    return table("Outbound calls", (*_DESTINATION, "") if acts else _DESTINATION, rows)


def job_tables(jobs: Mapping[str, Sequence[JobStatus]], actions: Actions, base: str) -> Element:
    """Return the newest jobs that wait and that have failed, and the way to the others."""
    return fragment(
        [_jobs(_TITLES[status], own, actions, base) for status, own in jobs.items() if own],
        element("p", element("a", "Find a job", href=f"{base}/jobs")),
    )


def main_jobs(words: str, found: Sequence[JobStatus], searched: int, actions: Actions, base: str) -> Element:
    """Return the page on which jobs are found."""
    field = element("label", "ID, URL, user or status", element("input", name="q", value=words, type="search"))
    return fragment(
        element("h1", "Find a job"),
        element("form", field, element("button", "Find"), method="get", action=f"{base}/jobs", class_="action"),
        _jobs("Jobs", found, actions, base) if found else element("p", "No job was found."),
        element(
            "p", f"An ID finds any job; other words find one of the newest {searched} of each status.", class_="hint"
        ),
    )


def _jobs(title: str, jobs: Sequence[JobStatus], actions: Actions, base: str) -> Element:
    rows = [
        element(
            "tr",
            element("th", _job_link(job, base), scope="row"),
            cell("user", job.user_id or "–", class_=""),
            cell("why", _reason(job) if job.ended_at is not None else job.status.replace("_", " "), class_=""),
            cell("tries", job.tries),
            cell("", _action(job, actions), class_="act") if actions.allowed else None,
        )
        for job in jobs
    ]
    return table(title, ["job", "user", "state", "tries|", *([""] if actions.allowed else [])], rows)


def _action(job: JobStatus, actions: Actions) -> Element:
    if job.ended_at is None:
        return actions.form("drop", {"job": job.job_id, "ask": "1"}, label="Drop")
    asks = {"ask": "1"} if job.status == "completed" else {}
    return actions.form("retry", {"job": job.job_id, **asks}, label="Do again")


def main_job(view: JobView, actions: Actions) -> Element:
    """Return the page of one job."""
    job = view.job
    facts = [
        ("job", job.job_id),
        ("status", job.status.replace("_", " ")),
        ("user", job.user_id or "–"),
        ("tries", str(job.tries)),
        ("why", _reason(job)),
    ]
    return fragment(
        element("h1", f"{job.method} {shown_url(job.url)}"),
        fact_list(facts),
        _action(job, actions),
        element("section", element("h2", "Workflow"), element("pre", [element("span", line) for line in view.tree]))
        if view.tree
        else None,
    )


def _percent(part: float) -> str:
    return "below 1 %" if 0.0 < part < 0.01 else f"{100 * part:.0f} %"


def _job_link(job: JobStatus, base: str) -> Element:
    return element(
        "a", f"{job.method} {shown_url(job.url)}", href=f"{base}/job?id={quoted(job.job_id)}", id=f"j-{job.job_id}"
    )


def _reason(job: JobStatus) -> str:
    return job.reason.replace("_", " ") or (f"answer {job.response_status}" if job.response_status else "–")
