"""The production test: a real app on a production cluster, judged by its visitors. See docs/production-test.md."""

from __future__ import annotations

import argparse
import os
import signal
import sys

from tests.lab.temporary import remove_abandoned_labs
from tests.production import runner
from tests.production.known_faults import KNOWN_FAULTS
from vagrant.lab.releases import RELEASE_COMMITS, ReleaseNotInHistory
from vagrant.lab.sandbox import ROOT


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.production", description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--steps", type=int, default=30, help="the number of random steps")
    parser.add_argument("--replay", nargs="+", metavar="STEP", help="run these steps instead")
    parser.add_argument(
        "--releases",
        nargs="+",
        default=[runner.CHECKOUT],
        help=f"releases, commits or `{runner.CHECKOUT}`: the first is installed, and each update installs the next",
    )
    parser.add_argument("--history", action="store_true", help="draw only changes of the shop, then restore 25 times")
    parser.add_argument("--one-node", action="store_true", help="omit two nodes, for steps that need only one")
    parser.add_argument("--strict", action="store_true", help="do not excuse the known faults")
    parser.add_argument("--list", action="store_true", help="only print the steps")
    return parser


def _repeat_command(steps: list[str], releases: list[str], options: list[str]) -> str:
    words = ["make test-production", f"REPLAY='{' '.join(steps)}'" if steps else "STEPS=0"]
    if releases != [runner.CHECKOUT]:
        words.append(f"RELEASES='{' '.join(runner.installed_releases(releases, steps))}'")
    return " ".join([*words, f"ARGS='{' '.join(options)}'"] if options else words)


def main() -> int:
    parser = _parser()
    arguments = parser.parse_args()
    if arguments.steps < 0:
        parser.error("--steps must not be negative")
    draw = runner.history_steps if arguments.history else runner.random_steps
    steps = arguments.replay or draw(arguments.seed, arguments.steps)
    try:
        if runner.installed_releases(arguments.releases, steps) != arguments.releases:
            parser.error(f"no step installs {arguments.releases[-1]}: add the step `update`")
    except ValueError as error:
        parser.error(str(error))
    print("Steps:", *steps)
    if arguments.list:
        return 0
    if os.geteuid() != 0:
        parser.error("the test creates namespaces and cgroups. Run: sudo make test-production")
    remove_abandoned_labs()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    log_dir = ROOT / f"build/production/{os.getpid()}"
    try:
        servers = runner.ONE_SERVER if arguments.one_node else runner.THREE_SERVERS
        known_faults = () if arguments.strict else KNOWN_FAULTS
        runner.run(steps, log_dir, releases=arguments.releases, known_faults=known_faults, servers=servers)
    except runner.ProductionFailure as failure:
        print(failure)
        options = ["--strict"] * arguments.strict + ["--one-node"] * arguments.one_node
        print("To repeat it:", _repeat_command(failure.steps, arguments.releases, options))
        return 1
    except ReleaseNotInHistory as error:
        parser.error(f"{error} The releases are: {', '.join([*RELEASE_COMMITS, runner.CHECKOUT])}")
    except KeyboardInterrupt:
        print(f"Interrupted. The logs are in {log_dir}.")
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
