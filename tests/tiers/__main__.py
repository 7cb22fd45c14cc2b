"""Run one tier of the test suite. Options that are not listed here go to pytest.

The release gate `test-all` and the tier `long-tests` resume: they omit the files that have already passed, unless
anything in the checkout has changed since. The output of each pytest process is kept in build/test-results.
"""

from __future__ import annotations

import argparse
import fcntl
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import pytest

from release_builder import gate
from tests.support import machine
from tests.support.results import FileResult
from tests.tiers import report
from tests.tiers.affected import UnknownRevision, changed_files, is_affected
from tests.tiers.batches import BatchProcess, FileBatch, run_batches, split_into_batches
from tests.tiers.history import ResultStore, read_durations, save_durations
from tests.tiers.parts import GATE, PARTS_BY_NAME, TEST_VARIABLES, TIERS
from vagrant.lab.sandbox import ROOT

RESUMING_TIERS = (GATE, "long-tests")
COVERAGE_PARTS = ("logic", "isolation", "integration")
"""The parts that `--coverage` measures. That doubles their CPU time, so it is done only for a release."""
COVERAGE_FLOOR_PERCENT = 88
PYTEST_COMMAND = (sys.executable, "-m", "pytest", "-p", "tests.tiers.plugin", "-m", "")
"""The empty marker expression replaces the default one in pyproject.toml. The plugin selects the tests instead."""
EXIT_INTERRUPTED = 130

PathsByPart = Mapping[str, Sequence[str]]
ResultsByPart = dict[str, list[FileResult]]


class RunRefused(Exception):
    """No test can start. The message says why."""


def collect_files(root: Path, part_names: Sequence[str], pytest_options: Sequence[str]) -> PathsByPart:
    """Return the files of each part. Raises `RunRefused` if pytest fails, as it does for a file with a bad import."""
    with tempfile.NamedTemporaryFile("r") as listing:
        options = ["--collect-only", "-qq", f"--listing-file={listing.name}", *(f"--part={n}" for n in part_names)]
        command = [*PYTEST_COMMAND, *pytest_options, *options]
        result = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
        if result.returncode not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
            raise RunRefused(f"pytest cannot collect the tests:\n{result.stdout[-6000:]}{result.stderr}")
        paths_by_part = json.load(listing)
    return {name: paths_by_part.get(name, []) for name in part_names}


def select_files(root: Path, all_paths: PathsByPart, part_names: Sequence[str], since: str) -> PathsByPart:
    """Return the files of the named parts. With `since`, keep those that the changes since that revision can affect."""
    selected = {name: all_paths[name] for name in part_names}
    if since:
        changed_names = changed_files(root, since)
        for name, paths in selected.items():
            selected[name] = [path for path in paths if is_affected(root, path, changed_names)]
    return {name: paths for name, paths in selected.items() if paths}


def without_avoidable_skips(results: Sequence[FileResult]) -> list[FileResult]:
    """Return the results that may count as passed, and print why each of the others does not.

    A file does not count if it skipped a test for a reason that the maintainer can remove, such as a shallow clone.
    Otherwise a release could omit that test, and the next run would not repeat it after the reason was removed.
    """
    avoidable_reasons = {fact.reason for fact in machine.REQUIRED_FOR_RELEASE}
    accepted_results = []
    for result in results:
        reasons = sorted(avoidable_reasons.intersection(result.skip_reasons))
        for reason in reasons:
            print(f"{result.path} does not count for a release, because it {reason}.")
        if not reasons:
            accepted_results.append(result)
    return accepted_results


class TierRun:
    """One run of a tier in the checkout `root`."""

    def __init__(self, root: Path, arguments: argparse.Namespace, pytest_options: Sequence[str]) -> None:
        self._root = root
        self._arguments = arguments
        self._pytest_options = pytest_options
        self._log_dir = root / "build/test-results" / arguments.tier
        self._started_s = time.monotonic()
        self._problems: list[str] = []
        self.interrupted = threading.Event()
        # An option for pytest can select some of a file's tests, and a variable can make a test shorter.
        # Such a result must not stand for the whole file.
        self._overrides = [*pytest_options, *(name for name in TEST_VARIABLES if os.environ.get(name))]
        self._runs_whole_files = not self._overrides

    def run(self) -> bool:
        """Run the tests, print a report that ends in a summary line, and return whether all have passed.

        Raises:
            RunRefused: The tests cannot be collected, or the same tier is already running in this checkout.
            UnknownRevision: `--since` names no revision.
        """
        arguments = self._arguments
        all_paths = collect_files(self._root, TIERS[arguments.tier], self._pytest_options)
        selected_paths = select_files(self._root, all_paths, arguments.part or TIERS[arguments.tier], arguments.since)
        if arguments.list or (arguments.since and not selected_paths):
            self._print_selection(selected_paths)
            return True
        self._log_dir.mkdir(parents=True, exist_ok=True)
        with (self._log_dir / "lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise RunRefused(f"make {arguments.tier} is already running in {self._root}") from None
            store = ResultStore(self._root, self._log_dir / "passed.json") if arguments.tier in RESUMING_TIERS else None
            results, pending_paths = self._resume(selected_paths, store)
            self._run_files(pending_paths, results, store)
            if store and store.has_checkout_changed():
                self._problems.append("the checkout changed during the run")
            elif store and arguments.tier == GATE and self._runs_whole_files:
                self._write_gate_record(all_paths, store)
        if arguments.save_durations and self._runs_whole_files:
            for name, part_results in results.items():
                save_durations(self._root, name, all_paths[name], part_results)
        self._print_report(results)
        return not self._problems

    def _print_selection(self, paths_by_part: PathsByPart) -> None:
        for name, paths in paths_by_part.items():
            durations_s = read_durations(self._root, name)
            duration_s = sum(durations_s.get(path, 0) for path in paths)
            print(f"{name}: {len(paths)} files, which took {report.format_duration(duration_s)} together")
        if not paths_by_part:
            print("No test is selected.")

    def _resume(self, paths_by_part: PathsByPart, store: ResultStore | None) -> tuple[ResultsByPart, PathsByPart]:
        """Return the results that earlier runs have left, and the files that must run now."""
        results: ResultsByPart = {name: [] for name in paths_by_part}
        if not store:
            return results, paths_by_part
        if not self._runs_whole_files:
            overrides = " ".join(self._overrides)
            print(f"This run changes the tests with `{overrides}`, so it neither resumes nor counts as passed.")
            return results, paths_by_part
        pending_paths: dict[str, list[str]] = {name: [] for name in paths_by_part}
        for name, paths in paths_by_part.items():
            for path in paths:
                earlier_result = None if self._arguments.fresh else store.passed_result(name, path)
                if earlier_result:
                    results[name].append(earlier_result)
                else:
                    pending_paths[name].append(path)
            self._revoke(store, name, pending_paths[name])  # If this run is killed, they must not count as passed.
        return results, pending_paths

    def _revoke(self, store: ResultStore, part_name: str, paths: Sequence[str]) -> None:
        """Withdraw the results of these files, and the commit's record, which may list them as passed."""
        store.forget(part_name, paths)
        if self._arguments.tier == GATE:
            with suppress(gate.CommitNotVerified):
                gate.record_file(self._root, gate.checked_out_commit(self._root)).unlink(missing_ok=True)

    def _run_files(self, paths_by_part: PathsByPart, results: ResultsByPart, store: ResultStore | None) -> None:
        """Run the files, and add their results to `results`."""
        batches = []
        for name, paths in paths_by_part.items():
            batches += split_into_batches(PARTS_BY_NAME[name], paths, read_durations(self._root, name))
        resumed_count = sum(map(len, results.values()))
        resumed = f" ({resumed_count} files have already passed on this code)" if resumed_count else ""
        print(f"----- make {self._arguments.tier}: {', '.join(paths_by_part)}{resumed}", flush=True)
        for old_file in self._log_dir.glob("*.coverage"):
            old_file.unlink()
        for number, outcome in enumerate(run_batches(batches, self._start_batch, self.interrupted.is_set), 1):
            name = outcome.batch.part.name
            results[name] += outcome.results
            if store and outcome.failure:
                # The files of a batch share fixtures, so any of them can have caused the failure.
                self._revoke(store, name, outcome.batch.paths)
            elif store and self._runs_whole_files and not store.has_checkout_changed():
                store.add(name, without_avoidable_skips(outcome.results))
            if not self.interrupted.is_set():
                print(f"{number:4}/{len(batches)} {report.describe_batch(outcome)}", flush=True)
                if outcome.failure:
                    self._problems.append(f"the part {name} failed")
        if self.interrupted.is_set():
            self._problems.append("it was interrupted")

    def _start_batch(self, batch: FileBatch) -> BatchProcess:
        coverage_options = ("--cov", "--cov-report=") if self._arguments.coverage else ()
        command = [*PYTEST_COMMAND, f"--part={batch.part.name}", "-v", "-rfE", *coverage_options, *self._pytest_options]
        return BatchProcess(batch, command, self._root, self._log_dir)

    def _write_gate_record(self, all_paths: PathsByPart, store: ResultStore) -> None:
        """Record which files have passed on the checkout's commit, in this run or in an earlier one."""
        try:
            commit = gate.checked_out_commit(self._root)
        except gate.CommitNotVerified as error:
            print(f"No record was written, because {error}. Commit, and run this again. It will resume.")
            return
        parts = {}
        for name, paths in all_paths.items():
            results = list(filter(None, (store.passed_result(name, path) for path in paths)))
            passed_paths = [result.path for result in results]
            parts[name] = gate.PartRecord(
                passed_files=passed_paths,
                missing_files=sorted(set(paths) - set(passed_paths)),
                passed_test_count=report.count_outcomes(results)["passed"],
                skipped_test_counts=dict(report.count_skips(results)),
                duration_s=round(sum(result.duration_s for result in results), 1),
            )
        file = gate.write_record(self._root, gate.GateRecord(commit=commit, parts=parts))
        missing_count = sum(len(part.missing_files) for part in parts.values())
        state = f"lacks {missing_count} files" if missing_count else "is complete"
        print(f"The record of commit {commit[:12]} {state}: {file}")

    def _coverage_percent(self) -> float:
        coverage = (sys.executable, "-m", "coverage")
        subprocess.run([*coverage, "combine", "-q", *self._log_dir.glob("*.coverage")], cwd=self._root, check=True)
        command = [*coverage, "report", "--format=total", "--precision=1"]
        return float(subprocess.run(command, cwd=self._root, stdout=subprocess.PIPE, check=True).stdout)

    def _print_report(self, results_by_part: Mapping[str, Sequence[FileResult]]) -> None:
        results = [result for part_results in results_by_part.values() for result in part_results]
        counts = report.count_outcomes(results)
        if not counts:
            self._problems.append("no test ran")
        facts = [f"{counts['passed']} passed, {counts['failed']} failed, {counts['skipped']} skipped"]
        if os.geteuid() != 0:
            facts.append("run it as root to include the README's commands")
        if self._arguments.coverage and not self._problems:
            percent = self._coverage_percent()
            facts.append(f"line coverage {percent}%")
            if percent < COVERAGE_FLOOR_PERCENT:
                self._problems.append(f"coverage is below {COVERAGE_FLOOR_PERCENT}% (see .venv/bin/coverage report)")
        print(report.describe_slowest(results))
        print(report.describe_parts(results_by_part))
        if counts["skipped"]:
            print(report.describe_skips(results))
        verdict = "FAILED" if self._problems else "passed"
        duration = report.format_duration(time.monotonic() - self._started_s)
        details = "; ".join([*facts, *dict.fromkeys(self._problems)])
        print(f"make {self._arguments.tier} {verdict} in {duration}: {details}")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.tiers", description=__doc__, allow_abbrev=False)
    parser.add_argument("tier", choices=TIERS)
    parser.add_argument("--part", action="append", default=[], help="run only this part; may be repeated")
    parser.add_argument("--since", default="", help="run only what the changes since this git revision can affect")
    parser.add_argument("--list", action="store_true", help="only print the parts that would run")
    parser.add_argument("--fresh", action="store_true", help="also run the files that have already passed")
    parser.add_argument("--coverage", action="store_true", help="measure line coverage, and fail below the floor")
    parser.add_argument(
        "--save-durations", action="store_true", help="write the duration of each file to tests/durations"
    )
    parser.add_argument("--root", type=Path, default=ROOT, help=argparse.SUPPRESS)  # for the tests of this program
    return parser


def main() -> int:
    parser = _parser()
    arguments, pytest_options = parser.parse_known_args()
    root = arguments.root
    part_names = TIERS[arguments.tier]
    if unknown_names := [name for name in arguments.part if name not in part_names]:
        parser.error(f"{arguments.tier} has no part {unknown_names[0]}; choose from: {', '.join(part_names)}")
    if arguments.coverage:
        if arguments.tier != GATE or arguments.part or arguments.since:
            parser.error(f"--coverage selects its own parts. Run: make {GATE} ARGS=--coverage")
        arguments.part = COVERAGE_PARTS
        arguments.fresh = True
    if any(option.startswith("tests/") for option in pytest_options):
        parser.error("a tier chooses its own files. Select tests with -k NAME, or run pytest itself on the file")
    if arguments.tier != "test" and not arguments.list and os.geteuid() != 0:
        parser.error(f"{arguments.tier} creates namespaces and cgroups. Run: sudo make {arguments.tier}")
    for directory in (root, root / "build/test-results", root / "build/test-results" / arguments.tier):
        if directory.exists() and not os.access(directory, os.W_OK):
            parser.error(f"cannot write to {directory}. After a run as root, run: sudo chown -R $USER {root}")
    run = TierRun(root, arguments, pytest_options)
    # The batches have their own sessions, so a signal from the terminal reaches only this process.
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        is_under_nohup = signum == signal.SIGHUP and signal.getsignal(signum) is signal.SIG_IGN
        if not is_under_nohup:
            signal.signal(signum, lambda *_: run.interrupted.set())
    try:
        has_passed = run.run()
    except (RunRefused, UnknownRevision) as error:
        print(f"make {arguments.tier} FAILED: {error}")
        has_passed = False
    if run.interrupted.is_set():
        return EXIT_INTERRUPTED
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
