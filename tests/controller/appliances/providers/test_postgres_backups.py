"""The PostgreSQL provider's backups and restores. pgBackRest and the servers are stand-ins."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from controller.appliances.providers.base import LocalMember
from controller.appliances.providers.postgres.pgbackrest import PgBackRest
from controller.appliances.providers.postgres.provider import PostgresProvider
from controller.model.errors import EngineFailed
from controller.model.resources import RecoveryWindow, RepositoryAccess
from discovery import clock
from hostd.types.network import INTERNAL_ROUTER_HOST
from tests.controller.appliances.programs import ProgramExit, ScriptedProcess, ScriptedPrograms
from tests.controller.appliances.programs import programs as programs
from tests.controller.appliances.providers.support import ACCESS
from tests.controller.state.resources.inventories import BUCKET, local_member

PROVIDER, REPOSITORY = PostgresProvider(), RepositoryAccess(name="repo", passphrase="phrase", bucket=BUCKET)
URL = "postgres://app:secret@target/db_2"


def segment(number: int) -> str:
    return f"00000001{number:016X}"


def set_repository(programs: ScriptedPrograms, backups: dict[int, float], segments: list[int], **fields: bool) -> None:
    """Set the full backups, as their end times by first segment, and the archive. The primary writes segment 9."""
    items = [
        {"label": str(first), "type": "full", "archive": {"start": segment(first)}, "timestamp": {"stop": int(time_s)}}
        | {"info": {}, **fields}
        for first, time_s in backups.items()
    ]
    programs.reply(" info ", json.dumps([{"backup": items}]))
    programs.reply("repo-ls --output=json", '{"segment": {"time": 600}}')
    programs.reply("repo-ls --recurse", "".join(f"17-1/{segment(number)}-{'a' * 40}.zst\n" for number in segments))


@pytest.fixture
def member(programs: ScriptedPrograms, tmp_path: Path) -> LocalMember:
    def restore(process: ScriptedProcess) -> str:
        (data_dir := Path(process.args[1].removeprefix("--config=")).with_name("pgdata")).mkdir()
        (data_dir / "postmaster.pid").write_text("1\nready\n")
        return ""

    programs.reply("^pgbackrest.* restore ", restore)
    programs.reply("pg_switch_wal", segment(9))
    programs.reply("FROM marker WHERE token", "1")
    programs.reply("^pg_dump", "PGDMP")
    programs.reply("pg_last_xact_replay_timestamp", "1200.5")
    set_repository(programs, {8: 1000}, [8, 9])
    return local_member(tmp_path)


@pytest.mark.parametrize(
    ("age_days", "is_full", "kind"), [(6, False, "diff"), (6, True, "full"), (7, False, "full"), (-1, False, "full")]
)
async def test_backup_is_differential_only_after_a_recent_full_one(
    programs: ScriptedPrograms, member: LocalMember, age_days: int, is_full: bool, kind: str
) -> None:
    set_repository(programs, {8: clock.now_s() - age_days * 86400}, [])
    await PROVIDER.back_up(member, REPOSITORY, is_full=is_full)
    assert programs.take(" backup .*") == [f" backup --type={kind}"]


async def test_history_has_only_the_backups_whose_wal_is_archived(
    programs: ScriptedPrograms, member: LocalMember
) -> None:
    set_repository(programs, {5: 500, 8: 800}, [5, 8, 9])
    history = await PROVIDER.backup_history(member, REPOSITORY)
    assert ([backup.id for backup in history.backups], history.oldest_backup_at, history.error) == (["8"], 500, "")
    assert history.earlier_windows == (RecoveryWindow("repo", 500, 605),)
    assert history.restorable_until_at == pytest.approx(clock.now_s(), abs=1)
    expected = f"""repo1-path=/p repo1-s3-bucket=b repo1-s3-endpoint=s3.test repo1-s3-uri-style=path repo1-s3-key=id
        repo1-s3-key-secret=key repo1-cipher-pass=phrase repo1-retention-full=7 archive-push-queue-max={2560 * 2**20}
        pg1-path={member.data_dir}/pgdata pg1-port=5000"""
    assert set(expected.split()) <= set((member.run_dir / "pgbackrest.conf").read_text().split())
    set_repository(programs, {5: 500}, [5, 9], error=True)
    history = await PROVIDER.backup_history(member, REPOSITORY)
    assert (history.backups, history.restorable_until_at, "wrong checksum" in history.error) == ((), 0, True)
    set_repository(programs, {8: 800}, [8])
    with pytest.raises(EngineFailed, match="did not reach the repository"):
        await PROVIDER.backup_history(member, REPOSITORY)
    with pytest.raises(EngineFailed, match="set an https URL"):
        await PROVIDER.backup_history(member, replace(REPOSITORY, bucket=replace(BUCKET, url="http://s3.test/b")))


async def test_repository_is_reset_only_if_it_has_no_backup(programs: ScriptedPrograms, member: LocalMember) -> None:
    programs.reply("stanza-create", ProgramExit("unusable"), ProgramExit("unusable"), "")
    programs.reply("repo-ls backup/main", "backup.info\nbackup.info.tmp", "backup.info.tmp")
    with pytest.raises(EngineFailed, match="unusable"):
        await PROVIDER.backup_history(member, REPOSITORY)
    await PROVIDER.backup_history(member, REPOSITORY)
    removals = ["repo-rm --recurse archive", "repo-rm --recurse backup"]
    assert programs.take("stanza-create|repo-rm.*") == ["stanza-create", "stanza-create", *removals, "stanza-create"]


async def test_restored_server_must_have_the_newest_marker(programs: ScriptedPrograms, member: LocalMember) -> None:
    def initdb(process: ScriptedProcess) -> str:
        Path(process.args[-1], "postmaster.pid").write_text("1\nready\n")
        return ""

    programs.reply("^initdb", initdb)
    programs.reply("\nSELECT datname", "db_1\ndb_2")
    programs.reply("pg_database_size|pg_last_xact_replay_timestamp", "0")
    programs.reply("SELECT datdba", "owner")
    programs.reply("flynn.counts", '{"t": 2}', '{"t": 0}', '{"t": 2}')
    assert list(await PROVIDER.verify(replace(member.config, databases=()))) == ["db_1"]
    assert [process.env["PGDATABASE"] for process in programs.find("^pg_dump")] == ["db_1", "db_2", "db_1"]
    assert programs.find("INSERT INTO marker")[0].env["PGSSLMODE"] == "verify-ca"
    programs.processes.clear()
    programs.reply("FROM marker WHERE token", "0")
    with pytest.raises(EngineFailed, match="archive has a gap"):
        await PROVIDER.verify(member.config)
    with pytest.raises(EngineFailed, match="archive has a gap"):
        await PROVIDER.restore(member.config, "db_1", 0, URL)
    assert not programs.take("^pg_dump")
    await PROVIDER.restore(replace(member.config, is_repository_retired=True), "db_1", 0, URL)
    programs.reply("pg_switch_wal|reachable", ProgramExit("the primary is down"))
    await PROVIDER.restore(member.config, "db_1", 0, URL)
    steps = ["DELETE FROM pg_db_role_setting", "pg_dump"]
    assert programs.take("INSERT|DELETE FROM pg_db_role_setting|^pg_dump") == [*steps, "INSERT", *steps]


@pytest.mark.parametrize(
    ("segments", "target_at", "targets"),
    [
        pytest.param([7, 8, 9], 0, ["end"], id="latest"),
        pytest.param([7, 8, 9], 1500, ["00:25:00"], id="time"),
        pytest.param([7, 9], 900, ["00:15:00"], id="before the newest backup"),
        pytest.param([7, 9], 1140, ["end", "00:19:00"], id="before the gap"),
        pytest.param([7, 9], 1201, ["end"], id="at the gap"),
        pytest.param([7, 9], 1202, None, id="after the gap"),
        pytest.param([7, 9], 0, None, id="latest with a gap"),
    ],
)
async def test_restore_reaches_its_time_or_names_the_last_time_before_a_gap(
    programs: ScriptedPrograms, member: LocalMember, segments: list[int], target_at: float, targets: list[str] | None
) -> None:
    set_repository(programs, {6: 800, 7: 1000}, [6, *segments])
    if targets is None:
        with pytest.raises(EngineFailed, match="changes after 1970-01-01T00:20:01Z cannot be restored"):
            await PROVIDER.restore(member.config, "db_1", target_at, URL)
        return
    await PROVIDER.restore(member.config, "db_1", target_at, URL)
    restores = programs.find("--archive_command= --restore_command")
    assert [item.text.partition("--recovery_target_time=1970-01-01 ")[2][:8] or "end" for item in restores] == targets
    assert [item.env["PGDATABASE"] for item in programs.find("^pg_dump|ANALYZE")] == ["db_1", "db_2"]
    assert programs.find("^pg_dump")[0].env["PGUSER"] == "restore_db_1"


def test_pgbackrest_pins_the_host_key_or_the_ca_of_its_repository(tmp_path: Path) -> None:
    def options(repository: RepositoryAccess) -> dict[str, str]:
        PgBackRest(tmp_path, tmp_path).configure(repository)
        return dict(
            line.removeprefix("repo1-").partition("=")[::2]
            for line in (tmp_path / "pgbackrest.conf").read_text().split()
        )

    sftp = options(ACCESS)
    assert [sftp[f"sftp-host{name}"] for name in ("", "-port", "-user", "-fingerprint")] == [
        "store.test",
        "22",
        "user",
        hashlib.sha256(bytes(3)).hexdigest(),
    ]
    assert Path(sftp["sftp-private-key-file"]).read_text() == "PRIVATE"
    assert "archive-push-queue-max" not in sftp
    s3 = options(replace(REPOSITORY, bucket=replace(BUCKET, url="https://b.s3.test", ca_pem="CA")))
    assert [s3[f"s3-{name}"] for name in ("bucket", "endpoint", "uri-style", "region")] == ["b", "s3.test", "host", "r"]
    assert Path(s3["storage-ca-file"]).read_text() == "CA"


async def test_only_managed_servers_are_dumped_with_the_dump_login(programs: ScriptedPrograms) -> None:
    for url in (URL.replace("target", INTERNAL_ROUTER_HOST), URL + "?sslmode=verify-full"):
        await PROVIDER.dump(url, 1)
    assert [(item.env["PGUSER"], item.env.get("PGSSLROOTCERT")) for item in programs.processes] == [
        ("app_dump", None),
        ("app", "system"),
    ]
    assert not programs.find("--compress=none")


async def test_restore_reports_a_failed_load_or_recovery(programs: ScriptedPrograms, member: LocalMember) -> None:
    def restore_without_a_server(process: ScriptedProcess) -> str:
        Path(process.args[1].removeprefix("--config=")).with_name("pgdata").mkdir()
        return ""

    programs.reply("FROM marker WHERE token", "0")  # The marker is newer than the target time.
    programs.reply("SELECT EXISTS", "t")
    programs.reply("ON_ERROR_STOP=1\n", ProgramExit("disk full"))
    with pytest.raises(EngineFailed, match="the restore failed: disk full"):
        await PROVIDER.restore(member.config, "db_1", 1500, URL)
    programs.reply("^pgbackrest.* restore ", restore_without_a_server)
    for log, message in (
        ("FATAL: recovery ended before configured recovery target", "do not cover that time"),
        ("LOG: a\nFATAL: b", "did not start: FATAL: b$"),
    ):
        programs.reply("^postgres ", ProgramExit(log))
        with pytest.raises(EngineFailed, match=message):
            await PROVIDER.restore(member.config, "db_1", 1500, URL)
