"""Back up volumes on a real node, on several file systems."""

from __future__ import annotations

import base64
import hashlib
import json
import secrets
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.poly1305 import Poly1305

from controller.model.resources import RepositoryAccess, StoredBackup
from controller.model.volume_backups import REQUEST_PATH, VolumeJobItem, VolumeJobRequest, VolumeJobResult
from hostd.node import state_format
from hostd.types.jobs import JobSpec, SecretFile
from hostd.types.limits import MIB, Resources
from hostd.types.volumes import BindMount, VolumeMount
from tests.controller.state.resources.inventories import BUCKET
from tests.hostd.runtime.storage.support import loop_devices_in
from tests.support import sqlite_ledger
from tests.support.disks import mount_real_disk
from tests.support.waiting import wait_until
from vagrant.lab.debian import debian13_program
from vagrant.lab.node import LabNode, sh
from vagrant.lab.node import node as new_node

ACCESS = RepositoryAccess(name="repository", passphrase="phrase", bucket=BUCKET)
IMAGE_BYTES = 128 * MIB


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
