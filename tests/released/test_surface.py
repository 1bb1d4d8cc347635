"""A program written against the latest release keeps working: everything that it documents is still there.

``surface`` describes how to record another release.
"""

import copy
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import pytest

from tests.released.compare import breaking_changes
from tests.released.names import identifiers_in
from tests.released.surface import FAILED, Surface, load_surface, surface_of

MISSING: Final = object()


@pytest.fixture(scope="module")
def released() -> Surface:
    return load_surface()


@pytest.mark.slow
def test_everything_that_the_release_documents_is_still_there(released: Surface) -> None:
    today = surface_of(dict(os.environ), names=released["names"])
    failed = today.get(FAILED, {})
    described = {kind: things for kind, things in released.items() if kind in today or not failed}
    changes = list(breaking_changes(described, today))
    assert not (changes or failed), "\n".join(["", *changes, *failed])


def test_control_a_word_that_code_only_mentions_does_not_count() -> None:
    gives = 'A: Final = "a"\ndef f():\n    g(Failure("b"), reason=r or "c", id="d")\n    return "e" if r else None'
    mentions = '"""z"""\n__all__ = ["z"]  # "z"\nHINTS = {"z": 1}\ndef z():\n    log("z")\n    return r == "z"'
    assert set("abcde") == set(identifiers_in(f"{mentions}\n{gives}"))


@contextmanager
def changed(surface: Any, path: tuple[Any, ...], value: Any) -> Iterator[None]:
    """Replace or remove one part of a surface until the block ends."""
    *parents, last = path
    for step in parents:
        surface = surface[step]
    before = surface.copy()
    if value is MISSING:
        del surface[last]
    else:
        surface[last] = value
    try:
        yield
    finally:
        surface.clear()
        surface.update(before) if isinstance(surface, dict) else surface.extend(before)


WAIT: Final = ("names", "ezthrottle_provider.EZThrottle", "methods", "wait")
SUBMIT: Final = ("names", "ezthrottle_provider.EZThrottle", "methods", "submit_job")
LIST: Final = ("commands", "ezthrottle jobs list", "options")
RETRY: Final = ("commands", "ezthrottle jobs retry")
MAX_WAIT: Final = ("config", "inbound.max_wait")
ERRORS: Final = "ezthrottle_provider.errors"


@pytest.mark.parametrize(
    ("line", "path", "value"),
    [
        ("EZThrottle: method wait is gone", WAIT, MISSING),
        ("EZThrottle.wait: parameter timeout is gone", WAIT, "(job_id)"),
        ("EZThrottle.wait: parameter timeout is gone", WAIT, "(job_id, limit=None)"),
        ("EZThrottle.wait: parameter timeout is required now", WAIT, "(job_id, timeout)"),
        ("EZThrottle.wait: parameter timeout is number 1 now, not 2", WAIT, "(timeout=None, job_id=None)"),
        ("EZThrottle.wait: parameter timeout is keyword-only now", WAIT, "(job_id, *, timeout=None)"),
        ("EZThrottle.wait: parameter region is new and required", WAIT, "(job_id, timeout=None, *, region)"),
        ("EZThrottle.wait: default of timeout was None, is 30", WAIT, "(job_id, timeout=30)"),
        ("EZThrottle.wait: is now async", WAIT, "async (job_id, timeout=None)"),
        ("EZThrottle.submit_job: no longer accepts further keywords", SUBMIT, "()"),
        ("errors.JobError: this name is gone", ("names", f"{ERRORS}.JobError"), MISSING),
        (
            f"IdempotencyError: is no longer a {ERRORS}.JobError",
            ("names", f"{ERRORS}.IdempotencyError", "bases"),
            ["ValueError", "ezthrottle_provider.EZThrottleError"],
        ),
        ("ezthrottle jobs retry: this command is gone", RETRY, MISSING),
        ("ezthrottle jobs retry: no longer accepts further arguments", (*RETRY, "arguments"), "()"),
        ("ezthrottle jobs list: option --json is gone", (*LIST, "--json"), MISSING),
        ("ezthrottle jobs list --json: takes a value was False, is True", (*LIST, "--json", "takes a value"), True),
        ("ezthrottle jobs list --status: no longer accepts completed", (*LIST, "--status", "choices"), ["queued"]),
        ("ezthrottle jobs list --limit: default was 50, is 10", (*LIST, "--limit", "default"), 10),
        ("inbound.max_wait: this key is gone", MAX_WAIT, MISSING),
        ("inbound.max_wait: default was 10.0, is 5.0", (*MAX_WAIT, "default"), 5.0),
        ("inbound.max_wait: no longer accepts 2.5", (*MAX_WAIT, "accepts"), [1]),
        ("inbound.max_wait: is no longer set by EZTHROTTLE_MAX_WAIT", (*MAX_WAIT, "variable"), None),
        ("W009: this id is gone", ("problems", "W009"), MISSING),
        ("POST /proxy: this route is gone", ("routes", "POST /proxy"), MISSING),
        ("POST /jobs: field idempotent_key is gone", ("routes", "POST /jobs", "fields"), []),
        ("POST /jobs: field region is required now", ("routes", "POST /jobs", "required"), ["region"]),
        ("POST /jobs 201: field job_id is gone", ("routes", "POST /jobs", "responses", "201", "fields"), ["status"]),
        ("retrying: field attempt is gone", ("events", "retrying", "fields"), ["job_id"]),
        ("webhook: header x-ezthrottle-signature is gone", ("headers", "webhook", "headers"), ["webhook-id"]),
        ("calls_total: label answer is gone", ("metrics", "ezthrottle_outbound_calls_total", "labels"), []),
        ("outcome_unknown: this reason is gone", ("reasons", "outcome_unknown"), MISSING),
        ("ezthrottle_provider: this logger is gone", ("loggers", "ezthrottle_provider"), MISSING),
    ],
)
def test_a_breaking_change_is_reported_in_plain_words(line: str, path: tuple[str, ...], value: Any) -> None:
    before = load_surface()
    after = load_surface()
    with changed(after, path, value):
        changes = list(breaking_changes(before, after))
    assert any(change.endswith(line) for change in changes), changes


def parts_of(value: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[Any, ...]]:
    """Yield the path of each part that must not be removed. A field may become optional, and a default be None."""
    if isinstance(value, dict | list):
        for step in value if isinstance(value, dict) else range(len(value)):
            if step not in ("default", "required"):
                yield (*path, step)
                yield from parts_of(value[step], (*path, step))


def test_the_removal_of_any_part_is_reported(released: Surface) -> None:
    unseen = []
    for kind, things in released.items():
        for name, thing in things.items():
            before = {kind: {name: thing}}
            after = {kind: {name: copy.deepcopy(thing)}}
            for path in parts_of(after):
                with changed(after, path, MISSING):
                    if not any(breaking_changes(before, after)):
                        unseen.append(path)
    assert [] == unseen


def test_additions_are_compatible(released: Surface) -> None:
    assert [] == list(breaking_changes({kind: {} for kind in released}, released))
    less = copy.deepcopy(released)
    del less["names"]["ezthrottle_provider.EZThrottle"]["methods"]["wait"]
    del less["commands"]["ezthrottle jobs list"]["options"]["--json"]
    less["names"]["ezthrottle_provider.EZThrottle"]["methods"]["close"] = "()"
    assert [] == list(breaking_changes(less, released))
