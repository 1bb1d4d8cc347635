"""The reference pages say what the code says."""

import pytest

import ezthrottle_provider
import testsupport.frameworks.django_project  # noqa: F401 - it configures Django
from ezthrottle_provider import cli
from testsupport.helpers import ROOT

from .reference import PAGES, regenerate

pytestmark = pytest.mark.unit


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_generated_reference_is_up_to_date(page):
    text = page.read_text(encoding="utf-8")
    assert regenerate(text) == text, "run: python -m tests.docs.reference"


def test_control_a_changed_help_text_is_noticed(monkeypatch):
    text = (ROOT / "docs/reference/cli.md").read_text(encoding="utf-8")
    monkeypatch.setattr(cli.main.get_command(None, "on"), "help", "Something else.")
    assert regenerate(text) != text


def test_the_python_reference_has_every_exported_name():
    text = (ROOT / "docs/reference/python.md").read_text(encoding="utf-8")
    assert [] == [name for name in ezthrottle_provider.__all__ if f"`{name}" not in text and f" {name}(" not in text]
