"""A target of the Makefile installs the tool that it runs, so that it works as the first command in a new clone."""

import re
import subprocess
import tomllib

import pytest
from packaging.requirements import Requirement

from testsupport.helpers import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]


def packages_of(extra):
    packages = set()
    for requirement in map(Requirement, PROJECT["optional-dependencies"][extra]):
        if requirement.name == PROJECT["name"]:
            packages.update(*map(packages_of, requirement.extras))
        else:
            packages.add(requirement.name)
    return packages


def installed_by(target):
    command = ["make", "--dry-run", "--always-make", target]
    recipe = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    [extra] = re.findall(r"--editable '\.\[(\w+)\]'", recipe)
    return packages_of(extra)


@pytest.mark.parametrize(
    ("target", "tool"),
    [
        ("demo", "uvicorn"),
        ("docs", "mkdocs"),
        ("fleet", "fastapi"),
        ("lint", "mypy"),
        ("loadtest", "locust"),
        ("test", "pytest"),
    ],
)
def test_a_target_installs_its_tool(target, tool):
    assert tool in installed_by(target)


@pytest.mark.parametrize("target", ["demo", "fleet", "loadtest"])
def test_a_target_for_newcomers_does_not_install_what_the_tests_need(target):
    assert "pytest" not in installed_by(target)
