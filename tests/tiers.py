"""Run one tier of the test suite: `python -m tests.tiers TIER [--part NAME]... [OPTION]... [PYTEST_OPTION]...`.

A tier consists of parts, which run one after another. The tier `test-all` resumes: it omits the files that have already
passed on the same code. The result and the durations of each file are kept in build/test-results.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path

import msgspec
import pytest

from tests.lab.temporary import remove_abandoned_labs
from tests.support.checkout import content_digest, import_digest
from tests.support.results import FileResult, describe_slowest, read_results
from tests.support.selection import SCENARIO_FILES
from vagrant.lab.sandbox import ROOT

RESULTS_DIR = ROOT / "build/test-results"
DURATIONS_DIR = ROOT / "tests/durations"
"""The seconds that each file of a part took when they were last recorded. The longest files start first."""
SHARED_INPUTS = (".", ":!*.md", ":!tests/durations", ":(exclude,glob)tests/**/test_*.py")
"""The pathspecs of what any result depends on. A test file or document affects only the files that use it."""
COVERAGE_FLOOR_PERCENT = 88
COVERAGE_PART = "packages"
"""The part whose coverage `--coverage` measures. That doubles its CPU time, so it is done only for a release."""
DEFAULT_MARKERS = "not cluster and not slow"
SLOW_MARKERS = "slow and not cluster"
"""A file that is marked `slow` can contribute single tests to `make test-cluster`."""
SLOW_STALL_TIMEOUT_S = 6000
"""Longer than the timeout of any slow test. A part's last test runs alone, so no other test starts meanwhile."""
VM_TIMEOUT_S = 4 * 3600
ISOLATION_FILES = (
    *SCENARIO_FILES,
    "controller/server/api/test_access_matrix.py",
    "controller/simulation/test_operation_pairs.py",
    "hostd/escape/*",
    "hostd/runtime/cgroup/test_tree.py",
    "hostd/runtime/security/*",
    "hostd/test_default_job.py",
    "netns/test_isolation_rules.py",
    "test_releases.py",
)


@dataclass(frozen=True)
class TierPart:
    """The tests that match a marker expression, in the files that match a pattern relative to tests/."""

    name: str
    markers: str
    patterns: tuple[str, ...] = ("*",)
    worker_count: int = 2
    lists_tests: bool = True
    """Whether the progress display has a line for each test, instead of a dot."""
    slow_stall_timeout_s: int = SLOW_STALL_TIMEOUT_S


def lab_files(names: str) -> tuple[str, ...]:
    return tuple(f"lab/test_{name}.py" for name in names.split())


TIERS = {
    # Many of these tests wait for a timer or a process, so there are more workers than cores.
    "test": (TierPart("logic", f"{DEFAULT_MARKERS} and not integration", worker_count=4, lists_tests=False),),
    "test-cluster": (
        TierPart(
            "isolation",
            f"{DEFAULT_MARKERS} and integration and not timing",
            ISOLATION_FILES,
            worker_count=3,
            lists_tests=False,
        ),
        TierPart("cluster", "cluster", ("lab/*",)),
    ),
    "test-all": (
        # This repeats the logic tests, so that one run measures the coverage of both kinds.
        TierPart("packages", f"{DEFAULT_MARKERS} and not timing", worker_count=5, lists_tests=False),
        TierPart("timing", f"{DEFAULT_MARKERS} and timing", worker_count=1, lists_tests=False),
        TierPart("single-node", SLOW_MARKERS, ("e2e/*",)),
        TierPart("databases", SLOW_MARKERS, ("lab/test_database*", "lab/test_volume*")),
        TierPart(
            "edge", SLOW_MARKERS, lab_files("acme autoscaling dashboard* domain listeners long_* protocols sleep")
        ),
        TierPart(
            "operations",
            SLOW_MARKERS,
            lab_files(
                "backup blobstore cluster etcd growth image_apps mesh patch* rebase restore_app rotate team_* *update"
            ),
        ),
        TierPart("faults", SLOW_MARKERS, ("lab/*",)),
        TierPart("production", SLOW_MARKERS, ("production/*",), worker_count=1),
        TierPart("vm", SLOW_MARKERS, ("vm/*",), worker_count=1, slow_stall_timeout_s=VM_TIMEOUT_S + 600),
        TierPart("components", SLOW_MARKERS, worker_count=3),
    ),
}
"""Among a tier's parts with the same markers, a file belongs to the first that matches it."""


def part_files(tier: str, part: TierPart) -> list[str]:
    """Return the test files that a part collects, relative to the checkout."""

    def matches(name: str, candidate: TierPart) -> bool:
        return any(fnmatch(name, f"tests/{pattern}") for pattern in candidate.patterns)

    earlier_parts = [other for other in TIERS[tier][: TIERS[tier].index(part)] if other.markers == part.markers]
    names = sorted(str(path.relative_to(ROOT)) for path in ROOT.glob("tests/**/test_*.py"))
    return [name for name in names if matches(name, part) and not any(matches(name, other) for other in earlier_parts)]


def run_part(tier: str, part: TierPart, pytest_options: Sequence[str]) -> tuple[list[FileResult], bool]:
    """Run a part. Return the latest result of each file, and whether pytest succeeded."""
    # Options can select a subset of a file's tests, so such a run neither resumes nor can be resumed.
    is_resumable = tier == "test-all" and not pytest_options and not os.environ.get("PYTEST_ADDOPTS")
    results_file = RESULTS_DIR / f"{part.name}.jsonl"
    RESULTS_DIR.mkdir(parents=True, exist_ok=True)
    paths = part_files(tier, part)
    passed_paths = set()
    if is_resumable:
        results_file = results_file.with_stem(f"{part.name}-{content_digest(*SHARED_INPUTS)}")
        passed_paths = keep_valid_results(results_file, paths)
    else:
        results_file.unlink(missing_ok=True)
    paths = [path for path in paths if path not in passed_paths]
    resumed = f" ({len(passed_paths)} files have already passed on this code)" if passed_paths else ""
    print(f"----- make {tier}: {part.name}{resumed}", flush=True)
    status = run_to_end([*pytest_command(part, results_file), *pytest_options, *paths]) if paths else 0
    if status == pytest.ExitCode.NO_TESTS_COLLECTED and (passed_paths or "-k" in pytest_options):
        status = 0
    return latest_results(results_file), status == 0


def keep_valid_results(results_file: Path, paths: Sequence[str]) -> set[str]:
    """Keep only the results of files that passed and have not changed since, and return their paths."""
    digests = {path: import_digest(ROOT, path) for path in paths}
    digests_file = results_file.with_suffix(".digests")
    old_digests = json.loads(digests_file.read_text()) if digests_file.exists() else {}
    unchanged_paths = {path for path in paths if old_digests.get(path) == digests[path]}
    results = [
        result for result in latest_results(results_file) if result.has_passed and result.path in unchanged_paths
    ]
    results_file.write_bytes(msgspec.json.Encoder().encode_lines(results))
    digests_file.write_text(json.dumps(digests))
    return {result.path for result in results}


def run_to_end(command: Sequence[str]) -> int:
    """Run a command and return its status. After Ctrl+C, wait for it, because it is cleaning up."""
    with subprocess.Popen(command, cwd=ROOT) as process:
        try:
            return process.wait()
        except KeyboardInterrupt:
            process.wait()
            raise
        finally:
            if os.geteuid() == 0:
                remove_abandoned_labs()  # a worker that crashes or is interrupted has no time for that


def pytest_command(part: TierPart, results_file: Path) -> list[str]:
    command = [sys.executable, "-m", "pytest", "-m", part.markers, "--results-file", str(results_file)]
    command += ["-n", str(part.worker_count), "--dist", "loadfile", "--no-loadscope-reorder"]
    command += [f"--durations-file={DURATIONS_DIR / part.name}.json"]
    # A replacement worker would run only the rest of a file, and could record the file as passed.
    command += ["--max-worker-restart=0"]
    if part.markers == SLOW_MARKERS:
        command += [f"--stall-timeout-s={part.slow_stall_timeout_s}"]
    return [*command, "-p", "tests.support.watchdog", "-rfE", "-v" if part.lists_tests else "-q"]


def latest_results(results_file: Path) -> list[FileResult]:
    return list({result.path: result for result in read_results(results_file)}.values())


def record_durations(part: TierPart, results: Sequence[FileResult]) -> None:
    longest_first = sorted(results, key=lambda result: result.duration_s, reverse=True)
    durations_s = {result.path: round(result.duration_s, 1) for result in longest_first}
    (DURATIONS_DIR / f"{part.name}.json").write_text(json.dumps(durations_s, indent=0) + "\n")


def coverage_percent() -> float:
    command = [sys.executable, "-m", "coverage", "report", "--format=total", "--precision=1"]
    return float(subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout)


def describe_skips(results: Sequence[FileResult]) -> str:
    reasons = Counter(reason for result in results for reason in result.skip_reasons)
    return "\n".join(["Left out on this machine:", *(f"{count:7}  {text}" for text, count in reasons.most_common())])


def run_tier(
    tier: str,
    parts: Sequence[TierPart],
    pytest_options: Sequence[str],
    *,
    has_coverage: bool = False,
    records_durations: bool = False,
) -> bool:
    """Run the parts, even after one has failed. Print a report that ends in a summary line. Return the verdict."""
    started_s = time.monotonic()
    results: list[FileResult] = []
    problems = []
    for part in parts:
        coverage_options = ("--cov", "--cov-report=") if has_coverage and part.name == COVERAGE_PART else ()
        part_results, has_passed = run_part(tier, part, [*coverage_options, *pytest_options])
        results += part_results
        if records_durations:
            record_durations(part, part_results)
        if not has_passed:
            problems.append(f"the part {part.name} failed")
    counts = Counter(outcome for result in results for outcome in result.outcomes.values())
    if not counts:
        problems.append("no test ran")
    facts = [f"{counts['passed']} passed, {counts['failed']} failed, {counts['skipped']} skipped"]
    if os.geteuid() != 0:
        facts.append("run it as root to include the README's commands")
    if has_coverage and not problems:
        percent = coverage_percent()
        facts.append(f"line coverage {percent}%")
        if percent < COVERAGE_FLOOR_PERCENT:
            problems.append(f"coverage is below {COVERAGE_FLOOR_PERCENT}% (see .venv/bin/coverage report)")
    print(describe_slowest(results))
    if counts["skipped"]:
        print(describe_skips(results))
    minutes, seconds = divmod(round(time.monotonic() - started_s), 60)
    verdict = "FAILED" if problems else "passed"
    print(f"make {tier} {verdict} in {minutes} min {seconds} s: {'; '.join([*facts, *problems])}")
    return not problems


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tiers", description=__doc__, allow_abbrev=False)
    parser.add_argument("tier", choices=TIERS)
    parser.add_argument("--part", action="append", default=[], help="run only this part; may be repeated")
    parser.add_argument("--coverage", action="store_true", help="measure line coverage, and fail below the floor")
    parser.add_argument("--record", action="store_true", help="write the duration of each file to tests/durations")
    arguments, pytest_options = parser.parse_known_args()
    parts = {part.name: part for part in TIERS[arguments.tier]}
    if unknown_names := [name for name in arguments.part if name not in parts]:
        parser.error(f"{arguments.tier} has no part {unknown_names[0]}; choose from: {', '.join(parts)}")
    if arguments.tier != "test" and os.geteuid() != 0:
        parser.error(f"{arguments.tier} creates namespaces and cgroups. Run: sudo make {arguments.tier}")
    if unwritable_dirs := [path for path in (ROOT, RESULTS_DIR) if path.exists() and not os.access(path, os.W_OK)]:
        parser.error(f"cannot write to {unwritable_dirs[0]}. After a run as root, run: sudo chown -R $USER {ROOT}")
    selected_parts = [parts[name] for name in arguments.part or parts]
    if arguments.coverage and COVERAGE_PART not in (part.name for part in selected_parts):
        parser.error(f"--coverage measures only the part {COVERAGE_PART} of make test-all")
    try:
        has_passed = run_tier(
            arguments.tier,
            selected_parts,
            pytest_options,
            has_coverage=arguments.coverage,
            records_durations=arguments.record,
        )
    except KeyboardInterrupt:
        print(f"make {arguments.tier} was interrupted", file=sys.stderr)
        return 130
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
