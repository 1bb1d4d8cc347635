"""Every block of code in the documents runs, as a reader would paste it."""

from collections.abc import Callable

import pytest

from testsupport.helpers import ROOT

from .blocks import PAGES, SERVER_PAGES, SPECIAL, blocks_of


@pytest.mark.slow
@pytest.mark.parametrize("page", [page for page in PAGES if page not in SERVER_PAGES])
def test_every_block_of_a_page_runs(page: str, read_page: Callable[[str, str], None]) -> None:
    read_page(page, (ROOT / page).read_text(encoding="utf-8"))


def test_each_special_block_occurs_once_on_its_page() -> None:
    blocks = [block for page in PAGES for block in blocks_of(page, (ROOT / page).read_text(encoding="utf-8"))]
    found = {key: sum(key[0] == block.page and key[1] in block.code for block in blocks) for key in SPECIAL}
    assert dict.fromkeys(SPECIAL, 1) == found


@pytest.mark.slow
@pytest.mark.parametrize(
    ("language", "code", "reported"),
    [
        ("python", "import ezthrottle_provider\nezthrottle_provider.FairQueue", '"page.md", line 4'),
        ("toml", "[inbound]\nmax_wait_s = 1", "max_wait_s"),
        ("bash", "pip install '../ezthrottle-provider[speed]'", "no such extra"),
        ("bash", "pip install '../ezthrottle[redis]'", "the clone is not in"),
        ("bash", "pip install 'ezthrottle-provider[redis]'", "not on PyPI"),
        ("bash", "ezthrottle check --quickly", "--quickly"),
        ("bash", "curl http://localhost:8000/", "page.md:3"),
        ("bash", "uvicorn nothing:app", "nothing"),
    ],
)
def test_an_error_in_a_code_block_is_found(
    language: str, code: str, reported: str, read_page: Callable[[str, str], None]
) -> None:
    with pytest.raises(Exception, match=reported):
        read_page("page.md", f"# A page\n```{language}\n{code}\n```\n")


@pytest.mark.slow
def test_calls_to_example_hosts_go_to_loopback(read_page: Callable[[str, str], None]) -> None:
    python = 'import httpx\nassert "/report" == httpx.get("https://api.example.com/report").json()["path"]'
    bash = "curl https://api.example.com/report | grep report"
    read_page("page.md", f"```python\n{python}\n```\n\n```bash\n{bash}\n```\n")
