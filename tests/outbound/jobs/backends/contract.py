"""What every job client does, as a state machine: each rule acts on the client and on a model, and compares them.

A job either runs at once and is waited for, or is scheduled for a distant time. So no result depends on timing.
"""

import random
from collections import Counter
from dataclasses import dataclass
from typing import Any
from uuid import UUID

import pytest

from ezthrottle_provider.errors import IdempotencyError, JobError, JobNotFoundError, NoSecretError, StoreError
from ezthrottle_provider.outbound.jobs.parsing import parse
from testsupport.helpers import until
from testsupport.outbound.fake_api import API

NEVER = 4_000_000_000_000
PATIENCE_S = 60
USERS = ("anna", 0, 17, UUID(int=17))
SECRET = "the secret of a receiver"


@dataclass
class Expected:
    """A job as the model knows it."""

    fields: dict[str, Any]
    status: str = "queued"
    reason: str = ""
    is_plain: bool = False  # no other job depends on it, so any rule may repeat, cancel or retry it


class Contract:
    """Runs each method named ``rule_*`` once in a round, in an order and with arguments that the seed decides."""

    def __init__(self, client: Any, role: str, api: API, seed: int) -> None:
        self.client = client
        self.role = role
        self.api = api
        self.random = random.Random(seed)
        self.jobs: dict[str, Expected] = {}
        self.missing = ["0" * 32, "", "../health", "é"]
        self.calls: Counter[str] = Counter()  # by URL
        self.serial = -1

    def run(self, rounds: int) -> None:
        rules = [name for name in vars(Contract) if name.startswith("rule_")] * rounds
        self.random.shuffle(rules)
        for rule in rules:
            # A failed test shows this output.
            print(rule)
            getattr(self, rule)()
            self.compare()

        assert self.client.store_path
        assert (self.role == "second process") == self.client.stands_by
        self.client.close()
        assert [] == list(self.client.destinations())
        with pytest.raises(RuntimeError, match="closed"):
            self.client.list()

    def compare(self) -> None:
        listed = {one.job_id: (one.status, one.reason, one.user_id) for one in self.client.list(limit=10**12)}
        expected = {key: (job.status, job.reason, str(job.fields.get("user_id", ""))) for key, job in self.jobs.items()}
        assert expected == listed
        assert self.calls == Counter(self.api.url + path for path in self.api.paths)

    # --- the model

    def spelled(self, value: object) -> Any:
        return self.random.choice([value, str(value)])

    def spelled_job(self, job_id: str) -> Any:
        return self.random.choice([job_id, job_id.upper(), UUID(job_id), str(UUID(job_id))])

    def new_fields(self, **more: Any) -> dict[str, Any]:
        self.serial += 1
        key = self.random.choice([self.serial, UUID(int=self.serial)])
        user = self.spelled(self.random.choice(USERS))
        return {"url": f"{self.api.url}/{self.serial}", "user_id": user, "idempotent_key": key, **more}

    def add(self, receipt: dict[str, Any], fields: dict[str, Any], *, is_plain: bool = False) -> str:
        assert ("queued", False) == (receipt["status"], "duplicate" in receipt)
        self.jobs[receipt["job_id"]] = Expected(fields, is_plain=is_plain)
        return str(receipt["job_id"])

    def finish(self, job_id: str, reason: str = "") -> None:
        """Expect a job to complete with one request, or to fail for ``reason`` without any."""
        result = self.client.wait(self.spelled_job(job_id), timeout=PATIENCE_S)
        assert (job_id, reason, 0 if reason else 200) == (result.job_id, result.reason, result.status_code)
        job = self.jobs[job_id]
        job.status = "failed" if reason else "completed"
        job.reason = reason
        if not reason:
            self.calls[job.fields["url"]] += 1

    def ids(self, status: str | None) -> list[str]:
        return [job_id for job_id, job in self.jobs.items() if status in (None, job.status)]

    def pick(self, status: str) -> str:
        """Return a plain job with this status, which is created if there is none."""
        if found := [job_id for job_id in self.ids(status) if self.jobs[job_id].is_plain]:
            return self.random.choice(found)

        fields = self.new_fields(retry_at=None if status == "completed" else NEVER)
        job_id = self.add(self.client.submit_job(**fields), fields, is_plain=True)
        if status == "failed":
            assert self.client.cancel(job_id)
            self.finish(job_id, "cancelled")
        elif status == "completed":
            self.finish(job_id)
        return job_id

    def one_of_each(self) -> list[str]:
        return [self.pick(status) for status in ("queued", "completed", "failed")]

    # --- submitting

    def rule_schedule(self) -> None:
        batch = [self.new_fields(retry_at=NEVER) for _ in range(self.random.randrange(5))]
        for receipt, fields in zip(self.client.submit_many(iter(batch)), batch, strict=True):
            self.add(receipt, fields, is_plain=True)

    def rule_run(self) -> None:
        fields = self.new_fields(method=self.random.choice(["GET", "POST"]))
        job_id = self.client.queue_and_wait(**fields, timeout=PATIENCE_S).job_id
        self.jobs[job_id] = Expected(fields, is_plain=True)
        self.finish(job_id)

    def rule_forward(self) -> None:
        # The async client has no such method.
        if hasattr(self.client, "forward_or_fallback"):
            fields = self.new_fields()
            self.finish(self.add(self.client.forward_or_fallback(dict, **fields), fields))

    def rule_call(self) -> None:
        fields = self.new_fields()
        assert 200 == self.client.call(parse(fields), timeout=PATIENCE_S).status
        self.calls[fields["url"]] += 1

    def rule_repeat(self) -> None:
        for job_id in self.one_of_each():
            job = self.jobs[job_id]
            fields = {**job.fields, "idempotent_key": self.spelled(job.fields["idempotent_key"])}
            receipt = {"job_id": job_id, "status": job.status, "duplicate": True}
            assert receipt == self.client.submit_job(**fields)
            assert [receipt] == self.client.submit_many([fields])

    def rule_reject(self) -> None:
        job_id = self.pick("completed")
        with pytest.raises(IdempotencyError, match=job_id):
            self.client.submit_many([self.new_fields(), {**self.jobs[job_id].fields, "body": "another"}])
        for user in (True, 1.5, 10**5000):
            with pytest.raises(JobError, match="user_id"):
                self.client.submit_job(**self.new_fields(user_id=user))

    def rule_follow_up(self) -> None:
        """A result's webhook and a chained job are jobs too. This chained job sets its own, empty, user."""
        url = self.new_fields()["url"]
        for follow_up in ({"webhook_url": url}, {"on_success": {"url": url, "user_id": ""}}):
            fields = self.new_fields(user_id="never forgotten", **follow_up)
            self.finish(self.add(self.client.queue_request(**fields), fields))
            (child,) = {one.job_id for one in self.client.list(limit=5_000)} - self.jobs.keys()
            self.jobs[child] = Expected({"url": url})
            self.finish(child)

    def rule_order(self) -> None:
        first = self.new_fields(retry_at=NEVER, order_key=self.serial, order_stops=True)
        second = self.new_fields(user_id=first["user_id"], order_key=str(first["order_key"]), order_stops=True)
        second["execute_before"] = 1
        third = self.new_fields(user_id=first["user_id"], order_key=first["order_key"])
        batch = [first, second, third]
        head, expired, last = map(self.add, self.client.submit_many(batch), batch, strict=False)
        assert head == self.client.status(last).waits_for

        assert self.client.cancel(head)
        self.finish(head, "cancelled")
        self.finish(expired, "execution_deadline_exceeded")
        assert expired == self.client.status(last).waits_for
        assert 1 == self.client.release([self.spelled_job(expired), self.missing[-1]])
        self.finish(last)

    # --- changing

    def rule_cancel(self) -> None:
        job_id = self.pick("queued")
        assert [True, False] == [self.client.cancel(self.spelled_job(job_id)) for _ in range(2)]
        self.finish(job_id, "cancelled")

    def rule_cancel_many(self) -> None:
        job_ids = self.one_of_each()
        assert 0 == self.client.cancel_many([])
        assert 1 == self.client.cancel_many(iter([*map(self.spelled_job, job_ids * 2), *self.missing]))
        self.finish(job_ids[0], "cancelled")

    def rule_retry(self) -> None:
        queued, *finished = self.one_of_each()
        assert not self.client.retry(queued)
        for job_id in finished:
            assert self.client.retry(self.spelled_job(job_id))
            self.finish(job_id)

    def rule_forget(self) -> None:
        user = self.random.choice(USERS)
        if self.role == "tenant":
            with pytest.raises(StoreError, match="only the operator"):
                self.client.forget(user)
            return

        own = [job_id for job_id, job in self.jobs.items() if str(job.fields.get("user_id")) == str(user)]
        assert len(own) == self.client.forget(self.spelled(user))
        self.missing += own
        for job_id in own:
            del self.jobs[job_id]
        assert min(1, len(self.jobs)) == len(self.client.list(limit=1))

    def rule_missing(self) -> None:
        job_id = self.random.choice(self.missing)
        assert not self.client.cancel(job_id)
        assert not self.client.retry(job_id)
        assert 0 == self.client.release([job_id])
        for read in (self.client.status, self.client.wait, lambda job_id: list(self.client.events(job_id))):
            with pytest.raises(JobNotFoundError):
                read(job_id)

    # --- reading

    def rule_look_up(self) -> None:
        queued, completed, failed = map(self.spelled_job, self.one_of_each())
        statuses = map(self.client.status, (queued, completed, failed))
        expected = [("queued", 0, NEVER, 0), ("completed", 1, 0, 200), ("failed", 0, 0, 0)]
        assert expected == [(one.status, one.tries, one.next_at, one.response_status) for one in statuses]
        assert ["completed"] == [event.kind for event in self.client.events(completed)]
        assert ["failed"] == [event.kind for event in self.client.events(failed)]
        with pytest.raises(TimeoutError):
            self.client.wait(queued, timeout=0)

    def rule_list(self) -> None:
        for status in (None, "queued", "in_flight", "completed", "failed"):
            listed = self.client.list(status, limit=5_000)
            expected = self.ids("queued" if status == "in_flight" else status)
            assert sorted(expected) == sorted(one.job_id for one in listed)
            newest = sorted((one.created_at for one in listed), reverse=True)
            limit = self.random.randrange(6)
            assert newest[:limit] == [one.created_at for one in self.client.list(status, limit=limit)]

        with pytest.raises(JobError, match="status"):
            self.client.list("dead")
        with pytest.raises(JobError, match="limit"):
            self.client.list(limit=-1)

    def rule_count(self) -> None:
        queued = len(self.ids("queued"))
        until(lambda: queued == self.client.waiting)
        if self.role == "tenant":
            with pytest.raises(StoreError, match="only the operator"):
                self.client.destinations()
        else:
            until(lambda: queued == sum(one.waiting for one in self.client.destinations()))

    # --- webhooks

    def rule_events(self) -> None:
        fields = self.new_fields()
        receiver = {"url": fields["url"], "secret": SECRET}

        def send() -> Any:
            key = self.spelled(fields["idempotent_key"])
            return self.client.send_event(receiver, "paid", idempotent_key=key, order_key=key)[0]

        self.client.stop_events(receiver)
        assert "gone" == self.client.receiver(receiver).state
        first = send()
        job_id = self.add(first, receiver)
        self.finish(job_id, "receiver_gone")
        assert {**first, "status": "failed", "duplicate": True} == send()

        assert 1 == self.client.resend_events(receiver)
        self.finish(job_id)
        assert {**first, "status": "completed", "receiver": "active", "duplicate": True} == send()
        assert [(job_id, "completed")] == [(one.job_id, one.status) for one in self.client.deliveries(receiver)]

    def rule_resume(self) -> None:
        """Nothing is paused, and a scheduled job keeps its time."""
        job_id = self.pick("queued")
        if self.role == "tenant":
            with pytest.raises(StoreError, match="only the operator"):
                self.client.resume(self.api.url)
        else:
            assert 0 == self.client.resume(self.api.url)
        assert NEVER == self.client.status(job_id).next_at

    def rule_secrets(self) -> None:
        with pytest.raises(NoSecretError):
            self.client.rotate_webhook_secret(SECRET)
        with pytest.raises(ValueError, match="at least 16"):
            self.client.create_webhook_secret("short")

        self.client.create_webhook_secret("a" * 16)
        self.client.rotate_webhook_secret("b" * 16)
        masked = {"primary_secret": "bbbb****bbbb", "secondary_secret": "aaaa****aaaa", "has_secondary": True}
        assert masked == self.client.get_webhook_secret()
        self.client.delete_webhook_secret()
