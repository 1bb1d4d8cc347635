"""``ezthrottle replay`` says which field it took for the customer, and names the other candidates."""

import json

import pytest
from click.testing import CliRunner

from ezthrottle_provider.cli import main

TIME = "2026-12-22T08:33:40.120Z"
COMBINED = '192.0.2.1 - {} [22/Dec/2026:08:33:40 +0000] "GET / HTTP/1.1" 200 5 "-" "curl"'
NOBODY = {"user_agent": "curl", "request_id": "7", "team": None}


def as_json(**fields):
    return json.dumps({"time": TIME, "path": "/", "duration_ms": 5, **fields})


# Each has the lines, the options, the fields that are taken, and the other candidates.
LOGS = {
    "JSON": ([as_json(org_id="acme", user_id=1, **NOBODY)], [], ["user_id"], ["org_id"]),
    "chosen": ([as_json(org_id="acme", user_id=1)], ["--customer", "org_id"], ["org_id"], ["user_id"]),
    "nested": ([as_json(auth={"workspaceId": 2, "tenant": "acme"})], [], ["auth.tenant"], ["auth.workspaceId"]),
    "by address": ([as_json(ip="192.0.2.1", organisation="acme")], [], ["ip"], ["organisation"]),
    "none taken": ([as_json(client_id="acme")], [], [], ["client_id"]),
    "none at all": ([as_json(**NOBODY)], [], [], []),
    "in a later line": ([as_json(user=1), as_json(user=2, company="acme")], [], ["user"], ["company"]),
    "CSV": (["time,Org ID,User ID,path", f"{TIME},acme,1,/"], [], ["User ID"], ["Org ID"]),
    "Caddy": (
        [as_json(request={"remote_ip": "192.0.2.1", "headers": {"X-Org-Id": ["acme"]}})],
        [],
        ["request.remote_ip"],
        ["request.headers.X-Org-Id"],
    ),
    "combined": ([COMBINED.format(user) for user in ("-", "ada", "-")], [], ["remote_addr", "remote_user"], []),
    "nginx": (
        ["ada acme 1798252900.123 0.005"],
        ["--format", "$remote_user $http_x_tenant_id $msec $request_time"],
        ["remote_user"],
        ["http_x_tenant_id"],
    ),
    "Apache": (
        ["192.0.2.1 acme [22/Dec/2026:08:33:40 +0000]"],
        ["--format", "%h %{X-Account}o %t"],
        ["remote_addr"],
        ["upstream_http_x_account"],
    ),
    "AWS": (
        [f'http {TIME} app/shop 192.0.2.1:80 10.0.0.1:80 0.001 0.005 0.001 200 200 1 1 "GET http://shop/ HTTP/1.1"'],
        [],
        ["client"],
        [],
    ),
}


@pytest.mark.parametrize("name", LOGS)
def test_both_outputs_name_the_field_and_candidates_that_can_be_chosen(name, tmp_path):
    lines, options, taken, others = LOGS[name]
    (path := tmp_path / "access.log").write_text("\n".join(lines))

    def replay(*more):
        return CliRunner().invoke(main, ["replay", str(path), *options, *more]).stdout

    report = json.loads(replay("--json"))
    assert (taken, others) == (report["customer_fields"], report["other_customer_fields"])

    [line] = [line for line in replay().splitlines() if line.startswith("Customer ")]
    source, _, candidates = line.partition("The log also has ")
    assert all(field in source for field in taken or ["no known field"])
    assert ", ".join(others) == candidates.removesuffix(": choose with --customer")

    for other in others:
        assert other in json.loads(replay("--json", "--customer", other))["customer_fields"]
