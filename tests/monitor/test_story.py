"""The findings of twelve processes are one story. Each control is ``merge_findings``, which only picks among them."""

import pytest

from ezthrottle_provider.instrumentation import AppPoolSnapshot, PlacesHeld
from ezthrottle_provider.monitor.diagnosis import MAYBE_SLOWER, merge_findings
from ezthrottle_provider.monitor.figures import Figures
from ezthrottle_provider.monitor.samples import CustomerState, Finding, LatestRequests, RouteTiming, RunningRequests
from ezthrottle_provider.monitor.story import Part, Story

pytestmark = pytest.mark.unit

ACME = "id:acme"
ROUTE = "GET /items"
CALM = Finding("calm", "calm", "all is well")
FLOOD = Finding(
    "flood", "notice", f"acme sends far more than its share, on {ROUTE}; others wait less than 1 s", "", ACME
)


def told(parts: list[Part], **totals) -> list[tuple[str, str]]:
    return [(one.level, one.text) for one in Story(parts=parts, **totals).findings()]


def picked(parts: list[Part]) -> list[tuple[str, str]]:
    return [(one.level, one.text) for one in merge_findings([one for part in parts for one in part.findings])]


def slow(times: int, *, now_s: float | None = None, kind: str = "slow") -> Part:
    """A process whose route has been slower than its 50 ms, and whose latest requests have taken ``now_s``."""
    finding = Finding(kind, "alarm", f"{ROUTE} takes {times} times as long as before")
    row = RouteTiming(ROUTE, "", 20, 0.05 * times, 0.0, 0.05, is_slower=True)
    return Part([finding], [row], Figures(latest=[LatestRequests(ROUTE, "", 5, now_s or 0.05 * times)]))


def quick(finding: Finding = CALM) -> Part:
    return Part(
        [finding], [RouteTiming(ROUTE, "", 20, 0.05, 0.0, 0.05)], Figures(latest=[LatestRequests(ROUTE, "", 5, 0.05)])
    )


def waiting(waits: dict[str, float], level: str = "alarm") -> Part:
    text = f"requests of {' and '.join(name[3:] for name in waits)} wait up to {max(waits.values()):g} s"
    running = [RunningRequests(ACME, "GET /export", 1, 2.0)]
    return Part([Finding("waits", level, text)], figures=Figures(waits=waits, running=running))


def test_a_route_has_one_line_with_the_figure_of_its_row() -> None:
    parts = [slow(10), slow(2, kind="slow-route"), *[slow(6)] * 10]
    assert [("alarm", f"{ROUTE} takes 6 times as long as before")] == told(parts)
    assert [6] == [round(row.ratio) for row in Story(parts=parts).routes()]
    assert 2 == len(picked(parts))


def test_a_route_has_recovered_once_the_latest_requests_of_all_processes_are_quick() -> None:
    parts = [*[slow(6, now_s=0.05)] * 4, *[quick()] * 8]
    assert [("calm", CALM.text)] == told(parts)
    assert [False] == [row.is_slower for row in Story(parts=parts).routes()]
    assert "alarm" == picked(parts)[0][0]


def test_a_few_quick_requests_are_no_recovery() -> None:
    idle = Part([CALM], figures=Figures())
    assert "alarm" == told([slow(6, now_s=0.05), idle])[0][0]


def test_one_slow_process_does_not_vanish_in_the_mean() -> None:
    expected = f"{ROUTE} takes 4 times as long as before (in 1 of 12 processes)"
    assert [("alarm", expected)] == told([slow(4), *[quick()] * 11])


def test_the_processes_that_have_just_served_a_flooder_are_no_incident_of_their_own() -> None:
    own = RouteTiming(ROUTE, ACME, 5, 0.45, 0.0, 0.05, is_slower=True)
    flooded = Part([FLOOD], [own], Figures(latest=[LatestRequests(ROUTE, ACME, 1, 0.45)]))
    story = Story(parts=[slow(4), flooded, *[quick()] * 10])
    assert ["flood"] == [one.kind for one in story.findings()]
    assert [""] == [row.customer for row in story.routes()]


@pytest.mark.parametrize(("rejected", "level"), [([ACME], "notice"), ([], "alarm")])
def test_the_last_waits_of_a_rejected_flood_are_no_alarm(rejected: list[str], level: str) -> None:
    assert [(level, "requests of acme wait up to 9 s")] == told([waiting({ACME: 9.0})] * 2, rejected=rejected)


@pytest.mark.parametrize("late", [MAYBE_SLOWER, Finding("slow", "alarm", f"a moment ago: {ROUTE} takes 3 times")])
def test_a_process_that_notices_a_recovery_late_does_not_set_the_headline(late: Finding) -> None:
    parts = [quick(late), *[quick()] * 11]
    assert [("calm", CALM.text)] == told(parts)
    assert [(late.level, late.text)] == picked(parts)


def test_a_customer_keeps_its_own_row_only_while_it_is_slower_than_its_route() -> None:
    def part(latest: list[LatestRequests]) -> Part:
        finding = Finding("slow-route", "notice", f"for acme, {ROUTE} takes 9 times as long as before", "", ACME)
        row = RouteTiming(ROUTE, ACME, 5, 0.45, 0.0, 0.05, is_slower=True)
        return Part([finding], [*quick().routes, row], Figures(latest=latest))

    others = [quick()] * 11
    still = [part([LatestRequests(ROUTE, ACME, 1, 0.45)]), *others]
    assert ["", ACME] == sorted(row.customer for row in Story(parts=still).routes())
    assert [("notice", f"for acme, {ROUTE} takes 9 times as long as before")] == told(still)
    assert [""] == [row.customer for row in Story(parts=[part([]), *others]).routes()]
    assert [("calm", CALM.text)] == told([part([]), *others])


def test_the_waits_of_a_flooder_are_part_of_its_flood() -> None:
    parts = [Part([FLOOD], figures=Figures()), *[waiting({ACME: 4.0})] * 11]
    assert [("notice", "acme sends far more than its share, on GET /export; others wait less than 1 s")] == told(parts)
    assert ["alarm", "alarm"] == [level for level, _ in picked(parts)]


def test_the_waits_of_others_are_an_alarm_with_the_longest_of_all() -> None:
    parts = [Part([FLOOD], figures=Figures()), waiting({ACME: 9.0, "id:anna": 1.0}), waiting({"id:ben": 2.0})]
    assert [
        ("alarm", "acme sends far more than its share, on GET /export"),
        ("alarm", "requests of anna and ben wait up to 2 s"),
    ] == told(parts)


@pytest.mark.parametrize(("waits", "oldest_s", "kind"), [(36, 4.0, "flood"), (36, 1.0, "waits"), (3, 4.0, "waits")])
def test_a_flood_that_no_process_sees_alone_is_named(waits: int, oldest_s: float, kind: str) -> None:
    acme = CustomerState("default", ACME, in_flight=10, waiting=waits, share=0.1, oldest_s=oldest_s, use=0.9)
    anna = CustomerState("default", "id:anna", in_flight=1, share=0.1, use=0.1)
    [finding] = Story(parts=[waiting({ACME: oldest_s})] * 12, customers=[acme, anna]).findings()
    assert (kind, "notice") == (finding.kind, finding.level)


def test_waits_that_the_line_of_a_flood_states_have_no_second_line() -> None:
    flood = Finding("flood", "alarm", "acme sends far more than its share; others wait up to 1 s", "", ACME)
    expected = "acme sends far more than its share, on GET /export; others wait up to 2 s"
    assert [("alarm", expected)] == told([Part([flood], figures=Figures()), waiting({"id:ben": 2.0})])


@pytest.mark.parametrize(("longest_s", "beginning"), [(0.3, "the database is slow"), (5.0, "acme holds 7 of 180")])
def test_connections_are_the_headline_of_a_flood_only_if_they_are_held_long(longest_s: float, beginning: str) -> None:
    holder = PlacesHeld(customer=ACME, route=ROUTE, held=7, longest_s=longest_s)
    pool = AppPoolSnapshot(name="SQLAlchemy pool", size=180, in_use=7, waiting=0, holders=(holder,), processes=12)
    finding = Finding("occupied", "alarm", "the database is slow, and acme uses most of it", "", ACME)
    part = Part([finding], figures=Figures(running=[RunningRequests(ACME, ROUTE, 1, longest_s)]))
    [(_, text)] = told([part] * 12, app_pools=[pool])
    assert text.startswith(beginning)


def test_long_requests_are_added_up() -> None:
    text = "acme occupies the service with long requests to GET /export ({} running, for up to {} s)"
    figures = Figures(running=[RunningRequests(ACME, "GET /export", 3, 5.0)])
    parts = [Part([Finding("occupied", "notice", text.format(3, 2.0), "", ACME)], figures=figures)]
    parts += [Part([CALM], figures=figures)] * 11
    assert [("notice", text.format(36, 5.0))] == told(parts)


def test_a_holder_has_the_figures_of_all_pools_even_if_others_hold_as_much() -> None:
    text = f"acme holds {{}} database connections, on {ROUTE}, for up to 8 s"
    holders = [PlacesHeld(customer=name, route=ROUTE, held=40, longest_s=8.0) for name in (ACME, "id:anna")]
    pool = AppPoolSnapshot(name="SQLAlchemy pool", size=180, in_use=80, waiting=0, holders=tuple(holders), processes=12)
    parts = [Part([Finding("occupied", "alarm", text.format("4 of 15"), "", ACME)]), Part([CALM])]
    assert [("alarm", text.format("40 of 180"))] == told(parts, app_pools=[pool])


def test_stalled_requests_are_added_up() -> None:
    figures = Figures(running=[RunningRequests(ACME, ROUTE, 5, 9.0, late=5, overdue=4)])
    text = f"no request completes: {{}} of the running requests are stalled on {ROUTE}"
    stalled = [Part([Finding("stuck", "alarm", text.format(4))], figures=figures)] * 11
    assert [("alarm", text.format(44))] == told(stalled)
    expected = f"44 of the running requests are stalled on {ROUTE}, far beyond its baseline"
    assert [("alarm", expected)] == told([*stalled, quick()])

    text = f"acme has {{}} requests stalled on {ROUTE}, for up to 9 s"
    own = [Part([Finding("stuck", "alarm", text.format(5), "", ACME)], figures=figures)] * 12
    assert [("alarm", text.format(60))] == told(own)


@pytest.mark.parametrize(("stalled", "expected"), [(ACME, ["occupied"]), ("id:anna", ["occupied", "stuck"])])
def test_the_stalled_requests_of_a_culprit_have_no_line_of_their_own(stalled: str, expected: list[str]) -> None:
    findings = [Finding("occupied", "notice", "acme holds much", "", ACME), Finding("stuck", "notice", "1 is stalled")]
    part = Part(findings, figures=Figures(running=[RunningRequests(stalled, ROUTE, 1, 9.0, late=1, overdue=1)]))
    assert expected == [one.kind for one in Story(parts=[part] * 12).findings()]


def test_rejections_for_a_quota_are_added_up() -> None:
    text = "acme has used up its quota: {} of its requests were rejected in the last minute"
    assert [("notice", text.format(84))] == told([Part([Finding("quota", "notice", text.format(7), "", ACME)])] * 12)


def test_a_figure_that_does_not_add_up_says_how_many_processes_report_it() -> None:
    errors = Part([Finding("errors", "alarm", "40 % of the responses are errors (5xx)")])
    assert [("alarm", f"{errors.findings[0].text} (in 2 of 3 processes)")] == told([errors, errors, quick()])


def test_what_has_ended_is_not_shown_beside_what_goes_on() -> None:
    parts = [Part([FLOOD]), Part([Finding("errors", "alarm", "a moment ago: 40 % of the responses are errors")])]
    assert [("notice", FLOOD.text)] == told(parts)
    assert 2 == len(picked(parts))


def test_brief_statuses_and_a_single_process_keep_their_findings() -> None:
    assert picked([slow(6, now_s=0.05)]) == told([slow(6, now_s=0.05)])
    brief = [part._replace(figures=None) for part in (slow(6), waiting({"id:anna": 2.0}))]
    assert picked(brief) == told(brief)
