"""Every link between the documents leads somewhere, and the table of contents leads to every page."""

import re

import pytest

from testsupport.helpers import ROOT

from .blocks import MANUAL, PAGES

ALL_PAGES = [
    *PAGES,
    "ARCHITECTURE.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
    "CHANGELOG.md",
    "examples/README.md",
    "examples/fleet/README.md",
    "loadtests/README.md",
]


def text_of(page: str) -> str:
    """Return a page without its code."""
    return re.sub(r"^```.*?^```$", "", (ROOT / page).read_text(encoding="utf-8"), flags=re.DOTALL | re.MULTILINE)


def links_of(page: str) -> set[str]:
    """Return where a page leads to, as paths from the root with their anchors; not other people's pages."""
    found = re.findall(r"\]\(([^)\s]+)\)", text_of(page))
    here = (ROOT / page).parent
    paths = {(link.partition("#") if link[0] != "#" else (page.rpartition("/")[2], "#", link[1:])) for link in found}
    return {
        f"{(here / path).resolve().relative_to(ROOT).as_posix()}{sharp}{anchor}"
        for path, sharp, anchor in paths
        if "://" not in path
    }


def anchors_of(page: str) -> set[str]:
    """Return the anchors of a page's headings, as GitHub makes them."""
    headings = re.findall(r"^#+ (.+)$", text_of(page), flags=re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", ALL_PAGES)
def test_no_link_is_broken(page: str) -> None:
    for link in links_of(page):
        path, _, anchor = link.partition("#")
        assert (ROOT / path).exists(), link
        assert not anchor or anchor in anchors_of(path), link


def test_the_table_of_contents_leads_to_every_page() -> None:
    linked = {link.partition("#")[0] for link in links_of("docs/README.md")}
    assert set() == set(MANUAL) - linked - {"docs/README.md"}


def test_architecture_names_only_existing_modules():
    page = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8")
    paths = re.findall(r"\w+/[\w/]+\.(?:py|lua|toml)", page)
    folders = (ROOT / "ezthrottle_provider", ROOT)
    assert paths
    assert [] == [path for path in paths if not any((folder / path).exists() for folder in folders)]
