"""The tables of the stages and of the planted faults name things that exist."""

import pytest

from tests.faults import FAULTS, applies
from tests.stages import HERE, SAMPLES, SLOW_FOLDERS
from testsupport.helpers import ROOT


def test_each_path_of_the_second_stage_exists():
    assert [] == [name for name in SLOW_FOLDERS if not (HERE / name).is_dir()]


@pytest.mark.parametrize("file", SAMPLES)
def test_each_sample_names_a_test(file):
    source = (HERE / file).read_text(encoding="utf-8")
    assert [] == [name for name in SAMPLES[file] if f"def {name.partition('[')[0]}" not in source]


@pytest.mark.extended  # a change to one of these lines need not update the table at once
def test_each_planted_fault_still_applies():
    assert [] == [fault.name for fault in FAULTS if not applies(fault, ROOT)]
