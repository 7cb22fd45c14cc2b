"""`make up` from nothing, idle memory, and `make up` after a small change: `python -m bench.install COMMIT` (root).

HEAD and the other commit take turns, each time on a new node with empty caches. The host keeps its Debian packages.
"""

from __future__ import annotations

import argparse
import time

from bench.idle import SETTLE_S, processes
from bench.measure import pss_mib
from vagrant.lab.sandbox import ROOT, Sandbox, make_sandbox, sh

FIGURES = ("make up, s", "idle PSS, MiB", "make up after a change in hostd, s")


def up_s(lab: Sandbox) -> float:
    began_s = time.monotonic()
    lab.run("make", "-C", "checkout", "up", timeout_s=1800)
    return time.monotonic() - began_s


def measure(commit: str) -> tuple[float, float, float]:
    """Return the `FIGURES` of a commit."""
    with make_sandbox() as lab:
        checkout = lab.directory / "checkout"
        sh("git", "clone", "-q", str(ROOT), str(checkout))
        sh("git", "-C", str(checkout), "checkout", "-q", commit)
        lab.environment["HOSTD_CACHE_DIR"] = str(lab.directory / "cache")
        first_s = up_s(lab)
        time.sleep(SETTLE_S)
        idle_mib = sum(pss_mib(each.pid) for each in processes(lab))
        with (checkout / "hostd/daemon.py").open("a") as file:
            file.write("# changed\n")
        return first_s, idle_mib, up_s(lab)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.install", description=__doc__)
    parser.add_argument("commit")
    parser.add_argument("--rounds", type=int, default=2)
    given = parser.parse_args()
    for _ in range(given.rounds):
        for name, ours, theirs in zip(FIGURES, measure("HEAD"), measure(given.commit), strict=True):
            print(f"{name}: {ours:.1f} beside {theirs:.1f} = {ours / theirs:.2f}", flush=True)


if __name__ == "__main__":
    main()
