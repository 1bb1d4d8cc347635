"""The table of stores goes by module name, so a renamed module would silently stop testing Redis."""

from pathlib import Path

from testsupport.outbound.fixtures import STORES_BY_MODULE

TESTS = Path(__file__).resolve().parents[1]


def test_every_module_in_the_store_table_exists() -> None:
    modules = {path.stem for folder in ("outbound", "job_server") for path in (TESTS / folder).rglob("test_*.py")}
    assert set() == STORES_BY_MODULE.keys() - modules
