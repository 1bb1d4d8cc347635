"""Each extra is enough for its feature, and a feature whose extra is missing names the one that helps."""

import re
from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest

from tests.packaging.environments import make_environment, run
from testsupport.helpers import ROOT
from testsupport.marks import extended_except

pytestmark = pytest.mark.slow

Installed = Callable[[str], Path]

OPEN_CLIENT = "from ezthrottle_provider import EZThrottle; EZThrottle(config='ezthrottle.toml')"
TWO_WORKERS = """
import subprocess, sys
from ezthrottle_provider import EZThrottle

second_worker = '''
from ezthrottle_provider import EZThrottle
with EZThrottle() as client:
    client.submit_job(url="http://127.0.0.1/never-sent", retry_at=4_000_000_000_000)
'''
with EZThrottle() as client:
    subprocess.run([sys.executable, "-c", second_worker], check=True)
    assert 1 == client.waiting
"""

# `gateway` and `fast` need packages that the environment of this run lacks; ``test_versions`` installs them.
USES = {
    "outbound": TWO_WORKERS,
    "server": "import ezthrottle_provider.job_server.app",
    "metrics": "import ezthrottle_provider.metrics",
    "otel": "import ezthrottle_provider.otel",
    "redis": "from ezthrottle_provider.redis_client.errors import load_redis_py; load_redis_py()",
    "demo": "import ezthrottle_provider.demo.pooled, starlette_ezthrottle, uvicorn",
    "starlette": "import starlette_ezthrottle",
    "django": "import django_ezthrottle.middleware",
    "flask": "import flask_ezthrottle",
    "gunicorn": "import gunicorn_ezthrottle.dispatcher.server, gunicorn_ezthrottle.provider_link",
}


@pytest.fixture(scope="module")
def installed(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Installed:
    """Returns the ``bin`` folder of an environment with the wheel and one extra, or none for an empty name."""

    @cache
    def install(extra: str) -> Path:
        return make_environment(tmp_path_factory.mktemp("extra"), wheel, extras=frozenset({extra})) / "bin"

    return install


@pytest.mark.parametrize("extra", extended_except(USES, "outbound", "server"))
def test_an_extra_alone_is_enough_and_the_core_is_not(installed: Installed, extra: str, tmp_path: Path) -> None:
    run([installed(extra) / "python", "-c", USES[extra]], cwd=tmp_path)
    with pytest.raises(AssertionError, match=r"No module named|pip install"):
        run([installed("") / "python", "-c", USES[extra]], cwd=tmp_path)


@pytest.mark.parametrize(
    ("present", "command", "missing"),
    [
        ("", ["ezthrottle", "worker", "--drain"], "outbound"),
        ("outbound", ["ezthrottle", "serve"], "server"),
        ("outbound", ["ezthrottle", "worker", "--drain"], "redis"),
        ("outbound", ["python", "-c", OPEN_CLIENT], "redis"),
    ],
)
def test_the_error_names_the_extra_that_is_missing(
    installed: Installed, present: str, command: list[str], missing: str, tmp_path: Path, free_port: int
) -> None:
    (tmp_path / "ezthrottle.toml").write_text(f'[outbound]\nstore = "redis://127.0.0.1:{free_port}"\nplaintext = true')
    program, *arguments = command
    with pytest.raises(AssertionError, match=re.escape(f'pip install "/path/to/clone[{missing}]"')):
        run([installed(present) / program, *arguments], cwd=tmp_path)


def test_nothing_tells_users_to_install_by_a_name_or_address_that_does_not_exist() -> None:
    # A name after a slash is a folder, one before " @ " has its source, and "git+URL" is a placeholder.
    by_name = re.compile(r"""(pip install|uv add) [^`\n]*((?<!/)ezthrottle[-_]provider(?!\S* @ )|git\+(?!URL))""")
    assert by_name.search('pip install "ezthrottle-provider[redis]"')
    assert by_name.search('uv add "ezthrottle-provider[redis] @ git+https://example.com/ezthrottle-provider"')

    files = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*/Dockerfile")]
    for folder in ("ezthrottle_provider", "integrations", "examples"):
        files.extend((ROOT / folder).rglob("*.py"))
    assert [] == [path for path in files if by_name.search(path.read_text(encoding="utf-8"))]
