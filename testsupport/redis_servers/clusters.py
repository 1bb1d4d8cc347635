"""Several real servers that belong together: a Redis Cluster, and a primary with a replica under a Sentinel."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from .endpoint import LOOPBACK, Reply, wait_until
from .programs import find_server
from .servers import OwnServer

_SLOTS: Final = 16_384  # the hash slots of Redis Cluster, not the slots of a pool
_SERVICE: Final = "main"


@dataclass(frozen=True, slots=True)
class Cluster:
    """Primaries that divide the hash slots among them, without replicas."""

    nodes: tuple[OwnServer, ...]

    @property
    def addresses(self) -> list[tuple[str, int]]:
        return [node.address for node in self.nodes]

    @property
    def url(self) -> str:
        """The URL of one node, from which a client finds the others."""
        return self.nodes[0].url

    def calls(self) -> int:
        """Return the number of ``EVALSHA`` calls on all nodes since they started."""
        return sum(node.calls() for node in self.nodes)


@dataclass(frozen=True, slots=True)
class Sentinel:
    """A primary, its replica, and one Sentinel that monitors them as ``service``."""

    primary: OwnServer
    replica: OwnServer
    sentinel: OwnServer
    service: str = _SERVICE

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """The host and the port of each Sentinel: there is one."""
        return [self.sentinel.address]

    def primary_address(self) -> tuple[str, int]:
        """Return the address of the current primary, according to the Sentinel."""
        # Not GET-MASTER-ADDR-BY-NAME, which would name the new primary before redis-py clients can find it.
        reply = _fields(self.sentinel.ask("SENTINEL", "MASTER", self.service))
        return reply["ip"], int(reply["port"])

    def fail_over(self) -> None:
        """Kill the primary, and return at once: the Sentinel then promotes the replica.

        With ``down_after_ms=500`` that takes one to two seconds, in which the Sentinel may still report the dead
        primary. Half a second later it may report no primary for another half second, until it has reached the new one.
        With ``down_after_ms=1000`` the failover takes three seconds, and neither of these wrong reports occurs.
        """
        self.primary.kill()


@contextmanager
def redis_cluster(nodes: int = 3, *, binary: Path | None = None) -> Iterator[Cluster]:
    """Start a Redis Cluster with ``nodes`` primaries, in about two seconds. Raises ``ServerError``."""
    options = [
        ("cluster-enabled", "yes"),
        ("cluster-announce-ip", LOOPBACK),
        ("cluster-node-timeout", "2000"),
    ]
    program = binary or find_server()
    with ExitStack() as stack:
        cluster = Cluster(tuple(stack.enter_context(OwnServer(program, options=options)) for _ in range(nodes)))
        for index, node in enumerate(cluster.nodes):
            first = _SLOTS * index // nodes
            end = _SLOTS * (index + 1) // nodes
            node.ask("CLUSTER", "ADDSLOTSRANGE", str(first), str(end - 1))
            node.ask("CLUSTER", "SET-CONFIG-EPOCH", str(index + 1))

        # Introduce every pair of nodes: letting them find each other by gossip would take a second or two longer.
        for node in cluster.nodes:
            for host, port in cluster.addresses:
                if port != node.address[1]:
                    node.ask("CLUSTER", "MEET", host, str(port))
        wait_until(
            lambda: all(_is_complete(node, nodes) for node in cluster.nodes),
            message="the cluster's nodes did not find each other",
        )
        yield cluster


@contextmanager
def redis_sentinel(*, binary: Path | None = None, down_after_ms: int = 500) -> Iterator[Sentinel]:
    """Start a primary, its replica, and a Sentinel that fails over automatically (quorum 1). Raises ``ServerError``.

    The Sentinel considers a server down once it has not responded for ``down_after_ms``.
    """
    program = binary or find_server()
    with ExitStack() as stack:
        primary = stack.enter_context(OwnServer(program, options=[("repl-diskless-sync-delay", "0")]))
        host, port = primary.address
        replica = stack.enter_context(OwnServer(program, options=[("replicaof", host, str(port))]))
        wait_until(
            lambda: replica.info("replication").get("master_link_status") == "up",
            message="the replica did not reach its primary",
        )

        # The Sentinel starts last: it asks the primary for its replicas at its start, and then only every ten seconds.
        options = [
            ("sentinel", "monitor", _SERVICE, host, str(port), "1"),
            ("sentinel", "down-after-milliseconds", _SERVICE, str(down_after_ms)),
            ("sentinel", "failover-timeout", _SERVICE, "5000"),
        ]
        sentinel = stack.enter_context(OwnServer(program, options=options, sentinel=True))
        wait_until(lambda: _knows_replica(sentinel), message="the sentinel did not find the replica")
        yield Sentinel(primary, replica, sentinel)


def _is_complete(node: OwnServer, nodes: int) -> bool:
    reply = str(node.ask("CLUSTER", "INFO")).splitlines()
    expected = {"cluster_state:ok", f"cluster_known_nodes:{nodes}", f"cluster_slots_ok:{_SLOTS}"}
    return expected.issubset(reply)


def _knows_replica(sentinel: OwnServer) -> bool:
    replicas = sentinel.ask("SENTINEL", "REPLICAS", _SERVICE)
    assert isinstance(replicas, list)
    return any(_fields(replica)["flags"] == "slave" for replica in replicas)


def _fields(reply: Reply) -> dict[str, str]:
    assert isinstance(reply, list)
    return dict(zip(map(str, reply[::2]), map(str, reply[1::2]), strict=True))
