"""Backups of volumes in use, with a real hostd, the real backup job and restic. The repository is a directory."""

from __future__ import annotations

import base64
import hashlib
import json
import secrets
import shutil
import subprocess
import sys
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import msgspec
import pytest
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.poly1305 import Poly1305

from controller.model.resources import RepositoryAccess, StoredBackup
from controller.model.volume_backups import REQUEST_PATH, VolumeJobItem, VolumeJobRequest, VolumeJobResult
from hostd.client import HostClient
from hostd.node import state_format
from hostd.types.health import HealthCheck
from hostd.types.jobs import JobSpec, SecretFile
from hostd.types.limits import MIB, Resources
from hostd.types.network import Port
from hostd.types.volumes import BindMount, VolumeMount
from tests.controller.state.resources.inventories import BUCKET
from tests.hostd.runtime.storage.test_temp_disks import loop_devices_in
from tests.support import machine, sqlite_ledger
from tests.support.disks import FILE_SYSTEMS, mount_real_disk
from tests.support.waiting import wait_until
from vagrant.lab.debian import debian13_program
from vagrant.lab.node import LabNode, sh
from vagrant.lab.node import node as new_node

pytestmark = [pytest.mark.needs_root, pytest.mark.needs(machine.LOOP_EXT4), pytest.mark.timeout(1800)]
ACCESS = RepositoryAccess(name="repository", passphrase="phrase", bucket=BUCKET)
IMAGE_BYTES = 128 * MIB
MMAP_PROGRAM = """
import mmap, os, time
file = open("/data/mapped", "w+b"); file.truncate(8)
mapping = mmap.mmap(file.fileno(), 8)
while not os.path.exists("/tmp/stop"):
    mapping[:] = os.urandom(8); time.sleep(0.01)
mapping[:] = b"the last"
"""


def weaken_key(repository: Path) -> None:
    """Lower the cost of scrypt, which otherwise takes most of each run. See "Keys" in restic's design document."""
    (path,) = (repository / "keys").iterdir()
    record = json.loads(path.read_text())
    salt, data = base64.b64decode(record["salt"]), base64.b64decode(record["data"])
    nonce, content = data[:16], data[16:-16]
    for n, r, p in ((record["N"], record["r"], record["p"]), (2, 1, 1)):  # This decrypts, and then encrypts.
        key = hashlib.scrypt(ACCESS.passphrase.encode(), salt=salt, n=n, r=r, p=p, maxmem=2**30)
        content = Cipher(algorithms.AES(key[:32]), modes.CTR(nonce)).encryptor().update(content)
    mac_key = key[48:] + Cipher(algorithms.AES(key[32:48]), modes.ECB()).encryptor().update(nonce)
    data = nonce + content + Poly1305.generate_tag(mac_key, content)
    encoded = json.dumps(record | {"N": 2, "r": 1, "p": 1, "data": base64.b64encode(data).decode()}).encode()
    path.unlink()
    path.with_name(hashlib.sha256(encoded).hexdigest()).write_bytes(encoded)


class BackupRig:
    """A node whose job `app` has the exclusive volume `data`."""

    def __init__(self, node: LabNode) -> None:
        self.node, self.tools = node, node.directory / "tools"
        self.tools.mkdir()
        shutil.copy(debian13_program("restic"), self.tools / "real")
        (self.tools / "restic").write_text('#!/bin/sh\nexec "${0%/*}/real" --repo "${0%/*}/repository" "$@"\n')
        (self.tools / "restic").chmod(0o755)
        self.restic("init")
        weaken_key(self.tools / "repository")

    def restic(self, *args: str) -> str:
        return sh("env", f"RESTIC_PASSWORD={ACCESS.passphrase}", f"{self.tools}/restic", "--no-cache", *args)

    def start_app(self, program: str, size_bytes: int = IMAGE_BYTES, **options: Any) -> Path:
        """Start a Python program, and return its root directory."""
        mount = VolumeMount(name="data", path="/data", size_bytes=size_bytes, is_exclusive=True)
        args = ("/usr/bin/python3", "-c", program, "/data", "/tmp")
        self.node.start(self.node.spec("app", *args, image="system", volumes=(mount,), **options))
        wait_until("the app runs", lambda: self.node.job("app").status == "running")
        return Path(f"/proc/{self.node.job('app').pid}/root")

    def reader(self, pause_max_s: float, *args: str, **options: Any) -> JobSpec:
        mount = VolumeMount(name="data", path="/volumes/data", is_read_only=True)
        job_id = f"backup-{secrets.token_hex(4)}"
        return self.node.spec(job_id, *args, volumes=(mount,), snapshot_pause_max_s=pause_max_s, **options)

    def back_up(self, pause_max_s: float) -> StoredBackup:
        request = VolumeJobRequest(kind="backup", items=(VolumeJobItem(name="data", repository=ACCESS),))
        spec = self.reader(
            pause_max_s,
            *("unshare", "--mount", "python3", "-m", "controller.resources.volume_backups.job"),
            image="system",
            can_bind_mount=True,
            env=self.node.image("system").config.env | {"PATH": "/usr/local/bin:/usr/bin"},
            mounts=(BindMount(source=str(self.tools), path="/usr/local/bin", is_read_only=False),),
            secrets=(SecretFile(path=REQUEST_PATH, content=msgspec.json.encode(request).decode()),),
            resources=Resources(),
        )
        self.node.start(spec)
        wait_until("the backup has ended", lambda: self.node.job(spec.id).ended_at, 300)
        assert self.node.job(spec.id).status == "done", (self.node.job(spec.id).error, self.node.log(spec.id))
        backup = msgspec.json.decode("".join(self.node.log(spec.id)), type=VolumeJobResult).new_backup
        assert backup is not None
        return backup

    def restore(self, backup: StoredBackup) -> Path:
        target = self.node.directory / "restored"
        shutil.rmtree(target, ignore_errors=True)
        self.restic("restore", "--no-lock", backup.id, f"--target={target}")
        return target / "data"

    def ledger_rounds(
        self, count: int, pause_max_s: float, size_bytes: int = IMAGE_BYTES
    ) -> Iterator[tuple[StoredBackup, dict[str, str]]]:
        """Yield backups of SQLite databases under constant writes, each with the faults of its restored copy."""
        progress = self.start_app(Path(sqlite_ledger.__file__).read_text(), size_bytes) / "tmp"
        counts = dict.fromkeys(sqlite_ledger.JOURNAL_MODES, 0)

        def have_both_committed() -> bool:
            return all(now > counts[mode] for mode, now in sqlite_ledger.acknowledged_counts(progress).items())

        for _ in range(count):
            wait_until("both databases have new commits", have_both_committed, 60)
            counts = sqlite_ledger.acknowledged_counts(progress)
            backup = self.back_up(pause_max_s)
            yield backup, sqlite_ledger.find_damage(self.restore(backup), counts)

    def restart_with_hanging_cp(self) -> None:
        """Restart the node so that cp hangs, but only on this node."""
        self.node.down()
        (self.tools / "cp").write_text("#!/bin/sh\n: >$5\nexec sleep 100\n")
        (self.tools / "cp").chmod(0o755)
        script = f'mount --bind {self.tools}/cp /usr/bin/cp && exec "$@" -m hostd.cli up'
        command = self.node.netns_command("unshare", "--mount", "sh", "-c", script, "-", sys.executable)
        subprocess.run(command, env=self.node.environment(), check=True)

    def snapshot_paths(self) -> list[Path]:
        return list((self.node.state_dir / "volumes").glob(".*"))


@pytest.fixture
def file_system() -> str:
    return "ext4"


@pytest.fixture
def rig(file_system: str) -> Iterator[BackupRig]:
    with new_node(7, has_discovery=False) as node:
        state_format.initialize(node.state_dir)
        (node.state_dir / "volumes").mkdir()
        with mount_real_disk(node.state_dir / "volumes", 1024 * MIB, file_system) as directory:
            node.up()
            try:
                rig = BackupRig(node)
                yield rig
                wait_until("no snapshot remains", lambda: not rig.snapshot_paths())
            finally:
                node.down()
                wait_until("no loop device remains", lambda: not loop_devices_in(directory / "data"))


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
