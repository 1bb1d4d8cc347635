"""How many requests a second one server answers at most. ``wrk`` sends them, since Python would be too slow."""

import re
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from .setups import Server

CONNECTIONS: Final = 32
_SCRIPT: Final = """request = function()
    return wrk.format("GET", "/", {{Authorization = "Token customer-" .. math.random({customers})}})
end"""


class Rate(NamedTuple):
    per_s: float
    rejected_part: float


def measure_rate(server: Server, *, customers: int, seconds: int) -> Rate:
    with TemporaryDirectory() as folder:
        script = Path(folder, "customers.lua")
        script.write_text(_SCRIPT.format(customers=customers), encoding="utf-8")
        options = ["--threads", "1", "--connections", str(CONNECTIONS), "--duration", str(seconds), "--script", script]
        output = subprocess.check_output(["wrk", *options, f"http://127.0.0.1:{server.port}/"], text=True)

    [requests] = re.findall(r"(\d+) requests in", output)
    [per_s] = re.findall(r"Requests/sec:\s+([\d.]+)", output)
    rejected = sum(map(int, re.findall(r"Non-2xx or 3xx responses: (\d+)", output)))
    return Rate(float(per_s), rejected / int(requests))
