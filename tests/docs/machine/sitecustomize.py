"""Loaded by every Python of a page: no connection leaves this machine, whatever names and ports the examples use.

``DOCS_PORTS`` says where each port is in truth: 443 and 80 lead to an API that answers everything, 8000 and the like
are free ones, so that pages can be tried side by side.
"""

import ipaddress
import json
import os
import socket
import sys
from pathlib import Path
from typing import Any

_ELSEWHERE = "8.8.8.8"  # a public address, so that what guards private ones has nothing to object to

_connect = socket.socket.connect
_connect_ex = socket.socket.connect_ex
_find = socket.getaddrinfo
_bind = socket.socket.bind
_listen = socket.socket.listen

sys.modules["uvloop"] = None  # type: ignore[assignment]  # it has sockets of its own


def _here(connection: socket.socket, address: Any) -> Any:
    if connection.family not in (socket.AF_INET, socket.AF_INET6):
        return address
    return ("127.0.0.1", json.loads(os.environ["DOCS_PORTS"]).get(str(address[1]), address[1]))


def _is_here(host: Any) -> bool:
    try:
        return host in (None, "", "localhost") or bool(ipaddress.ip_address(host))
    except ValueError:
        return False


def _addresses(host: Any, port: Any, family: int = 0, *rest: Any, **named: Any) -> Any:
    host = host.decode() if isinstance(host, bytes) else host
    return _find(host if _is_here(host) else _ELSEWHERE, port, socket.AF_INET, *rest, **named)


def _tell(self: socket.socket, *arguments: Any) -> None:
    _listen(self, *arguments)
    if self.family == socket.AF_UNIX:  # an engine listens beside its file before its server does
        return
    for process in (os.getpid(), os.getppid()):  # with --workers, only uvicorn's children listen
        Path(os.environ["DOCS_MACHINE"], f"listening-{process}").touch()


socket.socket.connect = lambda self, address: _connect(self, _here(self, address))  # type: ignore[method-assign]
socket.socket.connect_ex = lambda self, address: _connect_ex(self, _here(self, address))  # type: ignore[method-assign]
socket.socket.bind = lambda self, address: _bind(self, _here(self, address))  # type: ignore[method-assign]
socket.socket.listen = _tell  # type: ignore[method-assign]
socket.getaddrinfo = _addresses
