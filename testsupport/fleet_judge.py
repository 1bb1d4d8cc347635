"""The judge of a fleet: a row of ``judge.py`` must go as well on N servers with Redis as with N workers in one server.

python -m testsupport.fleet_judge SERVERS FIRST_SEED SEEDS ROW ...
"""

import sys

from testsupport.fleets import Layout
from testsupport.judge import judge_row, lost_and_won


def compare(row, servers, seeds):
    """Return the judgements on one server, and those on the fleet."""
    return [judge_row(row, seeds, layout=Layout(servers, has_redis)) for has_redis in (False, True)]


def main(servers, first, count, *rows):
    for row in rows:
        one, many = compare(row, int(servers), range(int(first), int(first) + int(count)))
        lost, won = lost_and_won(one, many)
        right = [sum(bool(judgement.is_right) for judgement in judgements) for judgements in (one, many)]
        print(f"{row} on {servers}: {right[0]} > {right[1]} of {count} are right; lost {lost}, won {won}", flush=True)
        for before, after in zip(one, many, strict=True):
            if after.seed in lost:
                print(f"  {before.figures}\n  {after.figures}")


if __name__ == "__main__":
    main(*sys.argv[1:])
