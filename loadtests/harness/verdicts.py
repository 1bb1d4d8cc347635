"""``verdicts.json``: the last release's verdict on each simulated seed, as one character from ``FIRST_UNSEEN`` on."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from testsupport.judge import Judgement
from testsupport.simulation.random_scenarios import FIRST_UNSEEN

__all__ = ["Verdicts", "read_verdicts", "write_verdicts"]

type Verdicts = Mapping[str, Sequence[Judgement]]
"""By row, in the order of the seeds."""

_PATH: Final = Path(__file__).parents[1] / "verdicts.json"
_SIGNS: Final = {True: "+", False: "-", None: "?"}
_MEANINGS: Final = {sign: is_right for is_right, sign in _SIGNS.items()}


def read_verdicts(path: Path = _PATH) -> tuple[str, Verdicts]:
    """Return the commit and its verdicts, which have no figures."""
    stored = json.loads(path.read_text(encoding="utf-8"))
    verdicts = {
        row: [Judgement(seed, _MEANINGS[sign], {}) for seed, sign in enumerate(signs, FIRST_UNSEEN)]
        for row, signs in stored["rows"].items()
    }
    return stored["commit"], verdicts


def write_verdicts(commit: str, verdicts: Verdicts, path: Path = _PATH) -> None:
    """Replace all rows, so that the file never mixes commits."""
    rows = {row: "".join(_SIGNS[one.is_right] for one in judgements) for row, judgements in verdicts.items()}
    path.write_text(json.dumps({"commit": commit, "rows": rows}, indent=2) + "\n", encoding="utf-8")
