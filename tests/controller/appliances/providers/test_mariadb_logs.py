"""Shipping and replaying the binary log, with the real MariaDB and restic of the image."""

from __future__ import annotations

import asyncio
import math
from datetime import datetime
from pathlib import Path

import pytest
from msgspec.structs import replace

from controller.appliances.providers import mariadb, mariadb_replay, mariadb_shipper
from controller.appliances.providers.commands import run_program
from controller.appliances.providers.mariadb import MariadbCli, MariadbProvider
from controller.appliances.providers.mariadb_chain import LogBatch, batches_in
from controller.appliances.providers.mariadb_shipper import logs_in
from controller.appliances.providers.restic import ResticRepository
from controller.model.errors import EngineFailed
from controller.model.resources import CONSOLE_READER_SUFFIX, READER_PREFIX, BackupHistory, RepositoryAccess
from controller.state.resources import records
from discovery import clock
from hostd.types.limits import MIB
from hostd.types.network import INTERNAL_ROUTER_HOST
from tests.controller.appliances.providers.backup_store_support import RunningBackupStore
from tests.controller.appliances.providers.backup_store_support import server as server
from tests.controller.appliances.providers.mariadb_support import PROVIDER, sql
from tests.controller.appliances.providers.mariadb_support import mariadb_image as mariadb_image
from tests.controller.appliances.providers.mariadb_support import origin as origin
from tests.controller.appliances.providers.snapshot_servers import SnapshotServer, serving, with_new_passphrase
from tests.controller.appliances.providers.snapshot_servers import repository as repository
from tests.support.waiting import async_wait_until

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.real_time,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
    pytest.mark.usefixtures("mariadb_image"),
]
ROWS = "SELECT GROUP_CONCAT(n ORDER BY n) FROM t"


@pytest.fixture(autouse=True)
def short_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mariadb_shipper, "SHIP_INTERVAL_S", 3.0)


def restic_of(origin: SnapshotServer) -> ResticRepository:
    assert origin.member.config.repository
    return origin.provider.member_repository(origin.member, origin.member.config.repository)


async def batches_of(origin: SnapshotServer) -> list[LogBatch]:
    return batches_in(await restic_of(origin).snapshots())


async def history_of(origin: SnapshotServer) -> BackupHistory:
    assert origin.member.config.repository
    return await origin.provider.backup_history(origin.member, origin.member.config.repository)


async def next_second() -> int:
    """Wait for a whole second that is after all commits so far, and at least a second after the last dump."""
    second = math.ceil(clock.now_s()) + 1
    await asyncio.sleep(second - clock.now_s() + 0.05)
    return second


async def begin(origin: SnapshotServer) -> None:
    await sql(origin.url, "CREATE TABLE t (n INT PRIMARY KEY); INSERT INTO t VALUES (1)")
    await origin.back_up()
    await next_second()


async def insert(origin: SnapshotServer, number: int) -> None:
    await sql(origin.url, f"INSERT INTO t VALUES ({number})")


async def restored(origin: SnapshotServer, *times_at: float, query: str = ROWS) -> list[str]:
    results = []
    async with PROVIDER.scratch_database(0) as url:
        for time_at in times_at:
            await origin.restore(url, time_at)
            results.append(await sql(url, query))
    return results


async def failure(origin: SnapshotServer, pattern: str) -> float:
    """Return the last time that works, according to the error of a restore."""
    with pytest.raises(EngineFailed, match=pattern) as caught:
        await origin.restore("mysql://unused/unused")
    return datetime.fromisoformat(caught.value.hint.split()[-1]).timestamp()


async def test_restore_has_exactly_the_commits_before_its_time(origin: SnapshotServer) -> None:
    name = origin.database.name
    await begin(origin)
    await sql(origin.url, f"CREATE VIEW {name}.v AS SELECT n FROM {name}.t; CREATE VIEW w AS SELECT n FROM v")
    await origin.configure(databases=(replace(origin.database, logins=(records.new_login(name),)),))
    await sql(origin.url, f"CREATE TRIGGER more BEFORE INSERT ON {name}.t FOR EACH ROW SET NEW.n = NEW.n * 10")
    slow = asyncio.gather(
        sql(origin.url, "CREATE TABLE slow AS SELECT SLEEP(4) AS n"),  # It is the first commit after the time.
        sql(origin.url, "BEGIN; INSERT INTO t VALUES (2); DO SLEEP(5); INSERT INTO t VALUES (3); COMMIT"),
        sql(origin.url, "INSERT INTO t VALUES (4 + SLEEP(5))"),
    )
    await insert(origin, 5)
    during_at = await next_second()
    await slow
    after_at = await next_second()
    await insert(origin, 6)
    query = "SELECT GROUP_CONCAT(n ORDER BY n) FROM w; SHOW TABLES LIKE 'slow'"
    assert await restored(origin, 0, during_at, after_at, query=query) == [
        "1,20,30,40,50,60\nslow",
        "1,50",
        "1,20,30,40,50\nslow",
    ]
    await sql(origin.url, "DROP TABLE t")
    assert not await PROVIDER.verify(origin.member.config)


async def test_random_default_ends_the_window_and_a_new_password_does_not(origin: SnapshotServer) -> None:
    await begin(origin)
    await sql(origin.url, f"SET PASSWORD = PASSWORD('{origin.database.logins[0].password}')")
    is_backup_needed = asyncio.Event()
    origin.member.wake_backups = is_backup_needed.set
    before_at = await next_second()
    await sql(origin.url, "INSERT INTO t VALUES (2); DO SLEEP(1.1); ALTER TABLE t ADD token CHAR(36) DEFAULT UUID()")
    await async_wait_until("the shipper asks for a backup", is_backup_needed.is_set, 120)
    history = await history_of(origin)
    (window,) = history.earlier_windows or ()
    assert (history.backups, history.error) == ((), "")
    assert await failure(origin, "have a gap") == window.until_at
    await origin.back_up()
    rows = await sql(origin.url, "SELECT * FROM t")
    assert await restored(origin, before_at, window.until_at, 0, query="SELECT * FROM t") == ["1", "1\n2", rows]


async def test_replay_continues_after_the_load_of_a_dump(origin: SnapshotServer, tmp_path: Path) -> None:
    await begin(origin)
    with (tmp_path / "dump").open("wb") as file:
        await PROVIDER.dump(origin.url, file.fileno())
    await sql(origin.url, "ALTER DATABASE COLLATE utf8mb4_bin; INSERT INTO t VALUES (2)")
    before_at = await next_second()
    await origin.load((tmp_path / "dump").read_bytes())
    await insert(origin, 3)
    assert await restored(origin, before_at, await next_second(), 0) == ["1,2", "1,3", "1,3"]


async def test_replay_accepts_what_a_reader_can_do_to_its_own_login(origin: SnapshotServer) -> None:
    await begin(origin)
    database = origin.database
    reader = records.new_login(READER_PREFIX + database.name + CONSOLE_READER_SUFFIX)
    await origin.configure(databases=(replace(database, reader=reader),))
    url = PROVIDER.url(replace(database, logins=(reader,)), origin.member.ports[0])
    await sql(url.replace(INTERNAL_ROUTER_HOST, "127.0.0.1"), "SET PASSWORD = PASSWORD('other')")
    await sql(origin.url, "SET DEFAULT ROLE NONE")
    await insert(origin, 2)
    assert await restored(origin, 0) == ["1,2"]


async def test_commit_is_shipped_within_a_minute_and_an_idle_server_ships_nothing(
    server: RunningBackupStore, repository: RepositoryAccess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.undo()
    async with serving(MariadbProvider(), server, repository=repository) as origin:
        provider, member = origin.provider, origin.member
        await begin(origin)
        await insert(origin, 2)
        committed_at = clock.now_s()

        async def is_shipped() -> bool:
            await asyncio.sleep(3)
            return (await batches_of(origin))[-1].until_at > committed_at

        await async_wait_until("the commit is shipped", is_shipped, 60)
        assert provider.idle_server(member) is None
        monkeypatch.setattr(mariadb_shipper, "SHIP_INTERVAL_S", 0.0)
        snapshots, idle_at = await restic_of(origin).snapshots(), await next_second()
        assert not await provider.probe_write(member)
        assert (await history_of(origin)).restorable_until_at > idle_at
        assert await restored(origin, idle_at) == ["1,2"]
        assert await restic_of(origin).snapshots() == snapshots

        async def probe_args() -> tuple[str, ...]:
            return idle.probe_args if (idle := provider.idle_server(member)) else ()

        args = await async_wait_until("the agent may idle", probe_args)
        assert not await run_program(args)
        await insert(origin, 3)
        assert "commit" in await run_program(args)


async def test_chain_survives_a_kill_a_rotation_a_stop_and_a_new_server(
    origin: SnapshotServer, server: RunningBackupStore
) -> None:
    await begin(origin)
    first = await history_of(origin)
    await insert(origin, 2)
    await origin.kill()
    directory = origin.member.data_dir / "binlog"
    torn = directory / str(logs_in(directory)[-1])
    torn.write_bytes(torn.read_bytes() + torn.read_bytes()[4:40])  # A power cut can leave half of an event.
    await origin.start()
    await insert(origin, 3)
    assert origin.member.config.repository
    await origin.configure(repository=with_new_passphrase(origin.member.config.repository))
    history = await history_of(origin)
    assert (history.backups, history.error, bool(history.earlier_windows)) == (first.backups, "", False)
    await insert(origin, 4)
    stopped_at = await next_second()
    await origin.stop()
    assert await restored(origin, 0, clock.now_s()) == ["1,2,3,4"] * 2

    config = origin.member.config
    async with serving(MariadbProvider(), server, repository=None, databases=config.databases) as new:
        await PROVIDER.restore(replace(new.member.config, repository=config.repository), new.database.name, 0, new.url)
        await new.configure(repository=config.repository)
        assert not (await history_of(new)).backups
        await new.back_up()
        await insert(new, 5)
        history = await history_of(new)
        (window,) = history.earlier_windows or ()
        assert (len(history.backups), window.first_at) == (1, first.backups[0].finished_at)
        assert stopped_at < window.until_at < history.backups[0].finished_at
        assert await restored(new, window.first_at + 1, window.until_at, 0) == ["1", "1,2,3,4", "1,2,3,4,5"]


async def test_missing_batch_is_named_and_starts_a_new_window(
    origin: SnapshotServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mariadb_shipper, "BATCH_LOGS_MAX", 1)
    await begin(origin)
    await insert(origin, 2)
    await next_second()
    await sql(origin.url, "CREATE TABLE later (n INT)")
    await history_of(origin)
    good = (await batches_of(origin))[-1]
    for number in (3, 4, 5):
        await insert(origin, number)
        await history_of(origin)
    later = (await batches_of(origin))[-1]
    await restic_of(origin).expire(
        lambda items: [item for item in items if str(good.last) < item.tag("last") < str(later.last)]
    )
    assert await failure(origin, f"gap: binary log {good.last.next} is missing") == int(good.until_at)
    history = await history_of(origin)
    assert (history.backups, history.restorable_until_at) == ((), 0)
    await origin.back_up()
    history = await history_of(origin)
    assert (len(history.backups), [item.until_at for item in history.earlier_windows or ()]) == (1, [good.until_at])
    assert await restored(origin, good.until_at, 0) == ["1,2", "1,2,3,4,5"]


async def test_damaged_log_is_named(origin: SnapshotServer) -> None:
    await begin(origin)
    await insert(origin, 2)
    await next_second()
    # The hint is the whole second in which the damaged log was opened. Only a new commit makes a shipment open one now.
    await sql(origin.url, "CREATE TABLE intact (n INT)")
    await history_of(origin)
    await sql(origin.url, "CREATE TABLE damaged (n INT); INSERT INTO t VALUES (3)")
    await next_second()
    await history_of(origin)
    (path,) = (path for path in (origin.member.data_dir / "binlog").glob("*.0*") if b"damaged" in path.read_bytes())
    path.write_bytes(path.read_bytes().replace(b"damaged", b"DAMAGED"))
    await insert(origin, 4)
    works_at = await failure(origin, f"binary log {path.name} is damaged")
    assert await restored(origin, works_at) == ["1,2"]


async def test_failing_destination_limits_the_logs_and_fails_a_restore_of_newer_commits(
    server: RunningBackupStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mariadb_replay, "SHIPMENT_TIMEOUT_S", 1.0)
    async with serving(MariadbProvider(), server, volume_bytes=16 * MIB) as origin:
        await begin(origin)
        config = origin.member.config
        assert config.repository
        await origin.configure(repository=replace(config.repository, passphrase="wrong"))
        await sql(origin.url, "CREATE TABLE big (x LONGTEXT);" + "INSERT INTO big VALUES (REPEAT('x', 200000));" * 100)
        with pytest.raises(EngineFailed, match="has not shipped binary log"):
            await PROVIDER.restore(config, origin.database.name, 0, "mysql://unused/unused")
        assert sum(path.stat().st_size for path in (origin.member.data_dir / "binlog").glob("*.0*")) < 6 * MIB
        await origin.configure(repository=config.repository)
        assert not (await history_of(origin)).backups
        await failure(origin, "gap")


async def test_replaced_batches_are_deleted(origin: SnapshotServer, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (mariadb, mariadb_shipper):
        monkeypatch.setattr(module, "BATCH_LOGS_MAX", 4)
    await begin(origin)
    for number in range(2, 12):
        await insert(origin, number)
        await history_of(origin)
    assert len(await restic_of(origin).snapshots()) < 9
    assert len(logs_in(origin.member.data_dir / "binlog")) < 7
    assert await restored(origin, 0, query="SELECT COUNT(*) FROM t") == ["11"]


@pytest.mark.parametrize("column_type", ["INT", "FLOAT"])
async def test_changes_during_a_dump_are_restored_once(origin: SnapshotServer, column_type: str) -> None:
    engines = ("InnoDB", "MyISAM", "Aria")
    await sql(origin.url, "".join(f"CREATE TABLE {name} (n {column_type}) ENGINE = {name};" for name in engines))
    await sql(origin.url, "CREATE TABLE A AS SELECT seq FROM seq_1_to_300000")  # It is dumped first.
    backup, count = asyncio.ensure_future(origin.back_up()), 0

    async def repeat(statement: str) -> None:
        nonlocal count
        while not backup.done():
            count += 1
            await sql(origin.url, statement.format(count))

    async def probe() -> None:
        while not backup.done():
            assert not await origin.provider.probe_write(origin.member)
            await asyncio.sleep(0.2)

    writes = (repeat(f"INSERT INTO {name} VALUES ({{}}); DO SLEEP(0.05)") for name in engines)
    await asyncio.gather(backup, probe(), repeat("CREATE VIEW v{} AS SELECT 1; DO SLEEP(0.05)"), *writes)
    query = "SHOW TABLES;" + "".join(f"SELECT COUNT(*) FROM {name};" for name in engines)
    assert await restored(origin, 0, query=query) == [await sql(origin.url, query)]


async def test_probe_and_logins_do_not_wait_for_a_dump(origin: SnapshotServer) -> None:
    assert not await origin.provider.probe_write(origin.member)
    await sql(origin.url, "CREATE SEQUENCE s NOCACHE; CREATE TABLE t (n INT)")
    async with origin.provider.dumping(origin.member), asyncio.timeout(20):
        assert not await origin.provider.probe_write(origin.member)
        await sql(origin.url, "INSERT INTO t VALUES (NEXTVAL(s)); CREATE TEMPORARY TABLE u (n INT)")
        await mariadb._configure_status_login(origin.member)
        assert not (await history_of(origin)).error


async def test_period_under_release_1_0_0_restores_its_dump_and_breaks_the_chain(origin: SnapshotServer) -> None:
    await begin(origin)
    admin = MariadbCli.for_socket(origin.member.run_dir, origin.database.name)
    await admin.query("SET sql_log_bin = 0; INSERT INTO t VALUES (2); INSERT INTO flynn_probe.probe VALUES (1, 0)")
    await origin.stop()
    await origin.start()
    assert not (await history_of(origin)).backups
    await failure(origin, "gap")
    command = admin.command("mariadb-dump", "--databases")
    await restic_of(origin).back_up_output(command, "dump", env={}, tags={})
    await insert(origin, 3)
    old_at = await next_second()
    await origin.back_up()
    _, window = (await history_of(origin)).earlier_windows or ()
    assert window.until_at == 0
    assert await restored(origin, old_at, 0) == ["1,2", "1,2,3"]


async def test_server_of_a_fork_has_no_log(server: RunningBackupStore) -> None:
    async with serving(MariadbProvider(), server, repository=None, is_disposable=True) as fork:
        assert await sql(fork.url, "SELECT @@log_bin") == "0"
        idle = fork.provider.idle_server(fork.member)
        assert idle
        assert not await run_program(idle.probe_args)
