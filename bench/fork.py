"""Measure `flynn fork` of an app with a dedicated 1 GiB database, beside release 1.0.0."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.idle import interruptible_sleep
from bench.measure import BASELINE_RELEASE, Row, row
from bench.support.interrupts import forward_interrupts, raise_if_interrupted
from vagrant.lab.apps import new_app, set_up_user
from vagrant.lab.forks import fill_database, psql, state_disk, used_mib
from vagrant.lab.releases import export_release
from vagrant.lab.sandbox import ROOT, Sandbox, open_sandbox

APP, DATABASE_MIB = "shop", 1024
SETTLE_S = 10.0
"""The time for a node to delete the previous copy."""
CHECK_SQL = "INSERT INTO filler VALUES (0, 'new'); SELECT count(*) - 1 = max(id) FROM filler"


@contextmanager
def node_with_database(checkout: Path, file_system: str, suffix: str) -> Iterator[Sandbox]:
    """Run a node with one app, whose database has a verified backup, so that no background work is due."""
    with open_sandbox(suffix) as lab, state_disk(lab, file_system), forward_interrupts():
        set_up_user(lab)
        lab.run("make", "up", cwd=checkout)
        lab.run("flynn", "key-add")
        directory = new_app(lab, APP, ROOT / "examples/static", "main")
        lab.run("flynn", "resource", "add", "postgres", "--dedicated", cwd=directory)
        lab.run("git", "push", "flynn", "main", cwd=directory)
        fill_database(lab, APP, DATABASE_MIB)
        for command in ("create", "verify"):
            lab.run("flynn", "pg", "backups", command, cwd=directory, timeout_s=1800)
        yield lab


def time_and_space(lab: Sandbox, *args: str) -> tuple[float, float]:
    """Run `flynn`, and return its duration in seconds and the MiB by which the node's disk usage grew."""
    raise_if_interrupted()
    interruptible_sleep(SETTLE_S)
    before_mib, started_s = used_mib(lab), time.monotonic()
    lab.run("flynn", "-a", APP, *args)
    elapsed_s = time.monotonic() - started_s
    added_mib = used_mib(lab) - before_mib
    print(f"fork: `flynn {' '.join(args)}` took {elapsed_s:.1f} s and {added_mib:.0f} MiB", flush=True)
    return elapsed_s, added_mib


def fork_app(lab: Sandbox, number: int) -> tuple[float, float]:
    name = f"copy{number}"
    sample = time_and_space(lab, "fork", name)
    if psql(lab, name, CHECK_SQL) != "t":
        raise RuntimeError(f"{name} lacks rows")
    lab.run("flynn", "fork", "delete", name, "-y")
    return sample


def measure_on(file_system: str, release_dir: Path, rounds: int) -> list[Row]:
    with (
        node_with_database(release_dir, file_system, "b") as baseline,
        node_with_database(ROOT, file_system, "") as current,
    ):
        arms = {"current": current, "baseline": baseline}
        times_s: dict[str, list[float]] = {arm: [] for arm in arms}
        sizes_mib: dict[str, list[float]] = {arm: [] for arm in arms}
        for number in range(rounds):
            for arm in reversed(arms) if number % 2 else arms:
                elapsed_s, added_mib = fork_app(arms[arm], number)
                times_s[arm].append(elapsed_s)
                sizes_mib[arm].append(added_mib)
    name = f"release {BASELINE_RELEASE}"
    rows = [row(f"fork_{file_system}", times_s["current"], times_s["baseline"], name, "s")]
    if file_system == "xfs":
        rows.append(row("fork_disk_xfs", sizes_mib["current"], sizes_mib["baseline"], name, "MiB"))
    return rows


def measure(rounds: int) -> list[Row]:
    """Return the rows `fork_xfs`, `fork_disk_xfs` and `fork_ext4`."""
    with tempfile.TemporaryDirectory(prefix="hostd-release-") as directory:
        release_dir = export_release(BASELINE_RELEASE, Path(directory))
        return [item for file_system in ("xfs", "ext4") for item in measure_on(file_system, release_dir, rounds)]
