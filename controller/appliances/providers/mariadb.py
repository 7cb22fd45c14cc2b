"""MariaDB: one server that syncs InnoDB's log at every commit. Dumps are the SQL of `mariadb-dump`.

Backups are nightly dumps and the binary log. A restore loads a dump into a scratch server, under the original name of
the database, because the log's DDL may contain that. It replays the log there, and copies the result as a dump.

The administrator is the job's own user, identified by the kernel on a private socket. It has no network login.
A revoked login is locked, not dropped, because views, triggers and routines run as the account that defined them.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import math
import os
import pwd
import re
import secrets
import shlex
import shutil
import signal
import subprocess
import tempfile
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import NoReturn
from urllib.parse import parse_qsl, unquote

from msgspec import UNSET

from controller.appliances.providers.base import COPY_FINISHED, COPY_STARTED, IdleServer, LocalMember, wait_for_exit
from controller.appliances.providers.commands import (
    TRANSFER_TIMEOUT_S,
    ResumedProcess,
    engine_env,
    run_program,
    running_process,
    summarize,
)
from controller.appliances.providers.dump_wrappers import unwrap
from controller.appliances.providers.mariadb_chain import dumps_in, spans_in, unneeded_logs
from controller.appliances.providers.mariadb_dump import (
    MARKER_DATABASE,
    adapt_dump,
    backup_marker,
    choose_database,
    without_definer,
)
from controller.appliances.providers.mariadb_replay import LogReplay, wait_for_shipment
from controller.appliances.providers.mariadb_rows import LIST_COLUMNS, hidden_from_client, parse_columns, rows_script
from controller.appliances.providers.mariadb_shipper import (
    BATCH_LOGS_MAX,
    READ_MARKER_SQL,
    LogShipper,
    log_limit_bytes,
    log_options,
)
from controller.appliances.providers.restic import ResticSnapshot
from controller.appliances.providers.snapshots import (
    SnapshotProvider,
    before_any_change,
    ensure_initialized,
    expired_dumps,
    scratch_directory,
    server_memory_bytes,
    split_url,
    spool,
    task_repository,
    unused_port,
    wait_until_ready,
)
from controller.model.errors import EngineFailed
from controller.model.resources import (
    ApplianceConfig,
    BackupHistory,
    Database,
    Login,
    RepositoryAccess,
    SessionUsage,
    WriteFailure,
)
from discovery import clock
from discovery.kit.supervisor import supervise
from discovery.wire.errors import Conflict, Invalid
from hostd.limits import CLEAR_PERCENT
from hostd.types.limits import MIB
from hostd.types.network import INTERNAL_ROUTER_HOST

log = logging.getLogger(__name__)

_UNLOGGED = "SET sql_log_bin = 0;"
"""For the administrator's writes that are not the app's data. They are not replayed, and cause no shipment."""
_PROBE_TABLE_SQL = f"""{_UNLOGGED}
SELECT IF(COUNT(*), 'DO 0', 'CREATE DATABASE IF NOT EXISTS flynn_probe') INTO @s
FROM information_schema.schemata WHERE schema_name = 'flynn_probe';
EXECUTE IMMEDIATE @s;
CREATE TABLE IF NOT EXISTS flynn_probe.probe (id INT PRIMARY KEY, value BIGINT);
"""  # noqa: S608
"""`CREATE DATABASE` would wait for a backup to end, even if the database exists.

Row 1 is the probe of release 1.0.0, row 2 is today's, and row 3 is the marker of the last shipment.
"""
_PROBE_WRITE_SQL = f"""
SET SESSION max_statement_time = 5;
{_PROBE_TABLE_SQL}
INSERT INTO flynn_probe.probe VALUES (2, 0) ON DUPLICATE KEY UPDATE value = value + 1;
SELECT 'read-only' FROM DUAL WHERE @@read_only;
SELECT 'connections' FROM information_schema.global_status
WHERE variable_name = 'THREADS_CONNECTED' AND variable_value > @@max_connections
"""  # noqa: S608
"""The administrator is exempt from `read_only` and has one extra connection, so those two are queried."""
_SESSIONS_SQL = """
SELECT variable_value, @@max_connections FROM information_schema.global_status WHERE variable_name = 'THREADS_CONNECTED'
"""
_IDLE_PROBE_SQL = f"{_PROBE_WRITE_SQL};{_SESSIONS_SQL} AND variable_value * 100 >= @@max_connections * {CLEAR_PERCENT}"
_LIST_ARIA_TABLES = """SELECT HEX(CONCAT(table_schema, '.`', REPLACE(table_name, '`', '``'), '`'))
FROM information_schema.tables WHERE engine = 'Aria' AND table_schema LIKE 'db_%'"""
_STATUS_USER = "flynn_status"
"""A login without privileges, with which a restore asks the server for its last commit."""
_PACKET_OPTION = "--max-allowed-packet=1G"
_DUMP_OPTIONS = ("--single-transaction", "--routines", "--events", "--hex-blob", "--no-tablespaces", _PACKET_OPTION)
_LIST_ROUTINES = "SELECT routine_name FROM information_schema.routines WHERE routine_schema = DATABASE()"
_LIST_CONTENTS = "SHOW TABLES; SHOW EVENTS;" + _LIST_ROUTINES
_LIST_VIEWS = "SELECT HEX(table_name) FROM information_schema.views WHERE table_schema = DATABASE()"
_INVALID_VIEW_ERROR = "ERROR 1356 "  # ER_VIEW_INVALID
_LIST_VIEWS_OF_OTHER_LOGINS = _LIST_VIEWS + " AND definer <> CURRENT_USER()"
_LIST_TRANSACTION_HISTORIES = """SELECT HEX(table_name) FROM information_schema.columns
WHERE table_schema = DATABASE() AND data_type = 'bigint' AND /*M!100300 generation_expression = 'ROW END' OR */ FALSE"""
_LOAD_SETTINGS = "--init-command=SET check_constraint_checks = 0, innodb_strict_mode = 0"
"""An app can turn these checks off too, so its tables and rows need not pass them."""
_TEST_LOAD_HINT = "edit that line of the dump; it must run on MariaDB, with privileges on one database only"
_TLS_OPTIONS = {
    "DISABLED": ("--skip-ssl",),
    "PREFERRED": ("--skip-ssl-verify-server-cert",),
    # Without --ssl-ca, the client sends its login to a server with a self-signed certificate before it rejects it.
    "VERIFY_IDENTITY": ("--ssl-verify-server-cert", "--ssl-ca=/etc/ssl/certs/ca-certificates.crt"),
}
"""The options for each value of MySQL's URL parameter `ssl-mode`. The client has none for REQUIRED and VERIFY_CA."""


@dataclass(frozen=True)
class MariadbCli:
    """The options and environment with which MariaDB's client programs reach one server, and a default database."""

    options: tuple[str, ...]
    database: str = ""
    env: dict[str, str] = field(default_factory=dict, repr=False)

    @classmethod
    def for_url(cls, url: str) -> MariadbCli:
        """Return a client for a URL. Raises `Invalid` unless it is a MySQL URL with a database name."""
        hint = "use mysql://USER:PASSWORD@HOST:PORT/DATABASE"
        parts = split_url(url, ("mysql", "mysql2", "mariadb"), hint)
        if not re.fullmatch(r"\w[\w$-]*", database := unquote(parts.path[1:])):
            raise Invalid("the URL has no valid database name", hint=hint)
        options = (
            f"--host={parts.hostname}",
            f"--port={parts.port or 3306}",
            f"--user={unquote(parts.username or '')}",
        )
        ssl_mode = "PREFERRED"  # Servers have self-signed certificates by default.
        for name, value in parse_qsl(parts.query):
            if name != "ssl-mode" or (ssl_mode := value.upper()) not in _TLS_OPTIONS:
                hint = f"keep only ssl-mode, with one of the values {', '.join(_TLS_OPTIONS)}"
                raise Invalid("the database URL has an unsupported parameter", hint=hint)
        return cls(
            ("--protocol=tcp", *_TLS_OPTIONS[ssl_mode], *options),
            database,
            {"MYSQL_PWD": unquote(parts.password or "")},
        )

    @classmethod
    def for_socket(cls, run_dir: Path, database: str = "", login: Login | None = None) -> MariadbCli:
        """Return a client for a local server, by default the administrator's."""
        options = (
            f"--socket={run_dir}/mariadb.sock",
            "--skip-ssl",
            f"--user={login.username if login else _os_user()}",
        )
        return cls(options, database, {"MYSQL_PWD": login.password} if login else {})

    def command(self, program: str, *args: str) -> list[str]:
        """Return the command line of a client program."""
        options = ("--no-defaults", "--default-character-set=utf8mb4", *self.options, *args)
        return [program, *options, *filter(None, [self.database])]

    async def query(self, sql: str) -> str:
        """Run statements and return their rows as tab-separated lines."""
        args = self.command("mariadb", "--skip-column-names", "--skip-print-query-on-error")
        return (await run_program(args, env=self.env, input_text=sql)).strip()

    @contextlib.asynccontextmanager
    async def holding_lock(self, sql: str) -> AsyncIterator[None]:
        """Run statements that take a lock, and keep their session open."""
        args = self.command("mariadb", "--skip-column-names", "--skip-print-query-on-error", "--unbuffered")
        pipe = asyncio.subprocess.PIPE
        async with running_process(args, env=self.env, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT) as session:
            assert session.stdin
            assert session.stdout
            with contextlib.closing(session.stdin):
                session.stdin.write(f"SET lock_wait_timeout = 60; {sql}; SELECT 'locked';\n".encode())
                if (reply := await session.stdout.readline()) != b"locked\n":
                    raise EngineFailed(f"failed to take a lock for the dump: {summarize(reply)}")
                yield

    async def run_file(self, path: Path) -> None:
        """Run the statements of a dump."""
        with path.open("rb") as file:
            await self.run_stream(file.fileno())

    async def run_stream(self, input_fd: int) -> None:
        """Run statements, which may not run programs or read local files."""
        options = ("--binary-mode", "--sandbox", "--local-infile=0", "--skip-print-query-on-error", _PACKET_OPTION)
        args = self.command("mariadb", *options, "--comments", _LOAD_SETTINGS)
        await run_program(args, env=self.env, stdin=input_fd, timeout_s=TRANSFER_TIMEOUT_S)

    async def invalid_view_options(self) -> list[str]:
        """Log the default database's invalid views, and return the options that omit them from a dump."""
        options = []
        for row in (await self.query(_LIST_VIEWS)).split():
            view = bytes.fromhex(row).decode()
            try:
                await self.query(_sql_for_name("SHOW FIELDS FROM", view))  # mariadb-dump fails on this statement.
            except EngineFailed as error:
                if _INVALID_VIEW_ERROR not in error.message:
                    raise
                log.warning("skipping view %r, which refers to a missing table, column or function", view)
                options.append(f"--ignore-table={self.database}.{view}")
        return options

    async def dump_options(self) -> list[str]:
        """Return the options for a dump of the default database, and log what it will omit."""
        options = [*_DUMP_OPTIONS, *await self.invalid_view_options()]
        if rows := (await self.query(_LIST_TRANSACTION_HISTORIES)).split():  # `--dump-history` fails on these.
            name = bytes.fromhex(rows[0]).decode()
            log.warning("skipping the history of all tables, because %r is versioned by transaction ID", name)
            return options
        return ["--dump-history", *options]

    async def adopt_views(self) -> None:
        """Become the definer of the default database's views, because only the definer may run `ALTER VIEW`."""
        for row in (await self.query(_LIST_VIEWS_OF_OTHER_LOGINS)).split():
            view = bytes.fromhex(row).decode()
            try:
                await self._adopt_view(view)
            except EngineFailed as error:
                log.warning("view %r keeps its definer: %s", view, error.message)

    async def _adopt_view(self, view: str) -> None:
        sql = "SET lock_wait_timeout = 2, character_set_results = binary;" + _sql_for_name("SHOW CREATE VIEW", view)
        with tempfile.TemporaryFile() as file:  # The definition is in the character set of the session that created it.
            args = self.command("mariadb", "--skip-column-names", "--raw")
            await run_program(args, env=self.env, input_text=sql, stdout=file.fileno())
            file.seek(len(view.encode()) + 1)
            definition, character_set, collation = file.read().rstrip().rsplit(b"\t", 2)
        statement = b"CREATE OR REPLACE" + without_definer(definition).removeprefix(b"CREATE")
        await self.query(
            f"SET lock_wait_timeout = 2, character_set_client = '{character_set.decode()}', "
            f"collation_connection = '{collation.decode()}'; EXECUTE IMMEDIATE x'{statement.hex()}'"
        )

    async def dump_command(self, script: Path, *, is_backup: bool = False) -> list[str]:
        """Return the command that dumps the default database. It may need the file `script`, which this writes.

        A backup also has its position in the log. It ends with the marker, so a truncated one cannot contain that.
        """
        options, columns = await self.dump_options(), parse_columns(await self.query(LIST_COLUMNS))
        dump = partial(replace(self, database="").command, "mariadb-dump", *options)
        selection = ("--databases", self.database) if is_backup else (self.database,)
        if all(column.data_type != "float" for column in columns):
            return dump("--master-data=2", *selection, MARKER_DATABASE) if is_backup else dump(*selection)
        sql = rows_script(columns, has_history="--dump-history" in options, has_position=is_backup)
        await asyncio.to_thread(script.write_text, sql)
        client = self.command("mariadb", "--skip-column-names", "--raw", "--quick", _PACKET_OPTION)
        steps = [
            # Only the end of the whole dump may say that it is complete.
            shlex.join(dump("--no-data", "--skip-triggers", *selection)) + " | sed '$d'",
            f"{shlex.join(client)} --skip-print-query-on-error < {shlex.quote(str(script))}",
            shlex.join(dump("--no-data", "--no-create-info", "--skip-routines", "--skip-events", self.database)),
            *([shlex.join(dump("--databases", MARKER_DATABASE))] if is_backup else []),
        ]
        return ["bash", "-o", "pipefail", "-c", " && ".join(steps)]

    async def dump(self, output_fd: int) -> None:
        """Write a dump of the default database, without its invalid views."""
        with scratch_directory() as directory:
            args = await self.dump_command(directory / "rows.sql")
            # New tables inherit the collation. mariadb-dump writes it only together with the database's name.
            collation = await self.query("SELECT @@collation_database")
            os.write(output_fd, f"ALTER DATABASE COLLATE '{collation}';\n".encode())
            await run_program(args, env=self.env, stdout=output_fd, timeout_s=TRANSFER_TIMEOUT_S)


class MariadbProvider(SnapshotProvider):
    name = "mysql"
    image = "mariadb"
    url_scheme = "mysql"
    variable = "DATABASE_URL"
    lock_wait_s = 30  # Shipments and the deletion of old backups exclude each other.
    _shipper: LogShipper
    _has_long_replay = False
    """Whether the logs since the last dump are so large that a restore may lack the space for more."""

    async def serve(self, member: LocalMember) -> None:
        admin = MariadbCli.for_socket(member.run_dir)
        self._shipper = LogShipper(member, admin.query, partial(self.member_repository, member))
        try:
            await super().serve(member)
        except asyncio.CancelledError:
            if member.role == "primary":
                await self._shipper.ship_after_shutdown()
            raise

    @contextlib.asynccontextmanager
    async def running_server(self, member: LocalMember) -> AsyncIterator[asyncio.subprocess.Process]:
        data_dir = member.data_dir / "mariadb"
        await ensure_initialized(data_dir, _initialize)
        args = [
            *_server_args(data_dir, member.run_dir),
            f"--port={member.ports[0]}",
            "--innodb-flush-log-at-trx-commit=1",
            *([] if member.config.is_disposable else log_options(member)),
            # By default, a client on a lost node keeps its locks for over two hours.
            *("--tcp-keepalive-time=30", "--tcp-keepalive-interval=10", "--tcp-keepalive-probes=3"),
            # The other half is for sessions and the server's fixed overhead.
            f"--innodb-buffer-pool-size={max(server_memory_bytes(member.memory_bytes) // 2 // MIB, 16)}M",
            f"--max-connections={max(server_memory_bytes(member.memory_bytes) // (4 * MIB), 25)}",
        ]
        async with running_process(args, stop_signal=signal.SIGTERM) as server:
            await wait_until_ready(server, lambda: MariadbCli.for_socket(member.run_dir).query("SELECT 1"))
            with contextlib.suppress(EngineFailed):  # a server with a full volume must still start
                await _load_time_zones(member.run_dir)
            if not member.config.is_disposable:
                await self._break_chain_after_downgrade(MariadbCli.for_socket(member.run_dir))
            yield server

    async def _break_chain_after_downgrade(self, admin: MariadbCli) -> None:
        """Skip a log's number if release 1.0.0 has run the server, because it logged no commit."""
        try:
            is_broken = await admin.query(f"{_PROBE_TABLE_SQL} SELECT 1 FROM flynn_probe.probe WHERE id = 1")  # noqa: S608
        except EngineFailed:  # The volume is full, and never had the table.
            return
        if is_broken:
            open_log, _ = await self._shipper.status()
            await admin.query(
                f"{_UNLOGGED} RESET MASTER TO {open_log.next.number}; DELETE FROM flynn_probe.probe WHERE id = 1"  # noqa: S608
            )

    async def watch_server(self, member: LocalMember, server: asyncio.subprocess.Process | ResumedProcess) -> None:
        member.set_role("primary")
        async with supervise(member.health) as supervisor:
            member.loop(supervisor, "event scheduler", lambda: _configure_events(member))
            if not member.config.is_disposable:
                member.loop(supervisor, "status login", lambda: _configure_status_login(member))
                supervisor.loop("binary log", self._shipper.reconcile)
            await wait_for_exit(server, "mariadbd")

    def idle_server(self, member: LocalMember) -> IdleServer | None:
        commit_sql = "DO 0" if member.config.is_disposable else self._shipper.idle_probe_sql()
        if commit_sql is None:
            return None
        sql = f"{_IDLE_PROBE_SQL};{commit_sql}"
        probe_args = MariadbCli.for_socket(member.run_dir).command("mariadb", f"--execute={sql}")
        return IdleServer(pid=self.server_pid, probe_args=tuple(probe_args), probe_env=engine_env())

    async def ensure_database(self, member: LocalMember, database: Database) -> None:
        admin = MariadbCli.for_socket(member.run_dir)
        logins = database.logins if database.state == "active" else ()
        readers = [database.reader] if logins and database.reader else []
        if logins:
            await admin.query(_grant_sql(database.name, logins, readers))
        accounts = set((await admin.query("SELECT user FROM mysql.global_priv WHERE host = '%'")).split())
        accounts -= {_STATUS_USER, *(reader.username for reader in readers)}
        for username in accounts - {login.username for login in logins}:
            account = f"'{_checked_identifier(username)}'@'%'"
            await admin.query(f"{_UNLOGGED} ALTER USER {account} ACCOUNT LOCK; KILL USER '{username}'")
        if len(logins) == 1 and len(accounts) > 1:
            try:
                await MariadbCli.for_socket(member.run_dir, database.name, logins[0]).adopt_views()
            except EngineFailed as error:  # The app may have used up its connections.
                log.warning("the views keep their definers: %s", error.message)
        if database.state == "deleted":
            await admin.query(f"DROP DATABASE IF EXISTS `{_checked_identifier(database.name)}`")

    async def probe_write(self, member: LocalMember) -> list[WriteFailure]:
        causes = await MariadbCli.for_socket(member.run_dir).query(_PROBE_WRITE_SQL)
        return [WriteFailure(cause) for cause in causes.split()]

    async def session_usage(self, member: LocalMember) -> list[SessionUsage]:
        used, maximum = (await MariadbCli.for_socket(member.run_dir).query(_SESSIONS_SQL)).split()
        return [SessionUsage(int(used), int(maximum))]

    async def write_marker(self, member: LocalMember, marker: str) -> None:
        await MariadbCli.for_socket(member.run_dir).query(
            f"{_UNLOGGED} CREATE DATABASE IF NOT EXISTS {MARKER_DATABASE}; USE {MARKER_DATABASE};"  # noqa: S608
            "CREATE TABLE IF NOT EXISTS marker (id INT PRIMARY KEY, value TEXT);"
            f"REPLACE INTO marker VALUES (1, '{_checked_identifier(marker)}')"
        )

    @contextlib.asynccontextmanager
    async def dumping(self, member: LocalMember) -> AsyncIterator[dict[str, str]]:
        """Block DDL and writes to MyISAM and Aria tables. No snapshot hides them, so the replay would repeat them."""
        admin = MariadbCli.for_socket(member.run_dir)
        async with admin.holding_lock("BACKUP STAGE START; BACKUP STAGE BLOCK_DDL"):
            tables = [bytes.fromhex(row).decode() for row in (await admin.query(_LIST_ARIA_TABLES)).split()]
            statement = f"FLUSH TABLES {','.join(tables)} WITH READ LOCK" if tables else "DO 0"
            async with admin.holding_lock(hidden_from_client(statement)):  # The backup stage does not cover Aria.
                open_log, _ = await self._shipper.status()
                yield {"log": str(open_log)}

    async def backup_command(self, member: LocalMember) -> tuple[Sequence[str], dict[str, str]]:
        names = [database.name for database in member.config.databases if database.state != "deleted"]
        if not names:
            raise EngineFailed("the server has no database")
        admin = MariadbCli.for_socket(member.run_dir, _checked_identifier(names[0]))
        return await admin.dump_command(member.run_dir / "rows.sql", is_backup=True), {}

    async def store_dump(self, member: LocalMember, repository: RepositoryAccess, **tags: str) -> None:
        await self._shipper.initialize(repository)
        await super().store_dump(member, repository, **tags)
        await self._shipper.ship(repository, is_forced=True)  # The test restore then has a log to replay.

    def expired(self, snapshots: Sequence[ResticSnapshot]) -> list[ResticSnapshot]:
        dumps = expired_dumps(dumps_in(snapshots))
        return dumps + unneeded_logs([snapshot for snapshot in snapshots if snapshot not in dumps])

    def needs_hourly_dumps(self, repository: RepositoryAccess) -> bool:
        return self._has_long_replay

    async def backup_history(self, member: LocalMember, repository: RepositoryAccess) -> BackupHistory:
        restic, shipper = self.member_repository(member, repository), self._shipper
        until_at, error = clock.now_s(), ""
        try:
            await shipper.ship(repository)
        except EngineFailed as failure:  # A new dump may still succeed, and repair the repository.
            error = f"failed to ship the binary log: {failure.message}"
        shipment, oldest_log = shipper.shipment, shipper.oldest_log  # A shipment may follow during the listing.
        snapshots = await restic.snapshots()
        if len(unneeded_logs(snapshots)) >= BATCH_LOGS_MAX:
            try:
                await restic.prepare()
                await restic.expire(unneeded_logs)
            except EngineFailed as failure:
                log.warning("failed to delete replaced logs: %s", failure)
        spans, backups = spans_in(snapshots), []
        if spans and spans[-1].end.chain == oldest_log.chain and spans[-1].end >= oldest_log:
            current = spans.pop()
            backups = [dump.backup for dump in current.dumps]
            if error or (shipment and current.end < shipment.next_log):  # The repository may have lost a batch.
                until_at, shipper.shipment = current.until_at, None
            self._has_long_replay = current.replay_bytes > log_limit_bytes(member) // 2
        return BackupHistory(
            backups=tuple(backups),
            restorable_until_at=until_at if backups else 0,
            earlier_windows=tuple(span.window(repository.name) for span in spans) or UNSET,
            error=error,
        )

    async def fetch(self, config: ApplianceConfig, target_at: float, dump: Path, *, is_test: bool) -> ResticSnapshot:
        restic = task_repository(config, dump.parent)
        options = ("--protocol=tcp", f"--port={config.port}", f"--user={_STATUS_USER}", "--skip-ssl")
        env = {"MYSQL_HOST": INTERNAL_ROUTER_HOST, "MYSQL_PWD": config.secrets.admin_password}
        source = MariadbCli((*options, "--connect-timeout=10"), env=env)
        span = await wait_for_shipment(config, restic, source.query, target_at)
        snapshot, batches = span.plan(target_at or math.inf)
        await self.download(restic, snapshot, dump, is_test=is_test)
        if batches:
            replay = LogReplay(span, snapshot, batches, dump.parent / "logs", target_at or math.inf)
            await replay.download(restic)
            await _apply_logs(replay, dump)
        return snapshot

    async def read_marker(self, dump: Path) -> str:
        return await asyncio.to_thread(backup_marker, dump)

    async def load_backup(self, dump: Path, database: str, url: str) -> None:
        target = MariadbCli.for_url(url)
        source = await asyncio.to_thread(adapt_dump, dump, target.database)
        if database not in (source, ""):
            raise EngineFailed(f"the backup does not contain the database {database}", hint="choose another time")
        await _replace_data(target, dump)

    @contextlib.asynccontextmanager
    async def scratch_database(self, memory_bytes: int) -> AsyncIterator[str]:
        async with _scratch_server(f"db_{secrets.token_hex(8)}") as (url, _):
            yield url

    def console(self, url: str, args: Sequence[str]) -> NoReturn:
        client = MariadbCli.for_url(url)
        os.execvpe("mariadb", client.command("mariadb", *args), engine_env(client.env))  # noqa: S606

    async def dump(self, url: str, output_fd: int) -> None:
        await MariadbCli.for_url(url).dump(output_fd)

    async def load(self, url: str, input_fd: int, *, replaces_data: bool) -> None:
        await self.load_database(url, input_fd, "", replaces_data=replaces_data)

    async def load_database(self, url: str, input_fd: int, database: str, *, replaces_data: bool) -> None:
        target = MariadbCli.for_url(url)
        with scratch_directory() as directory:
            with before_any_change():
                # An app can drop its own database. Its privileges remain.
                await replace(target, database="").query(f"CREATE DATABASE IF NOT EXISTS `{target.database}`")
                if not replaces_data:
                    await _require_empty(target)
                dump = await spool(input_fd, directory / "dump.sql")
                await asyncio.to_thread(unwrap, dump)
                source = await asyncio.to_thread(choose_database, dump, database)
                await asyncio.to_thread(adapt_dump, dump, target.database, source)
            # DDL is not transactional, so the dump is first test-loaded with the same name and privileges.
            with before_any_change(_TEST_LOAD_HINT):
                async with _scratch_server(target.database) as (scratch_url, _):
                    await MariadbCli.for_url(scratch_url).run_file(dump)
            if not replaces_data:  # The app may have written during the upload and the test load.
                await _require_empty(target)
            await _replace_data(target, dump)

    async def is_empty(self, url: str) -> bool:
        return not await MariadbCli.for_url(url).query(_LIST_CONTENTS)

    async def copy_marker(self, url: str) -> str:
        return await _copy_marker(MariadbCli.for_url(url))

    async def set_copy_marker(self, url: str, marker: str) -> None:
        target = MariadbCli.for_url(url)
        await target.query(f"ALTER DATABASE `{target.database}` COMMENT '{marker}'")


def _os_user() -> str:
    return pwd.getpwuid(os.getuid()).pw_name


def _checked_identifier(name: str) -> str:
    """Return a generated name, after checking that it needs no escaping in SQL."""
    if not re.fullmatch(r"[a-z0-9_]+", name):
        raise EngineFailed(f"{name!r} is not a valid database or user name")
    return name


def _sql_for_name(command: str, name: str) -> str:
    """Return SQL that runs a command on an object whose name the app chose."""
    return hidden_from_client(f"{command} `{name.replace('`', '``')}`")


async def _configure_events(member: LocalMember) -> None:
    """Every server starts with its event scheduler off. Only one that an app relies on turns it on."""
    is_in_use = member.config.is_spare is False
    state = "ON" if is_in_use and not member.config.is_drill else "OFF"
    await MariadbCli.for_socket(member.run_dir).query(f"SET GLOBAL event_scheduler = {state}")


async def _configure_status_login(member: LocalMember) -> None:
    login = Login(_STATUS_USER, member.config.secrets.admin_password)
    await MariadbCli.for_socket(member.run_dir).query(_login_sql(login, "USAGE ON *.*"))


def _grant_sql(database: str, logins: Sequence[Login], readers: Sequence[Login] = ()) -> str:
    """Return the statements that create a database, and logins with privileges on nothing else."""
    pattern = _checked_identifier(database).replace("_", r"\_")  # GRANT treats an underscore as a wildcard
    grants = [_login_sql(login, f"ALL ON `{pattern}`.*") for login in logins]
    # A reader lacks EXECUTE, because a routine can write with the privileges of its definer.
    grants += [_login_sql(reader, f"SELECT, SHOW VIEW ON `{pattern}`.*") for reader in readers]
    return ";".join([f"CREATE DATABASE IF NOT EXISTS `{database}`", *grants])


def _login_sql(login: Login, privileges: str) -> str:
    # This is the hash of mysql_native_password, which all drivers support. It keeps the password out of errors.
    digest = hashlib.sha1(hashlib.sha1(login.password.encode()).digest()).hexdigest().upper()  # noqa: S324
    account = f"'{_checked_identifier(login.username)}'@'%'"
    grant = f"GRANT {privileges} TO {account} IDENTIFIED BY PASSWORD '*{digest}'"
    return f"{_UNLOGGED} {grant}; ALTER USER {account} ACCOUNT UNLOCK"


async def _apply_logs(replay: LogReplay, dump: Path) -> None:
    """Replace a backup with a dump of its state after a replay.

    Only an administrator can replay a log, and an app may be able to smuggle statements into one. So nothing that has
    the repository's keys runs from here on, and the result is read and loaded without privileges.
    """
    await asyncio.to_thread(replay.find_start, dump)
    database = await asyncio.to_thread(adapt_dump, dump, "")
    async with _scratch_server(database) as (url, admin):
        await MariadbCli.for_url(url).run_file(dump)
        dump.unlink()
        logins = [Login(name, secrets.token_hex(16)) for name in await asyncio.to_thread(replay.logins)]
        await admin.query(_PROBE_TABLE_SQL + _grant_sql(database, logins))
        await replay.run(admin.run_stream, replace(admin, database=database).run_stream)
        replay.check_marker(await admin.query(READ_MARKER_SQL))
        shutil.rmtree(replay.directory)
        with dump.open("wb") as file:
            await MariadbCli.for_url(url).dump(file.fileno())


async def _require_empty(target: MariadbCli) -> None:
    if await target.query(_LIST_CONTENTS):
        raise Conflict("the database is not empty", hint="pass --clean to replace its data")


async def _copy_marker(target: MariadbCli) -> str:
    """Return the database's comment if it is a copy marker. Creates the database if it was dropped."""
    comment = await replace(target, database="").query(
        f"CREATE DATABASE IF NOT EXISTS `{target.database}`;"  # noqa: S608
        f"SELECT schema_comment FROM information_schema.schemata WHERE schema_name = '{target.database}'"
    )
    return comment if comment in (COPY_STARTED, COPY_FINISHED) else ""


async def _replace_data(target: MariadbCli, dump: Path) -> None:
    name, marker = target.database, await _copy_marker(target)
    await replace(target, database="").query(f"DROP DATABASE `{name}`; CREATE DATABASE `{name}` COMMENT '{marker}'")
    await target.run_file(dump)


async def _initialize(data_dir: Path) -> None:
    options = ["--skip-test-db", "--skip-name-resolve", f"--auth-root-socket-user={_os_user()}"]
    await run_program(["mariadb-install-db", "--no-defaults", f"--datadir={data_dir}", *options], timeout_s=600)


async def _load_time_zones(run_dir: Path) -> None:
    """Load the image's time zone rules. Django needs them to group by date outside UTC."""
    sql = await run_program(["mariadb-tzinfo-to-sql", "/usr/share/zoneinfo"])
    await MariadbCli.for_socket(run_dir, "mysql").query(_UNLOGGED + sql)


def _server_args(data_dir: Path, run_dir: Path) -> list[str]:
    return [
        "mariadbd",
        "--no-defaults",
        f"--datadir={data_dir}",
        f"--socket={run_dir}/mariadb.sock",
        f"--pid-file={run_dir}/mariadb.pid",
        "--skip-name-resolve",  # also prevents blocking a node's address after aborted connections
        _PACKET_OPTION,  # A dump has a binary value in hex, so loading it needs twice the limit that inserting it did.
        "--innodb-snapshot-isolation=OFF",  # As in MySQL. Apps written for it do not retry after error 1020.
        "--key-buffer-size=8M",
        "--aria-pagecache-buffer-size=16M",
    ]


@contextlib.asynccontextmanager
async def _scratch_server(database: str) -> AsyncIterator[tuple[str, MariadbCli]]:
    """Run a server that only this job can reach and that runs no events.

    Yields an app's URL for an empty database, and the administrator's client.
    """
    with scratch_directory() as run_dir:
        await _initialize(run_dir / "data")
        admin, login, port = MariadbCli.for_socket(run_dir), Login("dry_run", secrets.token_hex(16)), unused_port()
        options = [
            "--bind-address=127.0.0.1",
            f"--port={port}",
            f"--secure-file-priv={run_dir}",  # The job has secrets.
            "--skip-ssl",
            "--innodb-flush-log-at-trx-commit=0",
            f"--log-error={run_dir}/log.err",
        ]
        async with running_process(
            [*_server_args(run_dir / "data", run_dir), *options], stderr=subprocess.DEVNULL
        ) as server:
            await wait_until_ready(server, lambda: admin.query("SELECT 1"), run_dir / "log.err")
            await _load_time_zones(run_dir)  # An event can name one.
            await admin.query(_grant_sql(database, [login]))
            yield f"mysql://{login.username}:{login.password}@127.0.0.1:{port}/{database}", admin
