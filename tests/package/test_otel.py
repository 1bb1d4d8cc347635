"""Traces and metrics as a receiver gets them by OTLP: one request from its caller to the API that it calls."""

import asyncio
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import httpx
import pytest
from opentelemetry import propagate
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from ezthrottle_provider import ASGIFairQueue, EZThrottle, Provider
from ezthrottle_provider.inbound.middleware.admission import Admission
from ezthrottle_provider.inbound.middleware.wait_reports import note_rejection, note_waits
from ezthrottle_provider.otel import instrument
from testsupport.helpers import soon


class Receiver(ThreadingHTTPServer):
    """Accepts OTLP at ``/v1/traces``, and acts as an API on other paths."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.spans: dict[str, Any] = {}
        self.reported: list[str] = []
        self.header = "traceparent"


class Handler(BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        sent = ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["content-length"])))
        for resource in sent.resource_spans:
            for scope in resource.scope_spans:
                self.server.spans |= {span.name: span for span in scope.spans}
        self.do_GET()

    def do_GET(self) -> None:
        self.server.reported += self.headers.get_all(self.server.header) or []
        self.send_response(200)
        self.send_header("content-length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None: ...


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with Receiver() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True)
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def attributes(span: Any) -> dict[str, Any]:
    return {pair.key: pair.value.string_value or pair.value.int_value for pair in span.attributes}


@pytest.fixture(params=["traceparent", "X-Amzn-Trace-Id"])
def header(request: pytest.FixtureRequest, receiver: Receiver, monkeypatch: pytest.MonkeyPatch) -> str:
    """The header in which the propagators of the app expect a trace."""
    monkeypatch.setattr(TraceContextTextMapPropagator, "_TRACEPARENT_HEADER_NAME", request.param)
    receiver.header = request.param
    return receiver.header


async def test_one_trace_covers_the_caller_the_queue_wait_and_the_outbound_request(
    receiver: Receiver, header: str, tmp_path: Path
) -> None:
    url = f"http://127.0.0.1:{receiver.server_port}"
    traces = TracerProvider()
    traces.add_span_processor(BatchSpanProcessor(OTLPSpanExporter(f"{url}/v1/traces")))
    reader = InMemoryMetricReader()
    meters = MeterProvider([reader])
    tracer = traces.get_tracer("shop")
    provider = Provider(trust_keys=True, max_concurrent=1)
    instrument(provider, tracer_provider=traces, meter_provider=meters)
    with EZThrottle(store=f"sqlite:///{tmp_path}/jobs.db", allow_private=True) as client:
        instrument(client, tracer_provider=traces, meter_provider=meters)

        async def app(scope: Any, receive: Any, send: Any) -> None:
            if scope["path"] == "/slow":
                await soon(lambda: provider.runtime.gate.scheduler.backlog.count)
                await asyncio.sleep(0.1)
            else:
                parent = propagate.extract({header: dict(scope["headers"])[header.lower().encode()].decode()})
                with tracer.start_as_current_span("handler", parent):
                    await asyncio.to_thread(client.queue_and_wait, f"{url}/stock?key=secret", timeout=10)
            await send({"type": "http.response.start", "status": 200, "headers": []})
            await send({"type": "http.response.body", "body": b""})

        transport = httpx.ASGITransport(ASGIFairQueue(app, provider=provider))
        async with httpx.AsyncClient(transport=transport, base_url="http://shop") as api_client:
            first = asyncio.create_task(api_client.get("/slow", headers={"x-api-key": "a"}))
            await soon(lambda: provider.snapshot().pools[0].in_flight)
            carrier = {"x-api-key": "b"}
            with tracer.start_as_current_span("caller") as caller:
                propagate.inject(carrier)
            await api_client.get("/orders", headers=carrier)  # the caller is another program: no span is current here
            await first
    await asyncio.to_thread(traces.shutdown)
    spans = receiver.spans
    wait = spans["wait in the fair queue"]
    call = spans["GET"]
    [trace_id] = {span.trace_id for span in spans.values()}
    assert trace_id == caller.get_span_context().trace_id.to_bytes(16, "big")
    assert spans["caller"].span_id == wait.parent_span_id == spans["handler"].parent_span_id
    assert spans["handler"].span_id == call.parent_span_id
    assert wait.end_time_unix_nano <= spans["handler"].start_time_unix_nano + 5_000_000
    assert 0.05e9 < wait.end_time_unix_nano - wait.start_time_unix_nano < 5e9
    assert f"{url}/stock" == attributes(call)["url.full"], "without the query, where keys are"
    [reported] = receiver.reported
    assert reported.startswith(f"00-{trace_id.hex()}-{call.span_id.hex()}-"), "the other API gets the trace"
    measured = {
        metric.name
        for resource in reader.get_metrics_data().resource_metrics
        for scope in resource.scope_metrics
        for metric in scope.metrics
    }
    assert measured >= {"ezthrottle.queue.wait.duration", "ezthrottle.queue.waiting", "http.client.request.duration"}
    meters.shutdown()


async def test_under_a_span_of_the_app_the_wait_is_its_child() -> None:
    traces = TracerProvider()
    ended: list[Any] = []
    traces.add_span_processor(Recorder(ended))
    provider = Provider(trust_keys=True, max_concurrent=1)
    instrument(provider, tracer_provider=traces)

    async def app(scope: Any, receive: Any, send: Any) -> None:
        await asyncio.sleep(0.03)
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b""})

    queue = ASGIFairQueue(app, provider=provider)

    async def served(scope: Any, receive: Any, send: Any) -> None:
        with traces.get_tracer("server").start_as_current_span(scope["path"]):
            await queue(scope, receive, send)

    async with httpx.AsyncClient(transport=httpx.ASGITransport(served), base_url="http://shop") as api_client:
        await asyncio.gather(api_client.get("/one"), api_client.get("/two"))
    [wait] = [span for span in ended if span.name == "wait in the fair queue"]
    [parent] = [span for span in ended if span.context.span_id == wait.parent.span_id]
    assert "/two" == parent.name


@pytest.mark.parametrize(("slots", "reported"), [(None, set()), (8, {8})])
def test_the_slots_gauge_is_absent_without_a_limit(slots: int | None, reported: set[int]) -> None:
    reader = InMemoryMetricReader()
    instrument(Provider(max_concurrent=slots), meter_provider=MeterProvider([reader]))
    [resource] = reader.get_metrics_data().resource_metrics
    [scope] = resource.scope_metrics
    points = {metric.name: {point.value for point in metric.data.data_points} for metric in scope.metrics}
    assert {0} == points["ezthrottle.queue.running"]
    assert reported == points.get("ezthrottle.queue.slots", set())


def test_an_idle_client_can_be_instrumented(tmp_path: Path) -> None:
    with EZThrottle(store=f"sqlite:///{tmp_path}/jobs.db", idle=True) as client:
        instrument(client, tracer_provider=TracerProvider(), meter_provider=MeterProvider())
        assert "queued" == client.submit_job(url="https://api.example.com/")["status"]


class Recorder(SpanProcessor):
    def __init__(self, ended: list[Any]) -> None:
        self._ended = ended

    def on_end(self, span: Any) -> None:
        self._ended.append(span)


@pytest.mark.parametrize("place", ["threads", "quota"])
def test_a_request_with_many_waits_has_few_spans_that_add_up_to_its_delay(place: str) -> None:
    traces = TracerProvider()
    ended: list[Any] = []
    traces.add_span_processor(Recorder(ended))
    provider = Provider()
    instrument(provider, tracer_provider=traces)
    request = Admission(provider.runtime, {"type": "http", "method": "GET", "path": "/export", "headers": []})

    with traces.get_tracer("server").start_as_current_span("GET /export") as server_span:
        for chunk in range(1000):
            note_waits(request, place, {"app pool": 0.5}, ended_at=provider.runtime.gate.clock() + chunk)
        note_rejection(request, "quota")
    request.release()

    waits = [span for span in ended if span.name.startswith("wait")]
    assert 18 == len(waits)
    assert 500 * 10**9 == sum(span.end_time - span.start_time for span in waits)
    assert {server_span.get_span_context().span_id} == {span.parent.span_id for span in waits}
    assert ["quota"] == [span.attributes["error.type"] for span in waits if "error.type" in span.attributes]


@pytest.mark.parametrize("is_outside", [True, False], ids=["the queue is outside", "the queue is inside"])
async def test_the_wait_is_a_child_of_the_servers_span_wherever_that_begins(is_outside: bool) -> None:
    from opentelemetry.instrumentation.asgi import OpenTelemetryMiddleware

    traces = TracerProvider()
    ended: list[Any] = []
    traces.add_span_processor(Recorder(ended))
    provider = Provider(trust_keys=True, max_concurrent=1)
    instrument(provider, tracer_provider=traces)

    async def app(scope: Any, receive: Any, send: Any) -> None:
        await asyncio.sleep(0.03)
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b""})

    if is_outside:
        served = ASGIFairQueue(OpenTelemetryMiddleware(app, tracer_provider=traces), provider=provider)
    else:
        served = OpenTelemetryMiddleware(ASGIFairQueue(app, provider=provider), tracer_provider=traces)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(served), base_url="http://shop") as api_client:
        await asyncio.gather(api_client.get("/one"), api_client.get("/two"))
    [wait] = [span for span in ended if span.name == "wait in the fair queue"]
    assert ["GET /two"] == [span.name for span in ended if span.context.span_id == wait.parent.span_id]
