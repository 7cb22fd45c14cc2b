"""Backups of volumes in use, with a real hostd, the real backup job and restic. The repository is a directory."""

from __future__ import annotations

import json
import shutil
from datetime import datetime

import pytest

from hostd.client import HostClient
from hostd.types.health import HealthCheck
from hostd.types.limits import MIB
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount
from tests.hostd.backup_support import IMAGE_BYTES, BackupRig
from tests.hostd.backup_support import file_system as file_system
from tests.hostd.backup_support import rig as rig
from tests.support import machine, sqlite_ledger
from tests.support.disks import FILE_SYSTEMS
from tests.support.waiting import wait_until
from vagrant.lab.node import sh

pytestmark = [pytest.mark.needs_root, pytest.mark.needs(machine.LOOP_EXT4), pytest.mark.timeout(1800)]
MMAP_PROGRAM = """
import mmap, os, time
file = open("/data/mapped", "w+b"); file.truncate(8)
mapping = mmap.mmap(file.fileno(), 8)
while not os.path.exists("/tmp/stop"):
    mapping[:] = os.urandom(8); time.sleep(0.01)
mapping[:] = b"the last"
"""


def test_backups_of_sqlite_are_intact(rig: BackupRig) -> None:
    (first, first_faults), (second, second_faults) = rig.ledger_rounds(2, 60)
    assert [(first.kind, first_faults), (second.kind, second_faults)] == [("instant", {})] * 2
    restic_started_at = datetime.fromisoformat(json.loads(rig.restic("snapshots", "--json"))[-1]["time"]).timestamp()
    assert first.finished_at < (second.started_at or 0) < restic_started_at - (second.pause_s or 0)


@pytest.mark.slow
@pytest.mark.parametrize("file_system", FILE_SYSTEMS)
@pytest.mark.parametrize(("size_bytes", "count"), [(IMAGE_BYTES, 50), (0, 3)], ids=["image", "directory"])
def test_many_backups_of_sqlite_are_intact(rig: BackupRig, size_bytes: int, count: int) -> None:
    rounds = list(rig.ledger_rounds(count, 60, size_bytes))
    assert [(backup.kind, faults) for backup, faults in rounds] == [("instant", {})] * count
    pauses_s = sorted(backup.pause_s or 0 for backup, _ in rounds)
    print(f"{count} backups: median pause {pauses_s[count // 2]} s, longest {pauses_s[-1]} s")


@pytest.mark.slow
def test_without_snapshots_the_same_check_fails_for_both_journals(rig: BackupRig) -> None:
    damaged_modes: set[str] = set()
    for backup, faults in rig.ledger_rounds(50, 0):
        assert backup.kind != "instant"
        print("without a snapshot:", faults)
        damaged_modes |= faults.keys()
        if damaged_modes == set(sqlite_ledger.JOURNAL_MODES):
            return
    pytest.fail(f"only {damaged_modes} was damaged")


@pytest.mark.slow
@pytest.mark.parametrize("pause_max_s", [60, 0.001])
def test_write_to_a_dirty_mapped_page_reaches_the_next_backup(rig: BackupRig, pause_max_s: float) -> None:
    data = rig.start_app(MMAP_PROGRAM) / "data"
    wait_until("the file exists", (data / "mapped").exists)
    first = rig.back_up(pause_max_s)
    assert (first.kind == "instant", not first.snapshot_error) == (pause_max_s == 60,) * 2
    rig.node.hostd("exec", "app", "/bin/touch", "/tmp/stop")
    rig.node.wait_ended("app")
    assert (rig.restore(rig.back_up(pause_max_s)) / "mapped").read_bytes() == b"the last"
    rig.back_up(pause_max_s)
    summary = json.loads(rig.restic("snapshots", "--json"))[-1]["summary"]
    assert (summary["files_new"], summary["files_changed"]) == (0, 0)  # Unchanged files are not read again.


@pytest.mark.slow
@pytest.mark.parametrize("size_bytes", [IMAGE_BYTES, 0], ids=["image", "directory"])
def test_long_pause_fails_no_health_check_and_ends_when_hostd_is_killed(rig: BackupRig, size_bytes: int) -> None:
    program = (
        "import http.server, os\n"
        "class Handler(http.server.BaseHTTPRequestHandler):\n"
        "    def do_GET(self): os.utime('/data'); self.send_response_only(200); self.end_headers()\n"
        "open('/data/file', 'w').close()\n"
        "http.server.ThreadingHTTPServer(('', int(os.environ['PORT'])), Handler).serve_forever()"
    )
    rig.restart_with_hanging_cp()
    check = HealthCheck(kind="http", interval_s=0.5, timeout_s=2, failures_until_down=1)
    rig.start_app(program, size_bytes, ports=(Port(service="web", check=check),))
    app = rig.node.wait_up("app")
    url, reader = f"http://{app.ip}:{app.ports[0]}/", rig.reader(100, "/bin/true")
    rig.node.start(reader)
    wait_until("the copy has begun", lambda: any((path / "data/data").exists() for path in rig.snapshot_paths()))
    with pytest.raises(AssertionError, match="timed out"):
        rig.node.curl(url)
    assert rig.node.job("app").is_up
    rig.node.kill_daemon()
    rig.node.curl(url)
    rig.node.up()


@pytest.mark.slow
def test_snapshot_outlives_a_restart_of_hostd_but_not_a_full_disk(rig: BackupRig) -> None:
    rig.start_app("import time; time.sleep(1000)")
    reader = rig.reader(60, "/bin/sleep", "1000")
    rig.node.start(reader)
    wait_until("the reader runs", lambda: rig.node.job(reader.id).status == "running", 60)
    rig.node.kill_daemon()
    rig.node.up()
    (path,) = rig.snapshot_paths()
    sh("fallocate", "-l", str(shutil.disk_usage(path).free - 20 * MIB), str(path.with_name("FILLER")))
    wait_until("the reader is stopped", lambda: rig.node.job(reader.id).ended_at, 60)
    assert rig.node.job("app").status == "running"


@pytest.mark.slow
@pytest.mark.parametrize("size_bytes", [IMAGE_BYTES, 0], ids=["image", "directory"])
async def test_export_is_restored_with_its_limit_with_or_without_a_snapshot(rig: BackupRig, size_bytes: int) -> None:
    root = rig.start_app(
        "import os\nfile = os.open('/data/log', os.O_CREAT | os.O_WRONLY)\nwhile True: os.pwrite(file, b'x', 0)",
        size_bytes,
    )
    wait_until("the app writes", (root / "data/log").exists)
    async with HostClient(f"unix://{rig.node.run_dir}/api/hostd.sock") as host:
        for pause_max_s in (60, 0):
            async with host.back_up_volume("data", pause_max_s) as (outcome, content):
                await host.import_volume(name := f"copy{pause_max_s}", content)
            assert outcome is not None
            assert (outcome.is_instant, (await host.get_volume(name)).size_bytes) == (bool(pause_max_s), size_bytes)
            rig.node.start(
                rig.node.spec(name, "/bin/cat", "/data/log", volumes=(VolumeMount(name=name, path="/data"),))
            )
            rig.node.wait_ended(name)
            assert rig.node.log(name) == ["x"]
