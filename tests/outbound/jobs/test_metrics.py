"""The Prometheus metrics of the outbound engine."""

import time

from aiohttp import web
from prometheus_client import CollectorRegistry

from ezthrottle_provider.outbound.metrics import OutboundCollector
from testsupport.outbound.fake_api import API
from testsupport.outbound.fixtures import Clients

SECRET = "K9q~zW"


def test_metrics_report_each_destination_without_secrets(clients: Clients, destination: API) -> None:
    client = clients(destinations={"127.0.0.1": {"rps": 100, "routes": [{"name": "main"}]}})
    registry = CollectorRegistry()
    registry.register(OutboundCollector(client))
    destination.responses.append(web.Response(status=404))
    for _ in range(3):
        client.queue_and_wait(f"{destination.url}/{SECRET}", headers={"X-Api-Key": SECRET}, timeout=5)
    later = client.submit_job(url=destination.url, retry_at=2**50)

    def value(name: str, **labels: str) -> float | None:
        return registry.get_sample_value(f"ezthrottle_outbound_{name}", {"destination": destination.url, **labels})

    assert value("calls_total", answer="2xx") == 2
    assert value("calls_total", answer="4xx") == 1
    assert value("waiting") == 1
    assert value("in_flight") == 0
    until = time.monotonic() + 60.0
    # The engine may not have seen the last job yet.
    while value("pace") == 100 and time.monotonic() < until:
        time.sleep(0.001)
    # The requests with and without an API key each have a rate.
    assert value("pace") == 200
    assert value("route_up", route="main") == 1
    assert SECRET not in str([sample for metric in registry.collect() for sample in metric.samples])
    client.cancel(later["job_id"])


def test_destinations_beyond_top_are_summed_as_other(clients: Clients, destination: API, closed_url: str) -> None:
    client = clients(timeout=1)
    ports = [destination.url, closed_url, closed_url.replace("http:", "https:")]
    client.submit_many([{"url": url, "retry_at": 2**50 + number} for number, url in enumerate(ports)])
    while len(client.destinations()) < 3:
        time.sleep(0.001)
    waiting, *_ = OutboundCollector(client, top=1).collect()
    assert sorted(sample.value for sample in waiting.samples) == [1, 2]
    assert {sample.labels["destination"] for sample in waiting.samples} & {"other"}
