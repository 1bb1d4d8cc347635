"""The limiters that are compared do their work: one that is off would look cheap."""

from contextlib import closing

import pytest

from loadtests.harness.limiters.cost import Client
from loadtests.harness.limiters.setups import FRAMEWORKS, Framework, Setup, serving

pytestmark = [pytest.mark.slow, pytest.mark.extended]


@pytest.mark.parametrize("framework", FRAMEWORKS, ids=lambda framework: framework.name)
@pytest.mark.parametrize(("limiter", "expected"), [("none", False), ("peer", True), ("ours", True)])
def test_only_an_app_with_a_limiter_enforces_a_quota(framework: Framework, limiter: str, expected: bool) -> None:
    with serving(Setup(framework, limiter), quota="5/hour") as server, closing(Client(server)) as client:
        assert expected == client.enforces_quota(5)
