"""Jobs whose encryption key is missing wait for it and are logged; a variant of the key decrypts them."""

import hashlib
import logging
import time

import pytest

from ezthrottle_provider.errors import StoreError
from ezthrottle_provider.outbound.client import EZThrottle
from ezthrottle_provider.outbound.jobs.engine.outages import UndecryptableJobs
from ezthrottle_provider.outbound.jobs.job import KEY_MISSING
from ezthrottle_provider.outbound.jobs.states import MAYBE_SENT, RATE_LIMITED, PendingJob
from ezthrottle_provider.outbound.jobs.stores.encryption import DecryptionError, MissingKeyError, StoreCipher
from testsupport.helpers import until
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import Clients

pytestmark = pytest.mark.slow

KEY = "7c1e0b52f4a94d3e8b6f2a90d5c3e871"
FORMS = [KEY, f"{KEY}\n", f"{KEY}\r\n", f'"{KEY}"', f"'{KEY}'\n"]
API_KEY = {"Authorization": "Bearer one-key"}


def submitted(client: EZThrottle, destination: API, *paths: str, **fields: object) -> list[str]:
    """Submit jobs, and close the client."""
    jobs = client.submit_many([{"url": destination.url + path, "headers": API_KEY, **fields} for path in paths])
    client.close()
    return [job["job_id"] for job in jobs]


def test_jobs_wait_for_their_encryption_key_while_others_run(
    clients: Clients, destination: API, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ezthrottle_provider.outbound.jobs.engine.outages._RECHECK_DELAY_MS", 300)
    undecryptable = submitted(clients(idle=True, rps=50, encryption_key=KEY), destination, *"/a /b /c".split())
    plain = submitted(clients(idle=True, rps=50), destination, *(f"/{number}" for number in range(10)))
    started_at = time.monotonic()
    worker = clients(rps=50)
    for job_id in plain:
        assert worker.wait(job_id, timeout=20).ok
    assert destination.calls[-1].at - started_at > 9 / 50 * 0.9  # unreadable jobs do not change the rate
    until(lambda: "set encryption_key to it" in caplog.text)
    assert ["queued"] * 3 == [worker.status(job_id).status for job_id in undecryptable]
    assert 3 == worker.waiting
    worker.close()
    [logged] = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert "set encryption_key to it" in logged.message
    assert KEY not in caplog.text

    worker = clients(encryption_key=KEY)
    assert [True] * 3 == [worker.wait(job_id, timeout=20).ok for job_id in undecryptable]


def test_client_without_the_key_sees_statuses_but_no_results(clients: Clients, destination: API) -> None:
    client = clients(encryption_key=KEY)
    done = client.queue_and_wait(destination.url, timeout=10).job_id
    client.close()
    [waiting] = submitted(clients(idle=True, encryption_key=KEY), destination, "/later")

    other = clients(idle=True)
    assert {done: "completed", waiting: "queued"} == {job.job_id: job.status for job in other.list()}
    assert ("completed", "") == (other.status(done).status, other.status(done).reason)
    assert "unreadable" == other.wait(done, timeout=1).reason
    with pytest.raises(StoreError, match="set encryption_key to it"):
        other.retry(done)
    assert other.cancel(waiting)


def test_an_engine_that_could_not_sign_its_webhooks_does_not_start(clients: Clients) -> None:
    client = clients(encryption_key=KEY)
    client.create_webhook_secret("a secret of sixteen or more")
    client.close()
    # The second attempt shows that the first has released the store.
    for _ in range(2):
        with pytest.raises(StoreError, match="set encryption_key to it"):
            clients()
    assert clients(encryption_key=KEY).get_webhook_secret()["primary_secret"]


@pytest.mark.parametrize("given", FORMS)
def test_key_decrypts_with_or_without_a_newline_or_quotes(given: str) -> None:
    for form in FORMS:
        encrypted = StoreCipher([form.encode()]).encrypt(b"data", b"about")
        assert b"data" == StoreCipher([given.encode()]).decrypt(encrypted, b"about")
        assert b"data" == StoreCipher([b"new", given.encode()]).decrypt(encrypted, b"about")
        # Released versions know a key in no other form than the one that they are given.
        derived = hashlib.blake2b(form.encode(), digest_size=32, person=b"ezthrottle-seal").digest()
        assert hashlib.blake2b(derived, digest_size=4).digest() == encrypted[1:5]


def test_missing_key_is_distinguished_from_a_damaged_record() -> None:
    encrypted = StoreCipher([b"one"]).encrypt(b"data", b"about")
    for cipher in (StoreCipher(), StoreCipher([b"another"])):
        with pytest.raises(MissingKeyError):
            cipher.decrypt(encrypted, b"about")
    for damaged in (encrypted[:-1], encrypted[:12], b"", b"\x02" + encrypted[1:]):
        with pytest.raises(DecryptionError) as raised:
            StoreCipher([b"one"]).decrypt(damaged, b"about")
        assert DecryptionError is raised.type


def test_undecryptable_jobs_are_deferred_briefly_and_spaced_out() -> None:
    undecryptable = UndecryptableJobs()
    now_ms = 1_000_000
    jobs = [
        PendingJob(number, 0, 4, KEY_MISSING, size=0, created_at=0, attempts=2, mark=number)
        for number in (0, MAYBE_SENT)
    ]
    first, second = (undecryptable.defer(pending, now_ms) for pending in jobs)
    # A job that may have been sent keeps its mark, so that it is not sent again.
    assert (RATE_LIMITED, MAYBE_SENT, 2) == (first.mark, second.mark, second.attempts)
    for _ in range(100_000):
        last = undecryptable.defer(jobs[0], now_ms)
    assert now_ms + 1_000 < first.due < now_ms + 5_000
    assert now_ms + 100_000 < last.due < now_ms + 1_000_000
