"""The Valkey and MariaDB providers. Their programs are stand-ins."""

from __future__ import annotations

import hashlib
import os
import signal
import traceback
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from controller.appliances import task
from controller.appliances.providers.base import COPY_STARTED, Provider
from controller.appliances.providers.mariadb import MariadbCli, MariadbProvider
from controller.appliances.providers.snapshots import ensure_initialized
from controller.appliances.providers.valkey import ValkeyProvider
from controller.appliances.providers.valkey_cli import AdminSession, ValkeyCli
from controller.model.errors import EngineFailed
from controller.model.resources import Database, Login, TaskRequest
from discovery.client import Store
from discovery.wire.errors import Conflict, Invalid, NotFound
from hostd.types.limits import MIB
from hostd.types.network import INTERNAL_ROUTER_HOST
from tests.controller.appliances.programs import ProgramExit, ScriptedPrograms
from tests.controller.appliances.programs import programs as programs
from tests.controller.appliances.providers.support import LIST, WRITES, snapshot_listing
from tests.controller.appliances.support import in_background
from tests.controller.state.resources.inventories import local_member

OLD, NEW = Login("db_1_old", "old"), Login("db_1_new", "new")
DATABASE = Database(name="db_1", logins=(OLD,))
MYSQL_URL, REDIS_URL = "mysql://app:p%40ss@target:1/db_2", "redis://:p%40ss@target:1"
SQL_DUMP = "USE db_1;\nDELIMITER ;;\nCREATE DEFINER=`a`@`b` FUNCTION f;;\n-- Dump completed\n"


async def load(provider: Provider, url: str, path: Path, dump: str, *, replaces_data: bool) -> None:
    (path / "input").write_text(dump)
    with (path / "input").open("rb") as file:
        await provider.load(url, file.fileno(), replaces_data=replaces_data)


@pytest.mark.parametrize(("client", "scheme"), [(ValkeyCli, "redis"), (MariadbCli, "mysql")])
@pytest.mark.parametrize(
    "rest",
    ["u:hunter2/x@host/db", "u:hunter2@/db", "u:hunter2@host:99999/db", "u:hunter2%00@host/db", "u:[hunter2@h/db"],
)
def test_malformed_url_is_refused_without_quoting_the_password(
    client: type[ValkeyCli | MariadbCli], scheme: str, rest: str
) -> None:
    with pytest.raises(Invalid) as caught:
        client.for_url(f"{scheme}://{rest}")
    assert "hunter2" not in "".join(traceback.format_exception(caught.value)) + caught.value.hint


@pytest.mark.parametrize(
    ("query", "options"),
    [
        ("", ["--skip-ssl-verify-server-cert"]),
        ("?ssl-mode=disabled", ["--skip-ssl"]),
        ("?ssl-mode=VERIFY_IDENTITY", ["--ssl-verify-server-cert", "--ssl-ca=/etc/ssl/certs/ca-certificates.crt"]),
    ],
)
def test_mariadb_url_selects_the_tls_options(query: str, options: list[str]) -> None:
    command = MariadbCli.for_url(f"mysql://u:p@host/db{query}").command("mariadb-dump")
    assert [arg for arg in command if "ssl" in arg] == options


@pytest.mark.parametrize("query", ["ssl-mode=REQUIRED", "sslmode=verify-full", "ssl-mode=PREFERRED&ssl-ca=ca.pem"])
def test_mariadb_url_parameter_that_cannot_be_honoured_is_refused(query: str) -> None:
    with pytest.raises(Invalid, match="unsupported parameter"):
        MariadbCli.for_url(f"mysql://u:p@host/db?{query}")


@pytest.mark.parametrize("needs_full_backup", [False, True])
async def test_backup_is_tagged_with_the_marker_that_was_written_before_it(
    programs: ScriptedPrograms, tmp_path: Path, needs_full_backup: bool
) -> None:
    member = local_member(tmp_path, needs_full_backup=needs_full_backup)
    programs.reply(LIST, snapshot_listing(1, 20, 21, 22))
    programs.reply(" (forget|repair) ", ProgramExit())
    assert member.config.repository
    await ValkeyProvider().back_up(member, member.config.repository, is_full=False)
    write, backup = programs.find(" EVAL | backup ")
    assert f"--tag=marker={write.args[-1]}" in backup.args
    repair = ["unlock", "repair index"] * needs_full_backup
    assert programs.take(WRITES) == [*repair, "unlock", "backup", "--tag=sequence=5", "forget --prune 00000001full"]


async def test_mariadb_backup_omits_deleted_databases_and_invalid_views(
    programs: ScriptedPrograms, tmp_path: Path
) -> None:
    member = local_member(tmp_path, databases=(replace(DATABASE, name="db_gone", state="deleted"), DATABASE))
    programs.reply("information_schema.views", f"{b'good'.hex()}\n{b'bad'.hex()}")
    programs.reply(b"`bad`".hex(), ProgramExit("ERROR 1356 (HY000)"))
    command, _ = await MariadbProvider().backup_command(member)
    assert "--single-transaction" in command
    assert " ".join(command).endswith("=1G --ignore-table=db_1.bad --master-data=2 --databases db_1 flynn_backup")


@pytest.mark.parametrize("provider", [ValkeyProvider(), MariadbProvider()], ids=["valkey", "mariadb"])
async def test_verification_requires_the_marker_of_the_newest_backup(
    programs: ScriptedPrograms, tmp_path: Path, provider: Provider
) -> None:
    config = local_member(tmp_path, databases=(DATABASE,)).config
    programs.reply(LIST, "[]", snapshot_listing(1), snapshot_listing(1, 2, marker="abc"))
    markers = ("", "older", "abc")
    programs.reply("'GET'", *markers)
    programs.reply("^restic.* dump ", *(f"\nINSERT INTO `marker` VALUES (1,'{text}');\n{SQL_DUMP}" for text in markers))
    programs.reply("INFO memory", "used_memory:1\nmaxmemory:0\nmaxmemory_policy:noeviction")
    with pytest.raises(NotFound, match="no backups yet"):
        await provider.verify(config)
    for backup_id in ("00000001", "00000002"):
        with pytest.raises(EngineFailed, match=f"backup {backup_id} lacks the marker"):
            await provider.verify(config)
    await provider.verify(config)
    assert {server.returncode for server in programs.find("^(mariadbd|valkey-server) ")} == {-signal.SIGKILL}


async def test_restore_loads_the_newest_backup_up_to_the_time_without_privileges(
    programs: ScriptedPrograms, tmp_path: Path
) -> None:
    config = local_member(tmp_path).config
    programs.reply(LIST, snapshot_listing(1, 2, 3))
    programs.reply("^restic.* dump ", SQL_DUMP)
    with pytest.raises(Invalid, match="no backup that old"):
        await MariadbProvider().restore(config, "db_1", 86399, MYSQL_URL)
    await MariadbProvider().restore(config, "db_1", 2 * 86400, MYSQL_URL)
    assert programs.take(r"\d+full|--user=\w+(?= --binary-mode --sandbox)|CREATE .*FUNCTION|DROP DATABASE `\w+`") == [
        "00000002full", "DROP DATABASE `db_2`", "--user=app", "CREATE  FUNCTION",
    ]  # fmt: skip


async def test_mariadb_is_initialized_once_and_is_the_primary_only_once_it_responds(
    programs: ScriptedPrograms, tmp_path: Path
) -> None:
    member = local_member(tmp_path, is_disposable=True, repository=None)
    programs.reply("^mariadb-install-db", ProgramExit("interrupted"), "")
    programs.reply("^mariadbd", ProgramExit(), "")
    programs.reply("^mariadb-tzinfo", ProgramExit("disk full"))
    programs.reply("SELECT 1", ProgramExit(), ProgramExit(), "1")
    for message in ("interrupted", "failed to load its data"):
        with pytest.raises(EngineFailed, match=message):
            await MariadbProvider().serve(member)
    async with in_background(MariadbProvider().serve(member)):
        assert member.role == "primary"
    server = programs.find("^mariadbd")[-1]
    options = {f"--datadir={tmp_path}/mariadb", "--port=5000", "--innodb-flush-log-at-trx-commit=1"}
    assert options | {"--innodb-buffer-pool-size=416M", "--max-connections=208"} <= set(server.args)
    assert server.returncode == -signal.SIGTERM
    assert programs.take("install-db|SELECT 1") == ["install-db"] * 2 + ["SELECT 1"] * 3


@pytest.mark.parametrize(
    ("state", "statements"),
    [
        ("active", [r"GRANT ALL ON `db\_1`.* TO 'db_1_new'", "'db_1_new'@'%' ACCOUNT UNLOCK", "KILL USER 'db_1_old'"]),
        ("disabled", ["KILL USER 'db_1_new'", "KILL USER 'db_1_old'"]),
        ("deleted", ["KILL USER 'db_1_new'", "KILL USER 'db_1_old'", "DROP DATABASE IF EXISTS `db_1`"]),
    ],
)
async def test_mariadb_locks_other_logins_and_drops_only_a_deleted_database(
    programs: ScriptedPrograms, tmp_path: Path, state: str, statements: list[str]
) -> None:
    programs.reply("FROM mysql.global_priv", "db_1_old\ndb_1_new\n")
    await MariadbProvider().ensure_database(local_member(tmp_path), replace(DATABASE, state=state, logins=(NEW,)))
    pattern = r"GRANT.*? TO '\w+'|\S+ ACCOUNT UNLOCK|(?<=ACCOUNT LOCK; )KILL USER \S+|DROP .*"
    assert sorted(programs.take(pattern)) == sorted(statements)


async def test_mariadb_replaces_data_only_with_a_dump_that_passed_a_test_load(
    programs: ScriptedPrograms, tmp_path: Path
) -> None:
    programs.reply("SHOW TABLES", "users", "", "written_meanwhile")
    programs.reply("SELECT schema_comment", COPY_STARTED)
    programs.reply("--user=dry_run", "", ProgramExit("syntax error"), "")
    for dump, replaces_data, error in (
        (SQL_DUMP, False, Conflict),
        (SQL_DUMP, False, Conflict),
        (SQL_DUMP[:-12], True, Invalid),
        (SQL_DUMP, True, Invalid),
    ):
        with pytest.raises(error):
            await load(MariadbProvider(), MYSQL_URL, tmp_path, dump, replaces_data=replaces_data)
    assert programs.take("DROP|--user=dry_run") == ["--user=dry_run"] * 2
    await load(MariadbProvider(), MYSQL_URL, tmp_path, SQL_DUMP, replaces_data=True)
    drop, restore = programs.processes[-2:]
    assert drop.text.endswith(f"DROP DATABASE `db_2`; CREATE DATABASE `db_2` COMMENT '{COPY_STARTED}'")
    assert {"--host=target", "--port=1", "--user=app", "--local-infile=0", "db_2"} <= set(restore.args)
    assert (restore.env["MYSQL_PWD"], "CREATE  FUNCTION f" in restore.text) == ("p@ss", True)
    assert not await MariadbProvider().is_empty(MYSQL_URL)


async def test_valkey_recovers_its_log_and_closes_sessions_only_when_a_password_is_revoked(
    programs: ScriptedPrograms, tmp_path: Path, raw_store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(AdminSession, "call", admin_call := AsyncMock())  # The scripted server has no socket.
    member, provider = local_member(tmp_path, raw_store, databases=(DATABASE,)), ValkeyProvider()
    (directory := tmp_path / "valkey/appendonlydir").mkdir(parents=True)
    with pytest.raises(EngineFailed, match="manifest is missing"):
        await provider.serve(member)
    (directory / "appendonly.aof.manifest").touch()
    (directory / "1.incr.aof").write_bytes(b"a\0b\r\n" + bytes(MIB + 1))
    async with in_background(provider.serve(member)):
        assert await member.notifier.wait_until(lambda: member.role == "primary", 10)
    admin_call.assert_any_await("CONFIG", "SET", "port", "5000")
    assert (directory / "1.incr.aof").read_bytes() == b"a\0b\r\n"
    settings = programs.take(r"--(port|append\w+|maxmemory\S*) \w+")
    assert " ".join(settings) == (
        f"--port 0 --appendonly yes --appendfsync always --maxmemory {416 * MIB} --maxmemory-policy noeviction"
    )
    for state, logins, accepted, commands in (
        ("active", (NEW,), [NEW], ["ACL LOAD", "CLIENT KILL USER default"]),
        ("active", (OLD, NEW), [OLD, NEW], ["ACL LOAD"]),
        ("disabled", (OLD, NEW), [], ["ACL LOAD", "CLIENT KILL USER default"]),
        ("deleted", (NEW,), [], ["ACL LOAD", "FLUSHALL"]),
    ):
        await provider.ensure_database(member, replace(DATABASE, state=state, logins=logins))
        rules = (member.run_dir / "users.acl").read_text().partition("user default on")[2]
        assert [item for item in (OLD, NEW) if hashlib.sha256(item.password.encode()).hexdigest() in rules] == accepted
        assert ("-@admin -migrate" in rules, programs.take("(?<= -e ).*")) == (True, commands)


async def test_valkey_replaces_data_only_with_a_readable_dump_that_fits(
    programs: ScriptedPrograms, tmp_path: Path
) -> None:
    programs.reply("EVAL_RO", "1", "0", "1")
    programs.reply("GET flynn:copy-marker", COPY_STARTED)
    programs.reply("socket -e INFO", "used_memory:95", "used_memory:96", "used_memory:95")
    programs.reply("-h target -p 1 -e INFO", "maxmemory:100\nmaxmemory_policy:noeviction")
    for replaces_data, error in ((False, Conflict), (False, Conflict), (True, Invalid)):
        with pytest.raises(error):
            await load(ValkeyProvider(), REDIS_URL, tmp_path, "REDIS", replaces_data=replaces_data)
    assert programs.take("FLUSHALL|^valkey-server") == ["valkey-server"] * 2
    await load(ValkeyProvider(), REDIS_URL, tmp_path, "REDIS", replaces_data=True)
    assert programs.processes[-1].text.endswith(" 0 target 1\np@ss")
    assert {process.env["REDISCLI_AUTH"] for process in programs.find("-h target")} == {"p@ss"}
    steps = ["FLUSHALL", f"SET flynn:copy-marker {COPY_STARTED}", "FUNCTION RESTORE", "MIGRATE"]
    assert programs.take("FLUSHALL|SET flynn.*|FUNCTION RESTORE|MIGRATE") == steps
    assert not await ValkeyProvider().is_empty(REDIS_URL)


def test_urls_select_the_user_tls_and_default_port() -> None:
    assert (
        " ".join(ValkeyCli.for_url("rediss://a%40b@host").args)
        == "valkey-cli -h host -p 6379 --user a@b --tls --sni host"
    )
    assert "--port=3306" in MariadbCli.for_url("mysql://host/db").options
    assert ValkeyProvider().url(replace(DATABASE, logins=(NEW, OLD)), 7) == f"redis://:new@{INTERNAL_ROUTER_HOST}:7"
    for url in (
        "redis://host/db",
        "mysql://host:0/db",
        "mysql://host/",
        "mysql://host/a`b",
        "mysql://host/db?tls=DISABLED",
    ):
        with pytest.raises(Invalid):
            MariadbCli.for_url(url)


async def test_valkey_backs_up_as_the_administrator_and_dumps_as_the_app(
    programs: ScriptedPrograms, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    member = local_member(tmp_path)
    programs.reply(LIST, snapshot_listing(1))
    assert member.config.repository
    await ValkeyProvider().back_up(member, member.config.repository, is_full=False)
    write, backup = programs.find(" EVAL | backup ")
    assert f"--tag=marker={write.args[-1]}" in backup.args
    assert backup.text.endswith("--user admin --rdb -\n")
    await ValkeyProvider().ensure_database(member, DATABASE)
    digest = hashlib.sha256(backup.env["REDISCLI_AUTH"].encode()).hexdigest()
    assert f"user admin on #{digest} " in (member.run_dir / "users.acl").read_text()
    assert len((await ValkeyProvider().backup_history(member, member.config.repository)).backups) == 1
    programs.reply("-h target -p 1 --rdb -", lambda process: f"dump for {process.env['REDISCLI_AUTH']}")
    await task.execute(ValkeyProvider(), TaskRequest(provider="redis", operation="dump", url=REDIS_URL))
    assert capfd.readouterr().out == "dump for p@ss"


async def test_mariadb_trusts_only_known_markers_names_and_view_errors(
    programs: ScriptedPrograms, tmp_path: Path
) -> None:
    provider, member = MariadbProvider(), local_member(tmp_path)
    programs.reply("SELECT schema_comment", "'; DROP", COPY_STARTED)
    assert [await provider.copy_marker(MYSQL_URL) for _ in range(2)] == ["", COPY_STARTED]
    await provider.set_copy_marker(MYSQL_URL, COPY_STARTED)
    assert programs.find(f"ALTER DATABASE `db_2` COMMENT '{COPY_STARTED}'")
    await provider.ensure_database(member, replace(DATABASE, logins=(Login("app", "mypass"),)))
    assert programs.find(r"'\*6C8989366EAF75BB670AD8EA7A7FC1176A95CEF4'")  # from "Password Hashing" in MySQL's manual
    with pytest.raises(EngineFailed, match="not a valid"):
        await provider.ensure_database(member, replace(DATABASE, name="a`b"))
    programs.reply("information_schema.views", b"view".hex())
    programs.reply("PREPARE", ProgramExit("connection lost"))
    with pytest.raises(EngineFailed, match="connection lost"):
        await provider.dump(MYSQL_URL, 1)


async def test_new_data_directory_is_synced_before_and_after_its_rename(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def initialize(directory: Path) -> None:
        (directory / "file").touch()

    synced: list[str] = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(Path(f"/proc/self/fd/{fd}").readlink().name))
    await ensure_initialized(tmp_path / "data", initialize)
    assert synced == ["file", "data.new", tmp_path.name]
