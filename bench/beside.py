"""Rows of this checkout beside the same rows of another: `python -m bench.beside CHECKOUT UNIT...` (root).

Each checkout runs its own unit with the Python of its `.venv`, and the two take turns round by round, so that both
meet the same moods of the machine. `bench/run` has to have installed the peers.
"""

from __future__ import annotations

import argparse
import json
import subprocess
from pathlib import Path

from bench.main import ROOT, UNITS, WITHOUT_UNIFIED
from bench.measure import Row, row, show

# Runs in either checkout, so it relies only on what every version of `bench.measure` has.
_SIDE = """
import functools, importlib, json, os, sys
from bench import measure

interleave, row, figures = measure.interleave, measure.row, {}
parent = os.fdopen(os.dup(1), "w", buffering=1)
os.dup2(2, 1)

def in_turn(arm):
    print("null", file=parent)
    input()
    return arm()

def shared(arms, rounds):
    return interleave({name: functools.partial(in_turn, arm) for name, arm in arms.items()}, rounds)

def noted(name, ours, peer, peer_name, unit, *more):
    figures[name] = ours, unit
    return row(name, ours, peer, peer_name, unit, *more)

measure.interleave, measure.row = shared, noted
importlib.import_module("bench." + sys.argv[1]).measure(int(sys.argv[2]))
print(json.dumps(figures), file=parent)
"""


def compare(other: Path, unit: str, rounds: int) -> list[Row]:
    """Return a unit's rows, with the other checkout as the peer. Raises `RuntimeError`: a side failed."""
    words = [
        *(WITHOUT_UNIFIED if UNITS[unit].has_own_mounts else ()),
        ".venv/bin/python",
        "-c",
        _SIDE,
        unit,
        str(rounds),
    ]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    with subprocess.Popen(words, cwd=ROOT, **pipes) as ours, subprocess.Popen(words, cwd=other, **pipes) as theirs:

        def hear(side: subprocess.Popen[str]) -> dict[str, tuple[list[float], str]] | None:
            if not (line := side.stdout.readline()):
                raise RuntimeError(f"{unit} failed in {ROOT if side is ours else other}")
            return json.loads(line)

        order = [ours, theirs]
        said = {side: hear(side) for side in order}
        while said[ours] is None:
            order.reverse()
            for side in order:
                side.stdin.write("\n")
                said[side] = hear(side)
    return [row(name, mine, said[theirs][name][0], other.name, units) for name, (mine, units) in said[ours].items()]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.beside", description=__doc__)
    parser.add_argument("checkout", type=Path, help="with `make deps` done")
    parser.add_argument("units", nargs="+", choices=UNITS)
    parser.add_argument("--rounds", type=int, default=20)
    given = parser.parse_args()
    print(show([each for unit in given.units for each in compare(given.checkout, unit, given.rounds)]))


if __name__ == "__main__":
    main()
