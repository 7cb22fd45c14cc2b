"""Retaining the files of ended jobs, with real directories and the real reader."""

from __future__ import annotations

import os
import tarfile
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from discovery import clock
from hostd.config import load as load_config
from hostd.files import processes, retained
from hostd.files.retained import JOBS_PER_APP_MAX, RetainedFileStore, surplus
from hostd.host import gc
from hostd.runtime.storage.manager import StorageStep
from hostd.types.files import FileSummary, RetainedFiles
from hostd.types.jobs import Job, JobSpec
from hostd.types.limits import MIB
from tests.hostd.files.support import write, write_database


class RetainingNode:
    def __init__(self, directory: Path) -> None:
        self.config = replace(load_config({"state_dir": str(directory)}), gc_disk_high_percent=100)
        self.storage = StorageStep(directory, disk_pool_size=0)
        self.reopen()

    def reopen(self, **settings: Any) -> None:
        self.config = replace(self.config, **settings)
        self.store = RetainedFileStore(self.config, self.storage)
        self.store.open()

    def upper(self, job_id: str) -> Path:
        return self.config.state_dir / "jobs" / job_id / "upper"

    async def end(self, job_id: str, **labels: str) -> list[RetainedFiles]:
        spec = JobSpec(id=job_id, layers=(), args=(), labels={"app": "shop", "type": "web"} | labels)
        self.store.retain(Job(spec=spec, host_id="a", status="done", started_at=clock.now_s() - 100))
        await self.storage.undo(job_id)
        return await self.store.records_of(spec.labels["app"])

    def names(self, job_id: str) -> list[str]:
        with tarfile.open(self.store.archive_path(job_id)) as archive:
            return sorted(archive.getnames())


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[RetainingNode]:
    node = RetainingNode(tmp_path)
    await node.storage.open()
    yield node
    await node.store.close()
    await node.storage.close()


async def test_data_is_retained_without_code_and_survives_a_restart_of_hostd(node: RetainingNode) -> None:
    upper = node.upper("web")
    write_database(upper, "/app/a.db")
    for path in ("/app/a.db-wal", "/app/uploads/a.png", "/app/todo.json", "/app/planted.php", "/app/debug.log"):
        write(upper, path)
    (upper / "app/uploads/link").symlink_to("/etc")
    os.mkfifo(upper / "app/uploads/pipe")
    records = await node.end("web")
    uploads = ["./app/uploads", "./app/uploads/a.png", "./app/uploads/link"]
    assert node.names("web") == ["./app/a.db", "./app/a.db-wal", "./app/todo.json", *uploads]
    write(node.store.path, "interrupted.tar")
    node.reopen()
    assert await node.store.records_of("shop") == records
    assert sorted(path.name for path in node.store.path.iterdir()) == ["web.json", "web.tar"]
    assert not list((node.config.state_dir / "jobs").iterdir())


@pytest.mark.parametrize("labels", [{"type": ""}, {"confinement": "job"}])
async def test_files_of_a_one_off_job_or_a_fork_are_not_retained(node: RetainingNode, labels: dict[str, str]) -> None:
    write_database(node.upper("job"), "/a.db")
    assert await node.end("job", **labels) == []


async def test_job_without_data_leaves_nothing(node: RetainingNode) -> None:
    write(node.upper("web"), "/app/debug.log")
    assert await node.end("web") == []
    assert not list(node.store.path.iterdir())


async def test_databases_come_first_if_the_budget_is_too_small(node: RetainingNode) -> None:
    node.reopen(retained_files_bytes=MIB)
    write_database(node.upper("web"), "/z.db")
    os.truncate(write(node.upper("web"), "/uploads/sparse"), 2**40)
    write(node.upper("web"), "/a.json", bytes(MIB - 40_000))
    (record,) = await node.end("web")
    assert node.names("web") == ["./uploads", "./z.db"]
    assert record.summary.gap


async def test_team_displaces_only_its_own_files(node: RetainingNode) -> None:
    node.reopen(retained_files_bytes=MIB)
    for job_id, team in (("blue", "blue"), ("old", "red"), ("new", "red")):
        write(node.upper(job_id), "/a.json", bytes(600_000))
        await node.end(job_id, app=job_id, team=team)
    assert sorted(path.name for path in node.store.path.glob("*.tar")) == ["blue.tar", "new.tar"]


async def test_full_disk_leaves_no_record_of_files_that_are_missing(node: RetainingNode) -> None:
    node.reopen(gc_disk_high_percent=0)
    write_database(node.upper("web"), "/a.db")
    assert await node.end("web") == []
    assert not list(node.store.path.iterdir())


async def test_other_files_do_not_displace_a_database(node: RetainingNode) -> None:
    node.reopen(retained_files_bytes=MIB)
    os.truncate(write_database(node.upper("db"), "/a.db"), 600 * 1024)
    await node.end("db")
    write(node.upper("report"), "/report.csv", bytes(600 * 1024))
    await node.end("report", app="other")
    assert [record.job_id for record in node.store.records()] == ["db"]


async def test_database_among_uploads_is_not_retained_without_its_journal(node: RetainingNode) -> None:
    node.reopen(retained_files_bytes=MIB)
    os.truncate(write_database(node.upper("web"), "/media/a.db"), 100 * 1024)
    write(node.upper("web"), "/media/a.db-wal", bytes(990 * 1024))
    await node.end("web")
    assert "./media/a.db" not in node.names("web")


async def test_upload_directory_with_a_script_is_marked(node: RetainingNode) -> None:
    for path in ("/uploads/a.png", "/uploads/deep/marker.php", "/media/a.png"):
        write(node.upper("web"), path)
    (record,) = await node.end("web")
    assert (record.summary.data.paths, record.summary.code_directories) == (("/media/", "/uploads/"), ("/uploads/",))


async def test_slow_copies_of_one_team_do_not_delay_another(
    node: RetainingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_finish = threading.Event()

    def run_reader(task: dict[str, Any], upper_fd: int, timeout_s: float) -> FileSummary | None:
        if Path(task["archive_path"]).name.startswith("red"):
            may_finish.wait(60)
        return processes.run_reader(task, upper_fd, timeout_s)

    monkeypatch.setattr(retained, "run_reader", run_reader)
    for job_id in ("red1", "red2", "red3", "blue"):
        write_database(node.upper(job_id), "/a.db")
    for job_id in ("red1", "red2", "red3"):
        spec = JobSpec(id=job_id, layers=(), args=(), labels={"app": "red", "type": "web", "team": "red"})
        node.store.retain(Job(spec=spec, host_id="a", status="done", started_at=1))
    try:
        assert await node.end("blue", app="blue", team="blue")
    finally:
        may_finish.set()
    await node.store.records_of("red")


def test_crash_loop_does_not_displace_the_job_with_the_data() -> None:
    first = RetainedFiles(job_id="first", host_id="a", app_id="shop", process_type="web", started_at=0, ended_at=900)
    crashes = [replace(first, job_id=str(at), started_at=at, ended_at=at + 1) for at in range(1000, 1100)]
    removed = surplus([first, *crashes], MIB)
    assert (first in removed, len(removed)) == (False, 101 - JOBS_PER_APP_MAX)


async def test_collector_removes_expired_files_and_frees_them_first_on_a_full_disk(
    node: RetainingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    for job_id in ("oldest", "older", "newest"):
        write_database(node.upper(job_id), "/a.db")
        await node.end(job_id)

    async def collect(**options: bool) -> list[str]:
        collector = gc.DiskCollector(node.config, node.storage, Mock(records=[]), node.store)
        monkeypatch.setattr(collector, "_gc_ended_jobs", Mock(side_effect=no_objects))
        return [item.name for item in await collector.gc(**options)]

    async def no_objects(*, is_dry_run: bool, has_disk_pressure: bool) -> list[object]:
        assert not has_disk_pressure, "the retained files have freed enough"
        return []

    monkeypatch.setattr(gc, "excess_bytes", lambda *_: 1)
    assert await collect() == []
    assert await collect(has_disk_pressure=True) == ["oldest"]
    node.reopen(retained_files_max_age_s=0)
    assert sorted(await collect()) == ["newest", "older"]
    assert not list(node.store.path.iterdir())
