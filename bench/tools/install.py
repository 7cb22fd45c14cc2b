"""Compare installation with another commit: `python -m bench.tools.install COMMIT` (requires root).

Measures a first `make up`, idle memory, and `make up` after a small change. HEAD and the other commit alternate, each
time on a new node with empty caches. Debian packages stay installed on the host.
"""

from __future__ import annotations

import argparse
import time

from bench.idle import SETTLE_S, platform_processes
from bench.measure import pss_mib
from vagrant.lab.sandbox import ROOT, Sandbox, open_sandbox, sh

METRIC_NAMES = ("make up, s", "idle PSS, MiB", "make up after a change in hostd, s")


def measure_make_up_s(lab: Sandbox) -> float:
    started_s = time.monotonic()
    lab.run("make", "-C", "checkout", "up", timeout_s=1800)
    return time.monotonic() - started_s


def measure_commit(commit: str) -> tuple[float, float, float]:
    """Return the `METRIC_NAMES` of a commit."""
    with open_sandbox() as lab:
        checkout = lab.directory / "checkout"
        sh("git", "clone", "-q", str(ROOT), str(checkout))
        sh("git", "-C", str(checkout), "checkout", "-q", commit)
        lab.environment["HOSTD_CACHE_DIR"] = str(lab.directory / "cache")
        first_s = measure_make_up_s(lab)
        time.sleep(SETTLE_S)
        idle_mib = sum(pss_mib(process.pid) for process in platform_processes(lab))
        with (checkout / "hostd/daemon.py").open("a") as file:
            file.write("# changed\n")
        return first_s, idle_mib, measure_make_up_s(lab)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.tools.install", description=__doc__)
    parser.add_argument("commit")
    parser.add_argument("--rounds", type=int, default=2)
    args = parser.parse_args()
    for _ in range(args.rounds):
        for name, head_value, other_value in zip(
            METRIC_NAMES, measure_commit("HEAD"), measure_commit(args.commit), strict=True
        ):
            print(f"{name}: {head_value:.1f} vs. {other_value:.1f} = {head_value / other_value:.2f}", flush=True)


if __name__ == "__main__":
    main()
