"""The installer and `hostd update --to` run a release's code only after they have verified it."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.wire.errors import Conflict, Invalid
from discovery.wire.version import MAX_CLUSTER_VERSION, VERSION
from hostd.cli import release_file
from hostd.cluster_lock import LockHolder
from hostd.node import self_update
from hostd.node.compatibility import VERSION_FILE
from hostd.tables import CLUSTER_LOCK
from release_builder import archive
from tests.hostd.stand_in import OLD, StandInNode
from tests.support.releases import download_site, flip_bit, sign_tree
from vagrant.lab.sandbox import ROOT


class ReleaseSite:
    """A node with a pinned key, and a publisher of releases whose only code records that it has run."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.marker, self.pin = directory / "ran", directory / "release-key.pub"
        self.script = f'echo "$1" | tee -a {self.marker}'
        for name in ("key", "foreign"):
            archive.create_key(directory / name)
        self.pin.write_text((directory / "key.pub").read_text())
        (directory / "format").write_text(str(MAX_CLUSTER_VERSION))

    def publish(
        self, version: str = VERSION, key: str = "key", supports: int = MAX_CLUSTER_VERSION, **options: str
    ) -> Path:
        for name, text in (
            (VERSION_FILE, f'VERSION = "{version}"\nMAX_CLUSTER_VERSION = {supports}\n'),
            ("packaging/provision.sh", self.script),
        ):
            path = self.directory / "my release/source" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        return sign_tree(self.directory / "my release", self.directory / key, version, **options)

    def update(self, location: Path | str, *, allows_downgrade: bool = False) -> None:
        release_file.install(str(location), self.directory, allows_downgrade=allows_downgrade)
        assert self.marker.read_text() == "install\nversion-id\n"

    def refusal(self, location: Path | str, *, allows_downgrade: bool = False) -> str:
        with pytest.raises((Invalid, Conflict)) as raised:
            self.update(location, allows_downgrade=allows_downgrade)
        assert not self.marker.exists()
        return str(raised.value)


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ReleaseSite]:
    (tmp_path / "tmp").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    monkeypatch.setenv("HOSTD_PREFIX", str(tmp_path))
    monkeypatch.setattr(self_update, "INSTALL_PREFIX", tmp_path)
    monkeypatch.setattr(self_update, "SOURCE_DIR", ROOT)
    yield ReleaseSite(tmp_path)
    assert not list((tmp_path / "tmp").glob("hostd-*"))


def test_signed_release_is_installed_from_a_url(site: ReleaseSite) -> None:
    site.publish()
    with download_site(site.directory) as url:
        message = site.refusal(f"{url}/missing.run?token=secret")
        assert "404" in message
        assert "secret" not in message
        site.update(f"{url}/my%20release.run")


@pytest.mark.parametrize("offset_bytes", [100, archive.HEADER_BYTES + 600, 250 - archive.SIGNATURE_BYTES])
def test_one_changed_bit_in_any_part_is_refused(site: ReleaseSite, offset_bytes: int) -> None:
    path = site.publish()
    flip_bit(path, offset_bytes % path.stat().st_size)
    assert "damaged" in site.refusal(path)


@pytest.mark.parametrize("change_bytes", [1, -1, -archive.SIGNATURE_BYTES, -(10**9)])
def test_file_of_another_length_is_refused(site: ReleaseSite, change_bytes: int) -> None:
    path = site.publish()
    os.truncate(path, max(0, path.stat().st_size + change_bytes))
    assert "damaged" in site.refusal(path)


def test_foreign_key_is_refused(site: ReleaseSite) -> None:
    assert "foreign key SHA256:" in site.refusal(site.publish(key="foreign"))


def test_update_never_trusts_the_key_in_the_file(site: ReleaseSite) -> None:
    site.pin.write_text("")
    assert "not an SSH public key" in site.refusal(site.publish())
    site.pin.unlink()
    assert "no release key is pinned" in site.refusal(site.publish())


def test_other_architecture_is_refused(site: ReleaseSite) -> None:
    assert "the release is for riscv64" in site.refusal(site.publish(architecture="riscv64"))


@pytest.mark.parametrize("location", ["", "--help", "/dev/zero", "/nonexistent"])
def test_location_must_be_a_file(site: ReleaseSite, location: str) -> None:
    assert "is not a file" in site.refusal(location)


def test_downgrade_needs_permission_and_must_be_safe(site: ReleaseSite) -> None:
    assert "not safe" in site.refusal(site.publish("0.9.0", supports=MAX_CLUSTER_VERSION - 1), allows_downgrade=True)
    assert "is older" in site.refusal(site.publish("0.9.0"))
    site.update(site.publish("0.9.0"), allows_downgrade=True)


@pytest.mark.needs_root
def test_release_file_prefers_the_given_key_and_then_the_pinned_key_to_its_own(site: ReleaseSite) -> None:
    path = site.publish(key="foreign")

    def is_installed(*options: str | Path) -> bool:
        site.marker.unlink(missing_ok=True)
        status = subprocess.run(["sh", path, *options]).returncode
        assert site.marker.exists() == (status == 0)
        return status == 0

    assert not is_installed()
    assert is_installed("--key", site.directory / "foreign.pub")
    site.pin.unlink()
    assert not is_installed("--key", site.directory / "key.pub")
    assert is_installed()


@pytest.mark.needs_root
@pytest.mark.parametrize(("options", "error"), [("size=100m", "which has 99 MiB"), ("noexec,size=1g", "")])
def test_temporary_directory_needs_space_but_may_be_noexec(site: ReleaseSite, options: str, error: str) -> None:
    script = f'mount -t tmpfs -o {options} tmpfs "$TMPDIR"; sh "$0"'
    result = subprocess.run(["unshare", "--mount", "sh", "-ec", script, site.publish()], capture_output=True, text=True)
    assert error in result.stderr
    assert site.marker.exists() == (not error)


@pytest.mark.needs_root
@pytest.mark.parametrize(("arguments", "error"), [("typo", "node 'typo' not found"), ("", "locked by `hostd patch`")])
async def test_update_that_cannot_start_installs_nothing(
    site: ReleaseSite, stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch, arguments: str, error: str
) -> None:
    monkeypatch.setattr(self_update, "require_installed", lambda: OLD)
    monkeypatch.setattr(signal, "getsignal", lambda _: signal.SIG_IGN)  # The command's thread cannot set a handler.
    if not arguments:
        await CLUSTER_LOCK.put(stand_in.store, "", LockHolder.new("patch", "a").value)
    path = site.publish().rename(site.directory / "release")
    assert error in (await stand_in.hostd(f"update --to {path} {arguments}")).stderr
    assert not site.marker.exists()


@pytest.mark.needs_root
async def test_hangup_leaves_neither_the_unpacked_release_nor_a_lock(site: ReleaseSite, stand_in: StandInNode) -> None:
    site.script += "; kill -HUP 0"  # A lost terminal signals the whole process group.
    program = f"""
import pathlib, signal, sys
from hostd.cli.main import main
from hostd.node import self_update
self_update.INSTALL_PREFIX, self_update.SOURCE_DIR = pathlib.Path("{site.directory}"), pathlib.Path("{ROOT}")
self_update.require_installed = str
signal.signal(signal.SIGHUP, signal.SIG_DFL)  # pytest may run in the background or under nohup.
signal.signal(signal.SIGINT, signal.default_int_handler)
sys.exit(main())
"""
    command = (sys.executable, "-c", program, "update", "--to", str(site.publish()))
    process = await asyncio.create_subprocess_exec(*command, cwd=ROOT, start_new_session=True)
    assert await process.wait() > 0
    assert site.marker.read_text() == "install\n"
    assert not list((site.directory / "tmp").iterdir())
    assert await CLUSTER_LOCK.get(stand_in.store) is None


@pytest.mark.needs_root
def test_next_run_removes_the_files_of_a_killed_installer(site: ReleaseSite) -> None:
    script, site.script = site.script, "kill -KILL $PPID"
    assert subprocess.run(["sh", site.publish()]).returncode == -signal.SIGKILL
    (abandoned_dir,) = (site.directory / "tmp").iterdir()
    site.script = script
    site.update(site.publish())
    assert not abandoned_dir.exists()


@pytest.mark.needs_root
def test_concurrent_run_keeps_the_files_of_a_running_installer(site: ReleaseSite) -> None:
    site.script += f'; sh {ROOT}/packaging/install.sh /nonexistent; test -e "$0"'
    site.update(site.publish())
    subprocess.run(["sh", site.publish()], check=True)


def test_guide_verifies_a_file_without_running_it(site: ReleaseSite) -> None:
    blocks = (ROOT / "docs/releases.md").read_text().split("```")
    script = next(block for block in blocks if "-Y verify" in block).removeprefix("sh")
    for key in ("key", "foreign"):
        site.publish(key=key).rename(site.directory / f"hostd-{VERSION}-x86_64.run")
        assert (subprocess.run(["sh", "-ec", script], cwd=site.directory).returncode == 0) == (key == "key")


@pytest.mark.needs_root
def test_running_an_older_release_file_needs_permission(site: ReleaseSite) -> None:
    (site.directory / "venv").mkdir()
    (site.directory / "venv/source").symlink_to(ROOT)
    path = site.publish("0.9.0")
    assert "is older" in subprocess.run(["sh", path], capture_output=True, text=True).stderr
    assert not site.marker.exists()
    subprocess.run(["sh", path, "--allow-downgrade"], check=True)
    subprocess.run(["sh", site.publish()], check=True)
    assert site.marker.read_text() == "up\nup\n"
