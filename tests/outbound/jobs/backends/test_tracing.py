"""A client's tracing applies to all that its process submits and sends, whoever owns the SQLite file."""

import os
from pathlib import Path

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from ezthrottle_provider import EZThrottle, Step, StepType
from ezthrottle_provider.otel import instrument
from ezthrottle_provider.outbound.jobs.stores.sqlite.schema import acquire_lock
from testsupport.helpers import until
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import Clients


def traced(client: EZThrottle) -> InMemorySpanExporter:
    spans = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    instrument(client, tracer_provider=provider)
    return spans


def test_the_backlog_has_spans_after_a_takeover(client: EZThrottle, clients: Clients, destination: API) -> None:
    peer = clients()
    spans = traced(peer)
    client._backend.drain(0.0).result()  # type: ignore[union-attr]
    receipts = peer.submit_many([{"url": destination.url}] * 5)
    client.close()
    until(lambda: not peer.stands_by)
    assert all(peer.wait(one["job_id"], timeout=60).ok for one in receipts)
    assert 5 == len(spans.get_finished_spans())


def test_a_client_is_traced_before_its_store_is_open(clients: Clients, destination: API) -> None:
    with clients(idle=True) as submitter:
        submitter.submit_job(url=destination.url)
    lock = acquire_lock(Path(submitter.store_path))
    spans = traced(clients())
    os.close(lock)
    until(spans.get_finished_spans)


def test_a_peer_traces_direct_requests_and_events(client: EZThrottle, clients: Clients, destination: API) -> None:
    peer = clients()
    spans = traced(peer)
    Step(peer).url(destination.url).type(StepType.FRUGAL).execute()
    assert 1 == len(spans.get_finished_spans())

    with TracerProvider().get_tracer("app").start_as_current_span("checkout") as span:
        (receipt,) = peer.send_event({"url": destination.url, "secret": "s" * 16}, "paid")
    peer.wait(receipt["job_id"], timeout=60)
    assert f"{span.get_span_context().trace_id:032x}" in destination.calls[-1].headers["traceparent"]
