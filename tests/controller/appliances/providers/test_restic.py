"""restic repositories and the volume job. The program is a stand-in."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from controller.appliances import volume_backup as job
from controller.appliances.providers import restic
from controller.appliances.providers.restic import (
    ResticRepository,
    ResticSnapshot,
    _delete_unused_s3_keys,
    expired_snapshots,
)
from controller.model.errors import EngineFailed
from controller.model.resources import StoredBackup
from controller.model.volume_backups import VolumeJobItem, VolumeJobRequest, VolumeJobResult
from tests.controller.appliances.programs import ProgramExit, ScriptedPrograms
from tests.controller.appliances.programs import programs as programs
from tests.controller.appliances.providers.support import ACCESS, LIST, NO_REPOSITORY, WRITES, snapshot_listing
from tests.controller.state.resources.inventories import BUCKET
from tests.support.s3 import s3_server


@pytest.mark.parametrize(
    ("days", "expired_days"),
    [
        pytest.param([], [], id="empty"),
        pytest.param([1, 100, 200], [], id="newest are always kept"),
        pytest.param(list(range(1, 13)), [1, 2], id="nightly"),
        pytest.param([1, 2, 3, 4, 9000, 9001], [], id="clock jumps ahead"),
        pytest.param([100, 101, 102, 103, 1], [], id="clock jumps back"),
    ],
)
def test_old_snapshots_expire_except_the_newest_and_after_clock_jumps(days: list[int], expired_days: list[int]) -> None:
    snapshots = [ResticSnapshot(str(day), datetime.fromtimestamp(day * 86400, UTC)) for day in days]
    assert [int(snapshot.id) for snapshot in expired_snapshots(snapshots)] == expired_days


@pytest.mark.real_time
@pytest.mark.slow
async def test_keys_in_s3_are_deleted_only_if_their_repository_has_no_content(tmp_path: Path) -> None:
    with s3_server(tmp_path) as server:
        kept = {"used/keys/1", "used/snapshots/1", "unused-2/keys/1", "unused/keys-2"}
        for name in (*kept, "unused/keys/1"):
            server.put(name, b"content")
        for prefix in ("used", "unused"):
            await _delete_unused_s3_keys(server.access(prefix=prefix))
        assert server.objects().keys() == kept


@pytest.mark.parametrize(
    ("replies", "writes"),
    [
        ({LIST: [NO_REPOSITORY]}, "init, backup, --tag=sequence=1"),
        ({LIST: [snapshot_listing(9, 1)]}, "unlock, backup, --tag=sequence=3"),
        ({LIST: [ProgramExit("refused")]}, "failed"),
        ({LIST: [NO_REPOSITORY], " init": [ProgramExit("refused")]}, "init, failed"),
        (
            {LIST: [NO_REPOSITORY], " init": [ProgramExit("repository already contains keys"), ""]},
            "init, rm keys/*, init, backup, --tag=sequence=1",
        ),
        (
            {LIST: [NO_REPOSITORY], " init": [ProgramExit("repository already contains keys")], "@ls": ["a"]},
            "init, init, failed",
        ),
        ({" backup": [ProgramExit("denied\nincomplete\n", 3)]}, "unlock, backup, --tag=sequence=1, failed"),
        (
            {" backup": [ProgramExit('a: no such file or directory"},"during":\nincomplete\n', 3)]},
            "unlock, backup, --tag=sequence=1",
        ),
        (
            {" backup": [ProgramExit('{"message": "no space left on device"}')]},
            "unlock, backup, --tag=sequence=1, prune --max-repack-size=0, failed",
        ),
    ],
)
async def test_backup_prepares_the_repository_and_deletes_only_unused_data(
    programs: ScriptedPrograms, tmp_path: Path, replies: dict[str, list[str | ProgramExit]], writes: str
) -> None:
    for pattern, items in ({LIST: ["[]"]} | replies).items():
        programs.reply(pattern, *items)
    outcome = []
    try:
        await ResticRepository(ACCESS, tmp_path).back_up_directory(tmp_path)
    except EngineFailed:
        outcome = ["failed"]
    assert ", ".join(programs.take(WRITES) + outcome) == writes


@pytest.mark.parametrize(
    ("url", "repository", "lookup"),
    [("https://s3.test/b", "s3:https://s3.test/b/p", "path"), ("http://b.s3.test", "s3:http://s3.test/b/p", "dns")],
)
async def test_restic_gets_the_location_and_credentials(
    programs: ScriptedPrograms, tmp_path: Path, url: str, repository: str, lookup: str
) -> None:
    await ResticRepository(replace(ACCESS, sftp=None, bucket=replace(BUCKET, url=url, ca_pem="CA")), tmp_path).check()
    await ResticRepository(ACCESS, tmp_path).check()
    s3, sftp = programs.processes
    names = ("RESTIC_REPOSITORY", "RESTIC_PASSWORD", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_DEFAULT_REGION")
    assert [s3.env[name] for name in names] == [repository, "phrase", "id", "key", "r"]
    assert {f"--option=s3.bucket-lookup={lookup}", f"--cacert={tmp_path}/ca.pem"} <= set(s3.args)
    assert f"--option=sftp.args=-F {tmp_path}/ssh_config" in sftp.args
    config = dict(line.split() for line in (tmp_path / "ssh_config").read_text().splitlines())
    assert [config[key] for key in ("HostName", "User", "StrictHostKeyChecking")] == ["store.test", "user", "yes"]
    assert Path(config["UserKnownHostsFile"]).read_text() == "store ssh-ed25519 AAAA\n"
    identity = Path(config["IdentityFile"])
    assert (identity.read_text(), identity.stat().st_mode & 0o777) == ("PRIVATE\n", 0o600)


async def test_volume_is_backed_up_only_without_symlinks_and_despite_a_failed_repair_or_expiry(
    programs: ScriptedPrograms, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def back_up(*, needs_repair: bool = False, listed_ids: tuple[str, ...] = ()) -> VolumeJobResult:
        item = VolumeJobItem(name="data", repository=ACCESS, needs_repair=needs_repair, listed_ids=listed_ids)
        return await job.perform(VolumeJobRequest(kind="backup", items=(item,)))

    monkeypatch.setattr(job, "MOUNTS_DIR", str(tmp_path))
    (tmp_path / "data").mkdir()
    assert "nosymfollow" in (await back_up()).error
    assert programs.take("^restic|,ro,.*") == [f",ro,nosuid,nodev,nosymfollow {tmp_path}/data"]
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=0x2000))
    programs.reply(" snapshots ", snapshot_listing(1, 20, 21, 22))
    programs.reply(" backup ", '{}\n{"snapshot_id": "00000021full"}')
    programs.reply(" forget ", ProgramExit("locked", 11), ProgramExit("damaged"), "")
    programs.reply(" check ", ProgramExit(output='{"broken_packs": ["p1"]}'))
    result = await back_up(needs_repair=True)
    assert result == VolumeJobResult(
        new_backup=StoredBackup(
            id="00000021", kind="snapshot", started_at=21 * 86400, finished_at=21 * 86400, size_bytes=21
        ),
        remaining_ids=("00000001", "00000020", "00000021", "00000022"),
    )
    assert programs.find(" backup ")[0].cwd == tmp_path
    repair, expiry = ["unlock", "repair index", "repair packs p1"], "forget --prune 00000001full"
    assert programs.take(WRITES) == [*repair, "unlock", "backup", "--tag=sequence=5", "--force", expiry]
    assert "old ones were not deleted" in (await back_up()).error
    assert programs.take(WRITES) == ["unlock", "backup", "--tag=sequence=5", expiry]
    await back_up(listed_ids=("00000001",))
    assert programs.take(WRITES) == ["unlock", "backup", "--tag=sequence=5"]
    programs.reply(" repair ", ProgramExit())
    result = await back_up(needs_repair=True)
    assert ("was not repaired" in result.error, bool(result.new_backup)) == (True, True)


async def test_restored_volumes_are_synced_and_a_test_restore_reads_all_data(programs: ScriptedPrograms) -> None:
    first, second = (VolumeJobItem(name=name, repository=ACCESS, backup_id=f"{name}1") for name in "ab")
    steps = r"--target=\S+|--verify -- \w+|^sync.*|check.*"
    restores = [["--target=/volumes", f"--verify -- {n}1", f"sync --file-system /volumes/{n}"] for n in "ab"]
    assert await job.perform(VolumeJobRequest(kind="failover", items=(first, second))) == VolumeJobResult()
    assert programs.take(steps) == restores[0] + restores[1]
    assert await job.perform(request := VolumeJobRequest(kind="verify", items=(first,))) == VolumeJobResult()
    assert programs.take(steps) == [*restores[0], "check --no-lock --read-data"]
    programs.reply(" restore ", ProgramExit("no space left on device"), ProgramExit("damaged"))
    assert "a1 does not fit into volume a" in (await job.perform(request)).error
    assert (await job.perform(request)).error == "restic restore failed on repository repo: damaged"


async def test_healthy_or_missing_repository_is_neither_pruned_nor_repaired(
    programs: ScriptedPrograms, tmp_path: Path
) -> None:
    repository = ResticRepository(ACCESS, tmp_path)
    programs.reply(LIST, NO_REPOSITORY, snapshot_listing(1))
    await repository.repair()
    await repository.expire()
    assert programs.take(WRITES) == []


async def test_errors_are_unwrapped_and_a_lock_is_explained(programs: ScriptedPrograms) -> None:
    programs.reply(" restore ", ProgramExit('{"message": "locked"}', 11))
    result = await job.perform(VolumeJobRequest(kind="restore", items=(VolumeJobItem(name="a", repository=ACCESS),)))
    assert result.error.endswith("repo: locked (the lock of an interrupted job expires after 30 minutes)")


RETRY, RECOVERY = " returned error, retrying after 1s: refused\n", " operation successful after 1 retries\n"


@pytest.mark.parametrize(
    ("errors", "gives_up"),
    [
        pytest.param(f"a{RETRY}" * 2, False, id="brief"),
        pytest.param(f"a{RETRY}b{RECOVERY}" * 30, True, id="persistent"),
        pytest.param(f"a{RETRY}a{RECOVERY}" * 30, False, id="recovers"),
        pytest.param("".join(f"{n}{RETRY}" for n in range(30)), False, id="different-requests"),
    ],
)
async def test_restic_is_abandoned_only_if_one_request_keeps_failing(
    programs: ScriptedPrograms, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, errors: str, gives_up: bool
) -> None:
    monkeypatch.setattr(restic, "time", SimpleNamespace(monotonic=itertools.count(1000).__next__))
    programs.reply(" check", ProgramExit(errors, 0))
    with pytest.raises(EngineFailed, match="repo: a returned error") if gives_up else contextlib.nullcontext():
        await ResticRepository(ACCESS, tmp_path).check()


async def test_snapshot_is_dated_by_its_end_and_is_kept_for_the_whole_retention_time(
    programs: ScriptedPrograms, tmp_path: Path
) -> None:
    listing = snapshot_listing(1, 8, 9, 10)
    programs.reply(LIST, listing.replace('"summary": {', '"summary": {"backup_end": "1970-02-01T00:00:00Z", '))
    repository = ResticRepository(ACCESS, tmp_path / "new/private")
    assert {backup.finished_at for backup in await repository.backups()} == {31 * 86400}
    assert expired_snapshots(await repository.snapshots()) == []
    assert (tmp_path / "new/private").stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize("status", [0, 1])
def test_volume_job_prints_its_result_and_exits_accordingly(
    programs: ScriptedPrograms,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    status: int,
) -> None:
    request = VolumeJobRequest(kind="restore", items=(VolumeJobItem(name="a", repository=ACCESS),))
    (tmp_path / "request").write_bytes(msgspec.json.encode(request))
    monkeypatch.setattr(job, "REQUEST_PATH", str(tmp_path / "request"))
    programs.reply("^sync", ProgramExit(status=status))
    with pytest.raises(SystemExit, match=str(status)):
        job.main()
    assert json.loads(capsys.readouterr().out)["error"] == ("sync failed: exit status 1" if status else "")
