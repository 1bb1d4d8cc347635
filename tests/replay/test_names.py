"""A prediction does not depend on how customers and paths are spelt, and the output has their real names."""

import csv
import json
from datetime import UTC, datetime
from functools import cache
from heapq import heappop, heappush
from io import StringIO
from random import Random
from urllib.parse import quote

import pytest
from click.testing import CliRunner

from ezthrottle_provider.cli import main
from ezthrottle_provider.replay.log_reader import ReadOptions, read_logs

pytestmark = pytest.mark.slow

PLAIN = ("anna", "ben", "cleo", "dora", "scraper")
COLUMNS = ("end_time", "customer", "path", "duration_ms")


@cache
def requests():
    """Return (end, index of the customer, seconds) for a service that works on two requests at once, with a flood."""
    random = Random(1)
    arrivals = []
    for at_s, until_s, per_s, customers in (0, 120, 3, range(4)), (60, 80, 9, [4]):
        while (at_s := at_s + random.expovariate(per_s)) < until_s:
            arrivals.append((at_s, random.choice(customers)))

    free_at = [0.0, 0.0]
    rows = []
    for at_s, customer in sorted(arrivals):
        end = max(at_s, heappop(free_at)) + random.uniform(0.18, 0.22)
        heappush(free_at, end)
        rows.append((round(1_798_252_939 + end, 3), customer, round(end - at_s, 3)))
    return sorted(rows)


def as_csv(end, name, path, seconds):
    text = StringIO()
    csv.writer(text).writerow([end, name, path, round(1000 * seconds)])
    return text.getvalue()


def as_json(end, name, path, seconds):
    return json.dumps(dict(zip(COLUMNS, (end, name, path, round(1000 * seconds)), strict=True))) + "\n"


def as_nginx(end, name, path, seconds):
    raw = name.encode(errors="surrogateescape")
    user = "".join(chr(byte) if 32 <= byte < 127 and byte not in b'"\\' else f"\\x{byte:02X}" for byte in raw)
    time = f"{datetime.fromtimestamp(end, UTC):%d/%b/%Y:%T %z}"
    return f'192.0.2.1 - {user} [{time}] "GET {quote(path)} HTTP/1.1" 200 5 "-" "-" {seconds:.3f} {end:.3f}\n'


def replay(folder, write, names, *options, path="/export"):
    lines = [write(end, names[who], path if who == 4 else "/orders", seconds) for end, who, seconds in requests()]
    header = ",".join(COLUMNS) + "\n" if write is as_csv else ""
    (folder / "log").write_bytes((header + "".join(lines)).encode(errors="surrogateescape"))
    result = CliRunner().invoke(main, ["replay", str(folder / "log"), *options])
    assert 0 == result.exit_code, result.output
    return result.stdout


def figures(folder, write, names, *options, **more):
    """Return the names in the report, and its figures."""
    report = json.loads(replay(folder, write, names, "--json", *options, **more))
    shown = [row.pop("customer") for row in report["customers"]]
    return shown, (report["customers"], report["others"], report["automatic"], report["notes"])


@pytest.mark.parametrize("write", [as_csv, as_json, as_nginx])
@pytest.mark.parametrize(
    "names",
    [
        ("Straße GmbH", "株式会社" * 10, "🦊", 'a, "b" [EU]\\', "Ωμέγα"),
        ("rené", "rene", "RENE", "rene\u0301", "id:rene"),
        ("10.0.0.1", "dead::beef", "1.2.3.4:80", "ip:10.0.0.1", "10.0.0.2"),
        (" ben", "ben ", "ben", "b\x1b[2J\tn", "b\x00\x85n"),
        tuple("long name " * 20 + end for end in "abcde"),
    ],
    ids=["scripts", "alike", "addresses", "spaces and controls", "long"],
)
def test_any_names_give_the_prediction_of_plain_ones(tmp_path, write, names):
    plain, expected = figures(tmp_path, write, PLAIN)
    assert ([names[PLAIN.index(name)] for name in plain], expected) == figures(tmp_path, write, names)


@pytest.mark.parametrize("write", [as_csv, as_json, as_nginx])
def test_overlong_names_and_bytes_that_are_not_utf8_stay_apart(tmp_path, write):
    names = ("a b " * 300 + "c", "a b " * 300 + "d", "b\udc81", "b\udc8d", "M\udcfcller")
    assert figures(tmp_path, write, PLAIN)[1] == figures(tmp_path, write, names)[1]


def test_a_stray_byte_elsewhere_in_the_line_leaves_the_name_alone(tmp_path):
    (tmp_path / "log").write_bytes("time,customer,agent\n1798252939,Straße,".encode() + b"\xff\n")
    assert ["Straße"] == [hit.customer for hit in read_logs([tmp_path / "log"], ReadOptions()).untimed]


def test_the_text_has_the_names_with_control_characters_escaped(tmp_path):
    text = replay(tmp_path, as_json, ("Straße GmbH", "b\ud800", *PLAIN[2:4], "a\x1b[2J\nb"))
    assert text.startswith("a\\x1b[2J\\nb made 4 others wait")
    assert {"Straße GmbH", "b\\ud800"} <= {line.split("  ")[0] for line in text.splitlines()}


@pytest.mark.parametrize("write", [as_csv, as_nginx])
@pytest.mark.parametrize("name", ["Straße GmbH", "10.0.0.1", "long name " * 20 + "a", "sk-live-0123456789"])
def test_the_config_applies_to_a_customer_of_any_name(tmp_path, write, name):
    def predicted(flooder, configured):
        (tmp_path / "config.toml").write_text(f'[inbound.customers."{configured}"]\nrps = 1\n', encoding="utf-8")
        return figures(tmp_path, write, (*PLAIN[:4], flooder), "--config", str(tmp_path / "config.toml"))[1]

    assert predicted("scraper", "nobody") != predicted("scraper", "scraper") == predicted(name, name)


@pytest.mark.parametrize("write", [as_csv, as_nginx])
@pytest.mark.parametrize("path", ["/straße/出力", "/my files/x", "/reports/2024"])
def test_the_config_applies_to_a_path_of_any_spelling(tmp_path, write, path):
    def predicted(sent, configured):
        config = f'[inbound]\nmax_concurrent = 2\n[[inbound.routes]]\npath = "{configured}"\nexempt = true\n'
        (tmp_path / "config.toml").write_text(config, encoding="utf-8")
        return figures(tmp_path, write, PLAIN, "--config", str(tmp_path / "config.toml"), path=sent)[1]

    assert predicted("/export", "/other") != predicted("/export", "/export") == predicted(path, path)
