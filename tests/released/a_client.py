"""A program with a client of its own, of the version that it imports: ``python a_client.py OPTIONS``, as JSON.

It prints where it imported the package from. Then it reads lines, each the name of a method and its arguments, or of an
attribute, and prints the value of each; it ends with its input.
"""

import json
import sys
from dataclasses import asdict
from typing import Any

import ezthrottle_provider
from ezthrottle_provider import EZThrottle

__all__: list[str] = []


def results(client: EZThrottle, ids: list[str], within_s: float) -> list[tuple[int, str, str]]:
    """Wait for jobs, and return how each has ended."""
    found = [client.wait(job_id, timeout=within_s) for job_id in ids]
    return [(result.status_code, result.text, result.reason) for result in found]


def main(options: dict[str, Any]) -> None:
    with EZThrottle(**options) as client:
        print(json.dumps(ezthrottle_provider.__file__), flush=True)
        for line in sys.stdin:
            name, *arguments = json.loads(line)
            if name == "results":
                output: Any = results(client, *arguments)
            else:
                found = getattr(client, name)
                output = found(*arguments) if callable(found) else found
            print(json.dumps(output, default=asdict), flush=True)


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
