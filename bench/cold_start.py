"""Measure the time from power-on to PostgreSQL's first commit on three lab nodes, against the last release.

Only one cluster has power at a time. Each round ends with a power cut of the healthy cluster, just after a commit.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from bench.databases import APP_NAME, BUILD_TIMEOUT_S, SharedPostgres, resource_add_s, wait_for
from bench.measure import BASELINE_RELEASE, Row, interleave, row
from bench.support.interrupts import forward_interrupts
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power
from vagrant.lab.releases import cache_images, export_release

_RELEASE_DIR = "/root/release"


class PowerCycledCluster:
    """A cluster with a database, which is off between rounds."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._server = SharedPostgres(lab)
        self._commit_count = 0
        wait_for("the first backup is verified", self._server.has_verified_backup)
        with self._server.connect(self._server.wait_until_healthy()) as session:
            session.execute("CREATE TABLE commits (number int PRIMARY KEY)")
        cut_power(lab.machines())

    def _commit(self) -> bool:
        with self._server.connect(self._lab["a"]) as session:
            upsert = "INSERT INTO commits VALUES (%s) ON CONFLICT (number) DO UPDATE SET number = excluded.number"
            session.execute(upsert, [self._commit_count])
            self._commit_count += 1
            if session.execute("SELECT count(*) FROM commits").fetchall() != [(self._commit_count,)]:
                raise RuntimeError("an acknowledged commit was lost")
        return True

    def first_commit_s(self) -> float:
        """Power on all nodes, and return the time until a commit through a router is acknowledged."""
        started_s = time.monotonic()
        with ThreadPoolExecutor() as pool:
            list(pool.map(Machine.power_on, self._lab.machines()))
        wait_for("the first commit", self._commit)
        elapsed_s = time.monotonic() - started_s
        self._server.wait_until_healthy()
        wait_for("the last commit", self._commit)
        cut_power(self._lab.machines())
        return elapsed_s


def install(lab: Lab, release: str | None) -> None:
    """Install a release or this checkout on three nodes, and add a database."""
    if release:
        with tempfile.TemporaryDirectory(prefix="hostd-release-") as directory:
            cache_images(export_release(release, Path(directory)), "postgres")
        node = lab.add()
        export_release(release, node.root / _RELEASE_DIR.removeprefix("/"))
        node.run("make", "up", cwd=_RELEASE_DIR, timeout_s=BUILD_TIMEOUT_S)
    while len(lab.machines()) < 3:
        lab.add_node()  # The join command installs the cluster's version.
    resource_add_s(lab["a"], APP_NAME)


@contextmanager
def _cluster(release: str | None) -> Iterator[PowerCycledCluster]:
    with tempfile.TemporaryDirectory(prefix=f"hostd-bench-{os.getpid()}-cold-start-", dir="/var/tmp") as directory:
        lab = Lab(Path(directory) / "lab")
        try:
            lab.open()
            with forward_interrupts():
                install(lab, release)
            yield PowerCycledCluster(lab)
        finally:
            lab.close()


def measure(rounds: int) -> list[Row]:
    """Return the row `pg_cold_start`."""
    with _cluster(None) as current, _cluster(BASELINE_RELEASE) as baseline:
        times_s = interleave({"current": current.first_commit_s, "baseline": baseline.first_commit_s}, rounds)
    return [row("pg_cold_start", times_s["current"], times_s["baseline"], f"release {BASELINE_RELEASE}", "s")]
