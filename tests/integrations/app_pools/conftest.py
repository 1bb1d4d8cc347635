"""A real PostgreSQL, where there is one."""

import pytest

from testsupport.postgres import MISSING, find_programs, postgres_server


@pytest.fixture(scope="session")
def postgres_url():
    if find_programs() is None:
        pytest.skip(MISSING)
    with postgres_server() as url:
        yield url
