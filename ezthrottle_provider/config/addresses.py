"""The customers of a config that are addresses or networks, such as ``"ip:198.51.100.0/24"``."""

from collections.abc import Iterable
from ipaddress import IPv4Network, IPv6Network, ip_network


def network_of(name: str) -> IPv4Network | IPv6Network | None:
    """Return the network that a customer's name stands for, if any."""
    try:
        return ip_network(name[3:], strict=False) if name.startswith("ip:") else None
    except ValueError:
        return None


def listed_networks(names: Iterable[str]) -> list[tuple[IPv4Network | IPv6Network, str]]:
    """Return the networks among customers' names, each as it is written there without ``ip:``; the smallest first."""
    found = [(network, name[3:]) for name in names if (network := network_of(name)) is not None]
    return sorted(found, key=lambda pair: pair[0].num_addresses)
