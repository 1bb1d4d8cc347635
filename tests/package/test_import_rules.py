"""Tests may import the benchmarks, and both may import ``testsupport``. Nothing imports the other way."""

from graphlib import TopologicalSorter

import pytest

from tests.package.sources import imports_of
from testsupport.helpers import ROOT

pytestmark = pytest.mark.slow

FOLDERS = ("testsupport", "loadtests", "tests")


@pytest.fixture(scope="module")
def imports():
    """The modules of the three folders that each of their modules imports."""
    paths = [path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py")]
    modules = {".".join(path.relative_to(ROOT).with_suffix("").parts): path for path in paths}

    graph = {}
    for module, path in modules.items():
        names = imports_of(path.read_text(encoding="utf-8"), parent_of(module))
        graph[module] = modules.keys() & {*names, *map(parent_of, names)}
    return graph


def parent_of(name):
    return name.rpartition(".")[0]


def level_of(module):
    return FOLDERS.index(module.partition(".")[0])


def pairs(graph):
    return [(module, target) for module, targets in graph.items() for target in targets]


def test_no_folder_imports_from_a_higher_one(imports):
    assert [] == [(module, target) for module, target in pairs(imports) if level_of(target) > level_of(module)]


def test_nothing_imports_a_test_module_or_a_conftest(imports):
    assert [] == [(module, target) for module, target in pairs(imports) if ".test_" in target or "conftest" in target]


def test_imports_have_no_cycle(imports):
    assert set(imports) == set(TopologicalSorter(imports).static_order())
