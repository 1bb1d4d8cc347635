"""The queue gives each pool its protection."""

import pytest

from ezthrottle_provider.scheduling.flow_table import FlowTable
from ezthrottle_provider.scheduling.seam import Protection

pytestmark = pytest.mark.unit


def test_no_other_thread_can_see_a_pool_before_it_has_its_protection():
    visible = []

    def protect(pool, parking):
        visible.append(list(table.pools))
        return Protection()

    table = FlowTable(unverified_share=0.2, min_cost=0.001, unit="seconds", protect=protect)
    table.resize({"default": 4, "exports": 2})
    assert [[], ["default"]] == visible
