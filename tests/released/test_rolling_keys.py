"""The counts of quotas with a key outlast a worker of the latest release that uses the same file or Redis."""

from pathlib import Path

import pytest

from .containers import Container, Site
from .programs import TODAY


def log_in(site: Site, *containers: Container) -> list[int]:
    """The key has a quota of 3."""
    return [site.client.get(container.url + "/login").status_code for container in containers]


@pytest.mark.parametrize("has_redis", [True, False])
def test_a_key_keeps_its_count_through_a_rollback(site: Site, released: Path, has_redis: bool) -> None:
    if not has_redis:
        del site.options["redis_url"]
    new = site.start(TODAY, "volume")
    assert [200, 200] == log_in(site, new, new)
    new.stop()

    old = site.start(released, "volume")
    site.ask(old.url)
    old.stop()

    new = site.start(TODAY, "volume")
    assert [200, 429] == log_in(site, new, new)
    assert "Traceback" not in old.program.output


def test_both_versions_count_a_key_together_in_redis(site: Site, released: Path) -> None:
    old, new = (site.start(version) for version in (released, TODAY))
    assert [200, 200, 200, 429, 429] == log_in(site, old, new, old, new, old)


def test_both_versions_count_a_key_together_in_a_file(site: Site, released: Path) -> None:
    del site.options["redis_url"]
    old, new = (site.start(version, "volume") for version in (released, TODAY))
    assert [200, 200, 200, 429] == log_in(site, old, new, old, new)
