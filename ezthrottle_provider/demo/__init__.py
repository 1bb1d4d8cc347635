"""``ezthrottle demo``: one customer floods a real server, and fair queues keep the others fast.

It has four acts: no flood, no limiter, one shared queue, fair queues. Three processes run, so that none slows another:
this one draws, ``load`` plays the customers, and ``server`` is the API, restarted for each act. Read ``roles`` (the
customers), ``acts`` (runs an act and measures it), ``verdict`` (judges the result), then ``display`` and ``table``
(show it). ``playground`` is ``--serve``. Needs the extra ``demo`` (Starlette, uvicorn); all connections stay on
127.0.0.1.
"""

from __future__ import annotations

import importlib.util
import json
from functools import partial
from typing import Final

from rich.console import Console

from .acts import ACTS, Act, ActResult, DemoError, play
from .display import Stage, stage_for
from .playground import playground
from .roles import FLOOD, IMPORTER, MAX_QUEUE, QUIET, SLOTS, TIERS
from .table import results
from .verdict import DemoVerdict, judge

__all__ = ["DEFAULT_SECONDS", "perform", "run"]

DEFAULT_SECONDS: Final = 30.0
_SHORTEST_S: Final = 4.0
_LONGEST_S: Final = 45.0  # with the starts of four servers and the last answers of each act, less than a minute

_INTERRUPTED: Final = 130  # what shells report for a command that ctrl-C ended
_NEEDS: Final = ("starlette", "uvicorn")

_WHAT_NEXT: Final = f"""
The only difference between act 1 and act 3 is this line (customer_of returns the customer of a key):

  app.add_middleware(FairQueueMiddleware, identify="header:x-api-key",
                     resolve=customer_of, max_concurrent={SLOTS},
                     max_queue={MAX_QUEUE}, tiers={json.dumps(TIERS)})

To try this API yourself: ezthrottle demo --serve
"""


def run(*, serve: bool = False, port: int = 8000, seconds: float = DEFAULT_SECONDS, plain: bool = False) -> int:
    """Run the demo; return 0 if fair queues kept the others fast, 1 if not, 2 if it could not run, 130 after ctrl-C.

    It takes about ``seconds`` (4 to 45). ``plain`` prints lines instead of a live table, which is the default without a
    terminal. With ``serve`` only the API runs, on ``port`` (0: any free one), until ctrl-C.
    """
    errors = Console(stderr=True, highlight=False, markup=False, soft_wrap=True)
    missing = [name for name in _NEEDS if importlib.util.find_spec(name) is None]
    if missing:
        errors.print(f'The demo needs {" and ".join(missing)}. Run: pip install "ezthrottle-provider[demo]"')
        return 2
    try:
        if serve:
            return playground(Console(highlight=False), port=port)
        with stage_for(plain=plain) as stage:
            stage.console.print(_introduction())
            tallies, verdict = perform(stage, seconds=min(_LONGEST_S, max(_SHORTEST_S, seconds)))
        _epilogue(stage.console, tallies, verdict)
        if not verdict.held:
            errors.print(f"The fair queues did not pass this run. {verdict.hint}")
        return 0 if verdict.held else 1
    except DemoError as error:
        errors.print(str(error))
        return 2
    except KeyboardInterrupt:
        errors.print("Interrupted. All processes of the demo have ended.")
        return _INTERRUPTED


def perform(stage: Stage, *, seconds: float) -> tuple[dict[Act, ActResult], DemoVerdict]:
    """Run and judge all acts, and show them on a ``Stage``; raises ``DemoError``."""
    tallies: dict[Act, ActResult] = {}
    for act in ACTS:
        stage.begin(act, tallies)
        tallies[act] = play(act, seconds=act.part * seconds, progress=partial(stage.progress, act))
        stage.end(act, tallies[act])
    return tallies, judge(tallies)


def _introduction() -> str:
    weights = {tier: terms["weight"] for tier, terms in TIERS.items()}
    quiet = ", ".join(f"{role.name} ({role.tier})" for role in QUIET)
    return f"""\
[bold]One customer floods an API. How fast is it for the others?[/bold]

A real uvicorn server on 127.0.0.1 serves an API with a simulated database: a query takes 10-30 ms while \
{SLOTS} or fewer run at once, and longer when there are more.

  {quiet}: quiet customers, {QUIET[0].per_s:.0f} requests/s each
  {FLOOD.name} ({FLOOD.tier}): a script out of control, {FLOOD.connections} connections without a pause
  {IMPORTER.name} ({IMPORTER.tier}): a large job of a paying customer, {IMPORTER.connections} connections

Free customers have weight {weights["free"]}, pro customers weight {weights["pro"]}; only fair queues use the weights.
"""


def _epilogue(console: Console, tallies: dict[Act, ActResult], verdict: DemoVerdict) -> None:
    console.print()
    console.print(results(tallies))
    console.print(f"\n{verdict.sentence}", style="bold" if verdict.held else "")
    if verdict.held:
        console.print(_WHAT_NEXT, markup=False, soft_wrap=True)
