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


@pytest.mark.parametrize(
    ("target", "tool"),
    [("demo", "uvicorn"), ("docs", "mkdocs"), ("lint", "mypy"), ("loadtest", "locust"), ("test", "pytest")],
)
def test_a_target_installs_its_tool(target, tool):
    command = ["make", "--dry-run", "--always-make", target]
    recipe = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    [extra] = re.findall(r"--editable '\.\[(\w+)\]'", recipe)

    assert tool in packages_of(extra)
