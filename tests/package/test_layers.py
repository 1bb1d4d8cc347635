"""Every module imports only from the layers below its own, and no modules import each other in a cycle.

Imports for types and inside of functions count too.
"""

import re
from collections.abc import Mapping
from graphlib import CycleError, TopologicalSorter

import pytest

from tests.package.sources import PACKAGES, imports_of, modules_of

pytestmark = pytest.mark.unit

PACKAGE = "ezthrottle_provider"

# From top to bottom. Layers on one line may not import each other. A module is in the longest name that fits it.
LAYERS = """
    cli
    demo gateway replay job_server
    keys
    testing otel httpx requests aiohttp botocore metrics asgi wsgi
    provider
    dashboard
    inbound
    inbound.quotas
    inbound.concurrency inbound.identity
    inbound.servers inbound.refusals inbound.cost inbound.rollout
    inbound.route_table
    inbound.routes inbound.scope inbound.request_context inbound.wait_record
    inbound.route_names inbound.probes inbound.app_layers inbound.optional_parts inbound.import_hooks
    outbound.steps
    outbound.client outbound.metrics
    outbound.jobs
    outbound.client_mode outbound.webhooks
    outbound.limiter
    outbound.rules
    outbound.http
    outbound
    roster
    ledger
    sharing
    sharing.exchange
    sharing.scripts
    redis_client
    monitor config logs
    customers
    instrumentation
    scheduling.semaphore
    scheduling.protection
    loops scheduling headers
    errors
    internal
"""
LEVELS = {layer: level for level, line in enumerate(LAYERS.strip().splitlines()) for layer in line.split()}

# These layers are only their ``__init__.py``: each module or folder in them needs a line of its own.
SUBDIVIDED = ("outbound",)

# Imports that close a cycle. This set may only become smaller.
KNOWN_CYCLES: frozenset[tuple[str, str]] = frozenset()

TAKES_THE_LOCK = re.compile(r"gate\.lock[:.]")

Graph = Mapping[str, set[str]]


def module_of(path: str) -> str:
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def graph_of(sources: Mapping[str, str], package: str = PACKAGE) -> Graph:
    """Return the modules of the package that each one imports; ``sources`` are by their paths in the package."""
    graph: dict[str, set[str]] = {module_of(path): set() for path in sources}
    for path, source in sources.items():
        for name in imports_of(source, ".".join([package, *path.split("/")[:-1]])):
            top, _, inner = name.partition(".")
            target = inner if inner in graph else inner.rpartition(".")[0]  # a module, or a name in one
            if top == package and target in graph and target != module_of(path):
                graph[module_of(path)].add(target)
    return graph


def layer_of(module: str) -> str | None:
    layer = max((layer for layer in LEVELS if f"{module}.".startswith(f"{layer}.")), key=len, default=None)
    return None if layer in SUBDIVIDED and layer != module else layer


def violations(graph: Graph) -> list[str]:
    """Return the modules without a layer, and the imports of another layer that is not a lower one."""
    found = [f"{module} is in no layer" for module in graph if layer_of(module) is None]
    for module, targets in graph.items():
        for target in targets:
            own, other = layer_of(module), layer_of(target)
            if own and other and own != other and LEVELS[other] <= LEVELS[own]:
                found.append(f"{module} imports {target}")
    return sorted(found)


def cycle_in(graph: Graph, ignored: frozenset[tuple[str, str]] = KNOWN_CYCLES) -> set[str]:
    """Return the modules of one cycle; none if there is no cycle."""
    edges = {module: [one for one in targets if (module, one) not in ignored] for module, targets in graph.items()}
    try:
        TopologicalSorter(edges).prepare()
    except CycleError as error:
        return set(error.args[1])
    return set()


def sources_of(package: str) -> dict[str, str]:
    """Return all modules but the package's own ``__init__.py``, which gathers the public names."""
    paths = modules_of(package)
    root = min((path.parent for path in paths), key=lambda folder: len(folder.parts))
    paths.remove(root / "__init__.py")
    return {path.relative_to(root).as_posix(): path.read_text(encoding="utf-8") for path in paths}


@pytest.fixture(scope="module")
def sources() -> dict[str, str]:
    return sources_of(PACKAGE)


@pytest.fixture(scope="module")
def graph(sources: dict[str, str]) -> Graph:
    return graph_of(sources)


def test_every_module_is_in_a_layer_and_imports_only_from_lower_ones(graph: Graph) -> None:
    assert [] == violations(graph)


@pytest.mark.parametrize("package", PACKAGES)
def test_no_modules_import_each_other_in_a_cycle(package: str) -> None:
    assert set() == cycle_in(graph_of(sources_of(package), package))


def test_every_layer_and_every_known_cycle_still_exists(graph: Graph) -> None:
    assert set(LEVELS) == set(map(layer_of, graph))
    assert [] == [edge for edge in KNOWN_CYCLES if not cycle_in(graph, KNOWN_CYCLES - {edge})]


@pytest.mark.parametrize(
    ("path", "source", "found"),
    [
        ("errors.py", f"import {PACKAGE}.headers", "errors imports headers"),
        ("errors.py", f"from {PACKAGE} import config", "errors imports config"),
        (
            "sharing/connect.py",
            "if TYPE_CHECKING:\n    from ..inbound.scope import Scope",
            "sharing.connect imports inbound.scope",
        ),
        (
            "outbound/client_mode/turn.py",
            "def f():\n    from ..jobs.engine import events",
            "outbound.client_mode.turn imports outbound.jobs.engine.events",
        ),
        (
            "outbound/jobs/__init__.py",
            f"from {PACKAGE}.job_server.app import make_app",
            "outbound.jobs imports job_server.app",
        ),
        ("config/inbound.py", "from ..monitor import history", "config.inbound imports monitor.history"),  # on one line
        (
            "scheduling/pools.py",
            "from .protection.rules import PoolProtection",
            "scheduling.pools imports scheduling.protection.rules",
        ),
        ("internal/records.py", "from ..errors import StoreError", "internal.records imports errors"),
        ("new.py", "", "new is in no layer"),
    ],
)
def test_control_a_planted_violation_is_found(sources: dict[str, str], path: str, source: str, found: str) -> None:
    assert [found] == violations(graph_of({**dict.fromkeys(sources, ""), path: source}))


def test_control_a_planted_cycle_within_a_layer_is_found() -> None:
    planted = graph_of({"dashboard/a.py": "from .b import B", "dashboard/b.py": "def f():\n    from . import a"})
    assert ([], {"dashboard.a", "dashboard.b"}) == (violations(planted), cycle_in(planted))


@pytest.mark.parametrize(("side", "others"), [("outbound", ("inbound", "sharing")), ("inbound", ("outbound",))])
def test_the_two_directions_do_not_import_each_other(graph: Graph, side: str, others: tuple[str, ...]) -> None:
    imported = {target for module, targets in graph.items() if module.startswith(side) for target in targets}
    assert imported and [] == [target for target in imported if target.startswith(others)]


def test_the_gate_knows_the_rules_against_overload_only_through_the_seam(graph: Graph) -> None:
    assert [] == [target for target in graph["inbound.concurrency.gate"] if layer_of(target) == "scheduling.protection"]


def imports_of_rules(source: str) -> list[str]:
    """Return the names that a module imports from the rules against overload, other than those of their status."""
    rules = f"{PACKAGE}.scheduling.protection."
    names = {name.removeprefix(rules) for name in imports_of(source, PACKAGE) if name.startswith(rules)}
    return sorted(name for name in names - {"rules", "rules.status_of"} if name.partition(".")[0] != "status")


def test_the_monitor_knows_the_rules_against_overload_only_by_their_status(sources: dict[str, str]) -> None:
    reporting = [source for path, source in sources.items() if path.startswith(("monitor/", "dashboard/"))]
    assert [] == [name for source in reporting for name in imports_of_rules(source)]


def test_control_an_import_of_the_rules_themselves_is_found() -> None:
    source = f"from {PACKAGE}.scheduling.protection.rules import protection_of, status_of"
    assert ["rules.protection_of"] == imports_of_rules(source)


def test_only_the_gate_takes_its_lock_except_where_that_would_add_a_call_to_a_request() -> None:
    paths = [path for package in (PACKAGE, "gunicorn_ezthrottle") for path in modules_of(package)]
    takers = {path.name for path in paths if TAKES_THE_LOCK.search(path.read_text(encoding="utf-8"))}
    assert {"app_pool_notes.py", "event_loops.py", "fair_queue.py"} == takers
