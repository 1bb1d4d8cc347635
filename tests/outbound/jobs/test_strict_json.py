"""A number that JSON lacks is refused. It is never sent as ``null``."""

from dataclasses import dataclass
from math import inf, nan

import pytest

from ezthrottle_provider.errors import JobError


@dataclass
class Reading:
    value: float


@pytest.mark.parametrize(
    "data", [{"price": nan}, {"a": [{"b": (None, -inf)}]}, [Reading(inf)], {"set": {nan}}], ids=str
)
def test_nan_and_infinity_are_refused(data, client, destination):
    with pytest.raises(JobError, match="body: contains NaN"):
        client.submit_job(url=destination.url, method="POST", body=data)
    with pytest.raises(JobError, match="metadata: contains NaN"):
        client.submit_job(url=destination.url, metadata={"data": data})
    with pytest.raises(JobError, match="data: contains NaN"):
        client.send_event(destination.url, "measured", data)


def test_null_is_still_sent(client, destination):
    client.queue_and_wait(destination.url, method="POST", body={"a": None, "null": 1.5}, timeout=20)
    assert [b'{"a":null,"null":1.5}'] == [call.body for call in destination.calls]
