"""The benchmark of the compiled build measures its wheel and not the source, or says why it cannot."""

from __future__ import annotations

from pathlib import Path
from pkgutil import resolve_name

import pytest

from loadtests import bench_compiled
from loadtests.harness.builds import call_with_packages
from loadtests.harness.reports import SKIPPED


def test_it_is_skipped_without_a_compiler(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("CC", "/no/such/compiler")
    with pytest.raises(SystemExit) as ended:
        bench_compiled.measure(bench_compiled.FULL)
    assert SKIPPED == ended.value.code
    assert "C compiler" in capsys.readouterr().out


def test_the_given_packages_replace_the_source(tmp_path: Path) -> None:
    (tmp_path / "ezthrottle_provider.py").write_text('__version__ = "of the wheel"')
    assert "of the wheel" == call_with_packages(tmp_path, resolve_name, "ezthrottle_provider:__version__")


def test_a_source_tree_brings_its_own_framework_packages(tmp_path):
    (tmp_path / "integrations").mkdir()
    (tmp_path / "integrations" / "starlette_ezthrottle.py").write_text("policy = 'of the release'")

    assert "of the release" == call_with_packages(tmp_path, resolve_name, "starlette_ezthrottle:policy")
