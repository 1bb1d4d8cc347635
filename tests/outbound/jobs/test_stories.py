"""An operator sees why a destination has refused a job, but no secret of the job or of the response."""

import time
from base64 import b64encode

import pytest

from ezthrottle_provider.outbound.jobs.job import Job
from ezthrottle_provider.outbound.jobs.states import JobOutcome
from ezthrottle_provider.outbound.jobs.stories import response_lines

SECRET = "hunter-two"
URL = "https://api.example.com/v1/charges"


def shown(body, headers=(), /, **job):
    return "\n".join(response_lines(Job(**{"url": URL} | job), JobOutcome(401, headers, body.encode())))


@pytest.mark.parametrize(
    "job",
    [
        {"headers": (("Authorization", f"Bearer {SECRET}"),)},
        {"headers": (("Authorization", f"Basic {b64encode(f'anna:{SECRET}'.encode()).decode()}"),)},
        {"headers": (("Cookie", f"a=b; sid={SECRET}"),)},
        {"headers": (("X-Custom", SECRET),)},
        {"url": f"{URL}?k={SECRET}"},
        {"body": b'{"password": "hunter-two"}'},
    ],
)
def test_a_credential_that_the_api_quotes_is_masked(job):
    assert SECRET in shown(f"{SECRET} is wrong"), "the control"
    assert "status: 401\n\n*** is wrong" == shown(f"{SECRET} is wrong", **job)


@pytest.mark.parametrize(
    "body",
    [
        '{"access_token": "hunter-two", "error": "expired"}',
        "error=expired&client_secret=hunter-two",
        "<ApiKey>hunter-two</ApiKey><Error>expired</Error>",
        "expired: sk-live-4hunter-two9QzT81LmXw",
    ],
)
def test_a_secret_of_the_response_is_masked_and_its_reason_stays(body):
    text = shown(body)
    assert (False, True) == (SECRET in text, "expired" in text)


def test_only_headers_that_explain_a_response_are_shown():
    headers = (("Set-Cookie", f"sid={SECRET}"), ("Retry-After", "7"), ("Location", f"/?code={SECRET}"))
    assert "status: 401\nretry-after: 7" == shown("", headers)


@pytest.mark.parametrize(
    "body",
    ["word " * 10**6, "token" * 10**6, '"key":"' * 10**5, "\0" * 10**6],
    ids=["text", "names", "fields", "bytes"],
)
def test_a_long_response_is_cut(body):
    began = time.process_time()
    assert len(shown(body)) < 2_100
    assert time.process_time() - began < 2.0
