"""nginx's usual logs give the same requests as the format that the manual suggests."""

import json
from datetime import UTC, datetime

import pytest

from ezthrottle_provider.replay.log_reader import ReadOptions, read_logs

COMBINED = '203.0.113.7 - - [{end:%d/%b/%Y:%T} +0000] "GET /orders HTTP/1.1" 200 2 "-" "client rt=9"'
FIELDS = {"remote_addr": "203.0.113.7", "request": "GET /orders HTTP/1.1", "status": 200, "request_time": "{s}"}


def as_json(time_field):
    return "{" + json.dumps({time_field: "{end:%FT%T}+00:00", **FIELDS}) + "}"


def read(folder, line):
    ends = [datetime.fromtimestamp(1_798_252_900 + number // 3, UTC) for number in range(60)]
    file = folder / "access.log"
    file.write_text("".join(line.format(end=end, s=f"{0.25 + n % 4:.3f}") + "\n" for n, end in enumerate(ends)))
    log = read_logs([file], ReadOptions())
    return log.hits, log.is_from_proxy, log.coarse, log.broken


@pytest.mark.parametrize(
    "line",
    [
        as_json("time"),
        as_json("@timestamp"),
        COMBINED + ' "{s}"',
        COMBINED + ' "-" "{s}"',
        COMBINED + ' "{s}" "{s}"',
        COMBINED + " rt={s} urt={s}",
        COMBINED + ' "-" rt={s} uct="0.000" uht="{s}" urt="0.000, {s}"',
        COMBINED + " host=shop request_time={s} upstream_response_time=0.000, {s}",
    ],
)
def test_a_usual_format_is_read(tmp_path, line):
    expected = read(tmp_path, COMBINED + " {s}")
    assert 60 == len(expected[0])
    assert expected == read(tmp_path, line)
