"""MariaDB: one server that syncs InnoDB's log at every commit. Dumps are the SQL of `mariadb-dump`.

The administrator is the job's own user, identified by the kernel on a private socket. It has no network login.
A revoked login is locked, not dropped, because views, triggers and routines run as the account that defined them.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import pwd
import re
import secrets
import signal
import subprocess
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NoReturn
from urllib.parse import parse_qsl, unquote

from controller.appliances.providers.base import COPY_FINISHED, COPY_STARTED, LocalMember, wait_for_exit
from controller.appliances.providers.commands import TRANSFER_TIMEOUT_S, engine_env, run_program, running_process
from controller.appliances.providers.snapshots import (
    SnapshotProvider,
    ensure_initialized,
    scratch_directory,
    server_memory_bytes,
    split_url,
    spool,
    wait_until_ready,
)
from controller.model.errors import EngineFailed
from controller.model.resources import Database, Login, WriteFailure
from discovery.wire.errors import Conflict, Invalid
from hostd.types import MIB

log = logging.getLogger(__name__)

_MARKER_DATABASE = "flynn_backup"
_PROBE_WRITE_SQL = """
SET SESSION max_statement_time = 5;
CREATE DATABASE IF NOT EXISTS flynn_probe;
CREATE TABLE IF NOT EXISTS flynn_probe.probe (id INT PRIMARY KEY, value BIGINT);
INSERT INTO flynn_probe.probe VALUES (1, 0) ON DUPLICATE KEY UPDATE value = value + 1;
SELECT 'read-only' FROM DUAL WHERE @@read_only;
SELECT 'connections' FROM information_schema.global_status
WHERE variable_name = 'THREADS_CONNECTED' AND variable_value > @@max_connections
"""
"""The administrator is exempt from `read_only` and has one extra connection, so those two are queried."""
_PACKET_OPTION = "--max-allowed-packet=1G"
_DUMP_OPTIONS = ("--single-transaction", "--routines", "--events", "--hex-blob", "--no-tablespaces", _PACKET_OPTION)
_LIST_ROUTINES = "SELECT routine_name FROM information_schema.routines WHERE routine_schema = DATABASE()"
_LIST_CONTENTS = "SHOW TABLES; SHOW EVENTS;" + _LIST_ROUTINES
_LIST_VIEWS = "SELECT HEX(table_name) FROM information_schema.views WHERE table_schema = DATABASE()"
_INVALID_VIEW_ERROR = "ERROR 1356 "  # ER_VIEW_INVALID
_STRIP_DEFINERS = (
    "sed",
    "-E",
    r":top; /^(DELIMITER ;;|\/\*![0-9]+ (CREATE ALGORITHM=|SET time_zone ))/"
    r'{n; s#^(CREATE |/\*![0-9]+ (CREATE\*/ /\*![0-9]+ )?)DEFINER=(@?(`[^`]*`|"[^"]*"))+#\1#; b top}',
)
"""Only an administrator may name another account as the definer.

Only the line after the preamble of a routine, trigger, view or event is changed. Table data cannot match. A routine's
body can, if it quotes both lines, so the result must never be run as the administrator.
"""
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

    async def run_file(self, path: Path) -> None:
        """Run the statements of a dump, which may not run programs or read local files."""
        options = ("--binary-mode", "--sandbox", "--local-infile=0", "--skip-print-query-on-error", _PACKET_OPTION)
        with path.open("rb") as file:
            args = self.command("mariadb", *options)
            await run_program(args, env=self.env, stdin=file.fileno(), timeout_s=TRANSFER_TIMEOUT_S)

    async def invalid_view_options(self) -> list[str]:
        """Log the default database's invalid views, and return the options that omit them from a dump."""
        options = []
        for row in (await self.query(_LIST_VIEWS)).split():
            view = bytes.fromhex(row).decode()
            # mariadb-dump fails on this statement. The app chose the name, so hex hides it from the client's parser.
            statement = f"SHOW FIELDS FROM `{view.replace('`', '``')}`".encode().hex()
            try:
                await self.query(f"SET @s = CONVERT(x'{statement}' USING utf8mb4); PREPARE s FROM @s; EXECUTE s")
            except EngineFailed as error:
                if _INVALID_VIEW_ERROR not in error.message:
                    raise
                log.warning("skipping view %r, which refers to a missing table, column or function", view)
                options.append(f"--ignore-table={self.database}.{view}")
        return options

    async def dump(self, output_fd: int) -> None:
        """Write a dump of the default database, without its invalid views."""
        args = self.command("mariadb-dump", *_DUMP_OPTIONS, *await self.invalid_view_options())
        await run_program(args, env=self.env, stdout=output_fd, timeout_s=TRANSFER_TIMEOUT_S)


class MariadbProvider(SnapshotProvider):
    name = "mysql"
    image = "mariadb"
    url_scheme = "mysql"
    variable = "DATABASE_URL"

    async def serve(self, member: LocalMember) -> None:
        data_dir = member.data_dir / "mariadb"
        await ensure_initialized(data_dir, _initialize)
        args = [
            *_server_args(data_dir, member.run_dir),
            f"--port={member.ports[0]}",
            "--innodb-flush-log-at-trx-commit=1",
            # The other half is for sessions and the server's fixed overhead.
            f"--innodb-buffer-pool-size={max(server_memory_bytes(member) // 2 // MIB, 16)}M",
            f"--max-connections={max(server_memory_bytes(member) // (4 * MIB), 25)}",
        ]
        async with running_process(args, stop_signal=signal.SIGTERM) as server:
            await wait_until_ready(server, lambda: MariadbCli.for_socket(member.run_dir).query("SELECT 1"))
            with contextlib.suppress(EngineFailed):  # a server with a full volume must still start
                await _load_time_zones(member.run_dir)
            member.set_role("primary")
            await wait_for_exit(server, "mariadbd")

    async def ensure_database(self, member: LocalMember, database: Database) -> None:
        admin = MariadbCli.for_socket(member.run_dir)
        logins = database.logins if database.state == "active" else ()
        if logins:
            await admin.query(_grant_sql(database.name, logins))
        accounts = (await admin.query("SELECT user FROM mysql.global_priv WHERE host = '%'")).split()
        for username in set(accounts) - {login.username for login in logins}:
            await admin.query(f"ALTER USER '{_checked_identifier(username)}'@'%' ACCOUNT LOCK; KILL USER '{username}'")
        if database.state == "deleted":
            await admin.query(f"DROP DATABASE IF EXISTS `{_checked_identifier(database.name)}`")

    async def probe_write(self, member: LocalMember) -> list[WriteFailure]:
        causes = await MariadbCli.for_socket(member.run_dir).query(_PROBE_WRITE_SQL)
        return [WriteFailure(cause) for cause in causes.split()]

    async def write_marker(self, member: LocalMember, marker: str) -> None:
        await MariadbCli.for_socket(member.run_dir).query(
            f"CREATE DATABASE IF NOT EXISTS {_MARKER_DATABASE}; USE {_MARKER_DATABASE};"  # noqa: S608
            "CREATE TABLE IF NOT EXISTS marker (id INT PRIMARY KEY, value TEXT);"
            f"REPLACE INTO marker VALUES (1, '{_checked_identifier(marker)}')"
        )

    async def backup_command(self, member: LocalMember) -> tuple[Sequence[str], dict[str, str]]:
        names = [
            _checked_identifier(database.name) for database in member.config.databases if database.state != "deleted"
        ]
        admin = MariadbCli.for_socket(member.run_dir)
        options = list(_DUMP_OPTIONS)
        for name in names:
            options += await replace(admin, database=name).invalid_view_options()
        # The marker comes last, so a truncated dump cannot contain it.
        return admin.command("mariadb-dump", *options, "--databases", *names, _MARKER_DATABASE), {}

    async def read_marker(self, dump: Path) -> str:
        async with _server_from_backup(dump) as client:
            return await replace(client, database=_MARKER_DATABASE).query("SELECT value FROM marker")

    async def load_backup(self, dump: Path, database: str, url: str) -> None:
        with dump.with_name("database.sql").open("w+b") as file:
            async with _server_from_backup(dump) as client:
                await replace(client, database=_checked_identifier(database)).dump(file.fileno())
            file.seek(0)
            await _replace_data(MariadbCli.for_url(url), await spool(file.fileno(), dump, _STRIP_DEFINERS))

    def console(self, url: str, args: Sequence[str]) -> NoReturn:
        client = MariadbCli.for_url(url)
        os.execvpe("mariadb", client.command("mariadb", *args), engine_env(client.env))  # noqa: S606

    async def dump(self, url: str, output_fd: int) -> None:
        await MariadbCli.for_url(url).dump(output_fd)

    async def load(self, url: str, input_fd: int, *, replaces_data: bool) -> None:
        target = MariadbCli.for_url(url)
        # An app can drop its own database. Its privileges remain.
        await replace(target, database="").query(f"CREATE DATABASE IF NOT EXISTS `{target.database}`")
        if not replaces_data:
            await _require_empty(target)
        with scratch_directory() as directory:
            dump = await spool(input_fd, directory / "dump.sql", _STRIP_DEFINERS)
            _check_complete(dump)
            # DDL is not transactional, so the dump is first test-loaded with the same name and privileges.
            async with _scratch_server() as run_dir:
                login = Login("dry_run", secrets.token_hex(16))
                await MariadbCli.for_socket(run_dir).query(_grant_sql(target.database, [login]))
                await MariadbCli.for_socket(run_dir, target.database, login).run_file(dump)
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


def _grant_sql(database: str, logins: Sequence[Login]) -> str:
    """Return the statements that create a database, and logins with privileges on nothing else."""
    pattern = _checked_identifier(database).replace("_", r"\_")  # GRANT treats an underscore as a wildcard
    statements = [f"CREATE DATABASE IF NOT EXISTS `{database}`"]
    for login in logins:
        # This is the hash of mysql_native_password, which all drivers support. It keeps the password out of errors.
        digest = hashlib.sha1(hashlib.sha1(login.password.encode()).digest()).hexdigest().upper()  # noqa: S324
        account = f"'{_checked_identifier(login.username)}'@'%'"
        statements += [
            f"GRANT ALL ON `{pattern}`.* TO {account} IDENTIFIED BY PASSWORD '*{digest}'",
            f"ALTER USER {account} ACCOUNT UNLOCK",
        ]
    return ";".join(statements)


def _check_complete(dump: Path) -> None:
    """Raise `Invalid` unless a dump has its last line. One that is cut between statements would load without error."""
    with dump.open("rb") as file:
        file.seek(max(0, dump.stat().st_size - 100))
        if b"\n-- Dump completed" not in file.read():
            raise Invalid(
                "the dump is truncated, or is not the uncompressed output of mariadb-dump or mysqldump",
                hint="it must end with the comment `Dump completed`; run other SQL files in the console",
            )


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
    await MariadbCli.for_socket(run_dir, "mysql").query(sql)


def _server_args(data_dir: Path, run_dir: Path) -> list[str]:
    return [
        "mariadbd",
        "--no-defaults",
        f"--datadir={data_dir}",
        f"--socket={run_dir}/mariadb.sock",
        f"--pid-file={run_dir}/mariadb.pid",
        "--skip-name-resolve",  # also prevents blocking the router's address after aborted connections
        _PACKET_OPTION,  # A dump has a binary value in hex, so loading it needs twice the limit that inserting it did.
        "--key-buffer-size=8M",
        "--aria-pagecache-buffer-size=16M",
    ]


@contextlib.asynccontextmanager
async def _scratch_server() -> AsyncIterator[Path]:
    """Run an empty server that listens only on a socket in the private directory that is returned."""
    with scratch_directory() as run_dir:
        await _initialize(run_dir / "data")
        options = [
            "--skip-networking",
            f"--secure-file-priv={run_dir}",  # The job has secrets.
            "--skip-ssl",
            "--innodb-flush-log-at-trx-commit=0",
            f"--log-error={run_dir}/log.err",
        ]
        async with running_process(
            [*_server_args(run_dir / "data", run_dir), *options], stderr=subprocess.DEVNULL
        ) as server:
            await wait_until_ready(
                server, lambda: MariadbCli.for_socket(run_dir).query("SELECT 1"), run_dir / "log.err"
            )
            yield run_dir


@contextlib.asynccontextmanager
async def _server_from_backup(dump: Path) -> AsyncIterator[MariadbCli]:
    """Load a backup into a scratch server, and yield a client. Deletes `dump` to free disk space.

    The app wrote parts of the backup, so the client has privileges only on the databases that a backup contains.
    """
    with dump.open("rb") as file:
        dump.unlink()
        await spool(file.fileno(), dump, _STRIP_DEFINERS)
    async with _scratch_server() as run_dir:
        login = Login("restore", secrets.token_hex(16))
        app_grant_sql = rf"GRANT ALL ON `db\_%`.* TO '{login.username}'@'%'"
        await MariadbCli.for_socket(run_dir).query(f"{_grant_sql(_MARKER_DATABASE, [login])};{app_grant_sql}")
        client = MariadbCli.for_socket(run_dir, login=login)
        await client.run_file(dump)
        dump.unlink()
        yield client
