"""For any bytes that a client sends, ``FairWorker`` answers as gunicorn's sync worker does, also after a wait."""

import contextlib
import random
import re
import socket
import time
from typing import NamedTuple

import pytest

from tests.integrations.fair_worker.servers import FAIR, read_all
from testsupport.helpers import until

ODD_HEADERS = [
    b"x-api-key: a\r\nx-api-key: b",
    b"x_under: dropped",
    b"x-long: " + b"x" * 8_000,
    b"x-too-long: " + b"x" * 9_000,
    b"\r\n".join(b"x-%d: %b" % (number, b"y" * 3_000) for number in range(90)),
    b"\r\n".join(b"x-%d: many" % number for number in range(120)),
    b"x-latin: \xe4\xff",
    b"no colon",
    b"x-folded: a\r\n b",
    b"content-length: minus",
    b"x-forwarded-proto: https",
]
ODD_LINES = [b"GET", b"get / HTTP/1.1", b"GET / HTTP/9.9", b"GET /" + b"p" * 5_000 + b" HTTP/1.1", b"\x16\x03\x01\x02"]


class Exchange(NamedTuple):
    pieces: list[bytes]  # sent with pauses
    after_continue: bytes | None  # the body, if the client waits for "100 Continue"
    half_closes: bool


def random_exchange(chance):
    method = chance.choice([b"GET", b"HEAD", b"POST", b"PUT", b"OPTIONS"])
    path = chance.choice([b"/", b"/chunked", b"/file", b"/a%20b/%E4?x=1&y", b"/health", b"http://localhost/absolute"])
    version = chance.choice([b"1.1", b"1.1", b"1.1", b"1.0"])
    lines = [b"%b %b HTTP/%b" % (method, path, version), b"host: localhost", b"x-api-key: %d" % chance.randrange(3)]
    is_odd = chance.random() < 0.3
    if is_odd and chance.random() < 0.25:
        lines[0] = chance.choice(ODD_LINES)
    elif is_odd:
        lines.append(chance.choice(ODD_HEADERS))

    body = b""
    if method in (b"POST", b"PUT") and not is_odd:
        body = chance.randbytes(chance.choice([0, 1, 500, 8_192, 70_000]))
        if version == b"1.1" and chance.random() < 0.5:
            lines.append(b"transfer-encoding: chunked")
            chunks = [body[start : start + 5_000] for start in range(0, len(body), 5_000)]
            body = b"".join(b"%x\r\n%b\r\n" % (len(chunk), chunk) for chunk in [*chunks, b""])
        else:
            lines.append(b"content-length: %d" % len(body))
    expects = bool(body) and version == b"1.1" and chance.random() < 0.4
    if expects:
        lines.append(b"expect: 100-continue")

    data = b"\r\n".join([*lines, b"", b""]) + (b"" if expects else body)
    half_closes = chance.random() < 0.4
    if half_closes and not expects and chance.random() < 0.15:
        data = data[: chance.randrange(1, data.index(b"\r\n\r\n"))]
    cuts = sorted(chance.randrange(min(len(data), 200)) for _ in range(chance.choice([0, 1, 3])))
    pieces = [data[start:end] for start, end in zip([0, *cuts], [*cuts, len(data)], strict=True)]
    return Exchange(pieces, body if expects else None, half_closes)


def begin(server, exchange):
    client = server.connect()
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    # The server may refuse a request before all of it is sent.
    with contextlib.suppress(OSError):
        for piece in exchange.pieces:
            client.sendall(piece)
            time.sleep(0.002)
        if exchange.half_closes and exchange.after_continue is None:
            client.shutdown(socket.SHUT_WR)
    return client


def finish(client, exchange):
    answer = b""
    if exchange.after_continue is not None:
        answer = client.recv(len(b"HTTP/1.1 100 Continue\r\n\r\n"))
        client.sendall(exchange.after_continue)
        if exchange.half_closes:
            client.shutdown(socket.SHUT_WR)
    return re.sub(rb"\r\nDate: [^\r]*", b"", answer + read_all(client))


@pytest.mark.parametrize("has_waited", [False, True], ids=["at once", "after a wait"])
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(2, 6))])
def test_answers_are_those_of_the_sync_worker(gunicorn, seed, has_waited):
    plain = gunicorn(app="echo", worker="sync")
    fair = gunicorn(app="echo", worker=FAIR, env={"QUEUE": "1"}, trust_keys=True, max_wait=60)
    chance = random.Random(seed)
    exchanges = [random_exchange(chance) for _ in range(120)]
    expected = [finish(begin(plain, exchange), exchange) for exchange in exchanges]

    fair.get()
    if has_waited:
        # A client that waits for "100 Continue" holds the worker, so those are left out.
        pairs = [pair for pair in zip(exchanges, expected, strict=True) if pair[0].after_continue is None]
        exchanges, expected = map(list, zip(*pairs, strict=True))
        fair.hold()
        clients = [begin(fair, exchange) for exchange in exchanges]
        fair.release()
        actual = list(map(finish, clients, exchanges, strict=False))
    else:
        actual = [finish(begin(fair, exchange), exchange) for exchange in exchanges]

    assert expected == actual
    assert {b"", b"200", b"400", b"431"} <= {answer[9:12] for answer in actual}


@pytest.mark.parametrize("sent", [b"nonsense\r\n", b"GET /" + b"p" * 20_000], ids=["malformed", "endless"])
def test_a_first_line_that_gunicorn_refuses_is_answered_without_the_rest(gunicorn, sent):
    client = gunicorn(app="echo").connect()
    client.sendall(sent)
    assert read_all(client)[9:12] in (b"400", b"414")


def test_a_response_is_not_cut_off_by_a_body_that_the_app_does_not_read(gunicorn):
    server = gunicorn(app="echo")
    client = server.connect()
    client.sendall(b"POST /unread HTTP/1.1\r\nhost: localhost\r\ncontent-length: 40000\r\n\r\n")
    until(lambda: client.recv(1, socket.MSG_PEEK))
    client.sendall(b"x" * 40_000)
    assert read_all(client).endswith(b"}")


def test_the_proxy_protocol_names_the_client(gunicorn):
    server = gunicorn("--proxy-protocol", *_proxy_protocol_version(), app="echo", env={"QUEUE": "1"})
    client = server.connect()
    client.sendall(b"PROXY TCP4 192.0.2.7 192.0.2.1 4000 80\r\nGET / HTTP/1.1\r\nhost: localhost\r\n\r\n")
    assert b'"REMOTE_ADDR": "192.0.2.7"' in read_all(client)


def _proxy_protocol_version():
    import gunicorn

    return ["v1"] if gunicorn.version_info >= (24, 1) else []
