"""Run the store's crash test. The exit status is 1 if any round fails."""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sys
from pathlib import Path

from tests.discovery.crash import faults, rounds
from tests.discovery.crash.bugs import BUGS
from tests.discovery.crash.targets import DiscoveryTarget


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.discovery.crash", description=__doc__)
    parser.add_argument("--rounds", type=int, default=500)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument(
        "--first",
        type=int,
        default=0,
        help="number of the first round; each round's faults depend on the seed and its number",
    )
    parser.add_argument("--clients", type=int, default=12)
    parser.add_argument("--max-failed-rounds", type=int, default=10**9, help="stop after this many failed rounds")
    parser.add_argument(
        "--scenario", choices=list(faults.SCENARIOS), default="", help="use this scenario in every round"
    )
    parser.add_argument("--bug", choices=["", *BUGS], default="", help="inject this bug into all members")
    parser.add_argument("--out", type=Path, default=Path("/tmp/crash-test"), help="where to save failed rounds")
    args = parser.parse_args()
    if os.geteuid() != 0:
        sys.exit("the crash test creates network namespaces; run it as root")
    return asyncio.run(_run(DiscoveryTarget(bug=args.bug), args))


async def _run(target: DiscoveryTarget, args: argparse.Namespace) -> int:
    """Run the rounds. On a signal, clean up and print the results so far."""
    report = rounds.CrashTestReport()
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    assert task is not None
    for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        loop.add_signal_handler(signum, task.cancel)
    try:
        await rounds.run(
            target,
            args.rounds,
            args.seed,
            args.out,
            report,
            first=args.first,
            client_count=args.clients,
            max_failed_rounds=args.max_failed_rounds,
            scenario=args.scenario,
        )
    except asyncio.CancelledError:
        print("stopped early")
    print(report.summary())
    return 0 if report.verdict.passed and report.counts["rounds"] == args.rounds else 1


if __name__ == "__main__":
    sys.exit(main())
