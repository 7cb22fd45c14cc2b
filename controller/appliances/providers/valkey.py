"""Valkey, whose append-only file (AOF) is synced before every reply, unless it is a cache. Dumps are RDB files.

Apps log in as the user `default`, because every client accepts a URL without a user name. During a rotation that user
has two passwords. Valkey does not record which one a session used, so revoking one closes all sessions of the app.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import secrets
import signal
import subprocess
from collections.abc import AsyncIterator, Collection, Sequence
from functools import partial
from pathlib import Path
from typing import NoReturn
from urllib.parse import urlsplit

from controller.appliances.providers.base import IdleServer, LocalMember, wait_for_exit
from controller.appliances.providers.commands import (
    TRANSFER_TIMEOUT_S,
    ResumedProcess,
    engine_env,
    run_program,
    running_process,
)
from controller.appliances.providers.dump_wrappers import unwrap
from controller.appliances.providers.snapshots import (
    SnapshotProvider,
    before_any_change,
    ensure_initialized,
    scratch_directory,
    server_memory_bytes,
    spool,
    unused_port,
    wait_until_ready,
)
from controller.appliances.providers.valkey_cli import ValkeyCli
from controller.appliances.providers.valkey_replication import REPLICA_USER, ValkeyReplication, replica_settings
from controller.model.errors import EngineFailed
from controller.model.resources import ApplianceConfig, Database, Login, SessionUsage, WriteFailure
from discovery.kit.supervisor import supervise
from discovery.wire.errors import Conflict, Invalid
from hostd.limits import CLEAR_PERCENT
from hostd.types.limits import MIB
from hostd.types.network import INTERNAL_ROUTER_HOST

_APP_RULES = "~* &* +@all -@admin -migrate +client|list +config|get +slowlog|get +sync +replconf"
"""`valkey-cli --rdb` needs SYNC and REPLCONF. They only read the app's own data. MIGRATE opens connections."""
_READER_RULES = "%R~* resetchannels -@all +@read +select +ping +info +command"
"""For a read-only console. `valkey-cli` sends COMMAND to get its hints."""
_CACHE_SETTINGS = {"appendonly": "no", "maxmemory-policy": "allkeys-lru", "repl-diskless-load": "on-empty-db"}
_MARKER_KEY, _MARKER_DATABASE = "flynn:backup-marker", 15
_WRITE_MARKER = f"""#!lua flags=allow-oom
redis.call('SELECT', {_MARKER_DATABASE}) return redis.call('SET', '{_MARKER_KEY}', ARGV[1])"""
_READ_MARKER = f"redis.call('SELECT', {_MARKER_DATABASE}) return redis.call('GET', '{_MARKER_KEY}')"
_PROBE_WRITE = f"""#!lua
redis.call('SELECT', {_MARKER_DATABASE}) redis.call('SET', 'flynn:probe', '') redis.call('DEL', 'flynn:probe')"""
"""Both commands reach the AOF. A script is atomic, so no client or dump sees the key."""
_IDLE_PROBE = f"""{_PROBE_WRITE}
local clients = redis.call('INFO', 'clients')
if clients:match('connected_clients:(%d+)') * 100 >= clients:match('maxclients:(%d+)') * {CLEAR_PERCENT} then
  return 'sessions'
end"""
_PROBE_ERRORS = {"OOM ": "memory-full", "READONLY ": "read-only", "ERR max number of clients": "connections"}
_UNREADABLE_DUMP_HINT = (
    "use an intact RDB file of Valkey 8, or of Redis 7.2 or older; "
    "to read a newer server while it runs, use `flynn redis restore --from-url`"
)
_COPY_KEY = "flynn:copy-marker"
_IN_MARKER_DATABASE = ("-n", str(_MARKER_DATABASE))
_COUNT_KEYS = f"""local count = 0
for database = 0, 15 do redis.call('SELECT', database) count = count + redis.call('DBSIZE') end
return count - redis.call('EXISTS', '{_MARKER_KEY}', '{_COPY_KEY}')"""
_MIGRATE_KEYS = f"""redis.call('SELECT', {_MARKER_DATABASE}) redis.call('DEL', '{_MARKER_KEY}', '{_COPY_KEY}')
for database = 0, 15 do
  redis.call('SELECT', database)
  local cursor = '0'
  repeat
    local page = redis.call('SCAN', cursor, 'COUNT', 500)
    cursor = page[1]
    if #page[2] > 0 then
      redis.call('MIGRATE', ARGV[1], ARGV[2], '', database, 120000, 'COPY', 'REPLACE', 'AUTH', ARGV[3],
        'KEYS', unpack(page[2]))
    end
  until cursor == '0'
end"""


class ValkeyProvider(SnapshotProvider):
    name = "redis"
    image = "valkey"
    url_scheme = "redis"
    variable = "REDIS_URL"
    members_max = 2
    has_copy_set = True

    def __init__(self) -> None:
        self._session_passwords: set[str] = set()
        """The passwords that open sessions may have used."""
        self._term = ""

    def url(self, database: Database, port: int) -> str:
        login = database.logins[0]
        # Apps use Valkey's default user, which has no name in a URL. For the URL of a read-only console, the caller
        # passes a database whose first login is its reader, and that is a named user.
        username = login.username if login == database.reader else ""
        return f"redis://{username}:{login.password}@{INTERNAL_ROUTER_HOST}:{port}"

    def has_urgent_failover(self, config: ApplianceConfig) -> bool:
        return len(config.members) > 1

    @contextlib.asynccontextmanager
    async def running_server(self, member: LocalMember) -> AsyncIterator[asyncio.subprocess.Process]:
        data_dir = member.data_dir / "valkey"
        await ensure_initialized(data_dir, _initialize)
        _prepare_aof(data_dir)
        (data_dir / "dump.rdb").unlink(missing_ok=True)  # Replication can leave one, which a cache would load.
        settings = {
            "dir": data_dir,
            "port": 0,  # Only the primary listens.
            "unixsocket": member.run_dir / "valkey.sock",
            "aclfile": _write_acl(member.run_dir, (), member.admin_password),
            "appendonly": "yes",
            "appendfsync": "always",
            **_app_settings(member.memory_bytes),
            **replica_settings(member.number, server_memory_bytes(member.memory_bytes)),
            **(_CACHE_SETTINGS if member.config.is_cache else {}),
        }
        async with running_process(_server_args(settings), stop_signal=signal.SIGTERM) as server:
            await wait_until_ready(server, lambda: ValkeyCli.for_admin(member).call("DBSIZE"))
            yield server

    async def watch_server(self, member: LocalMember, server: asyncio.subprocess.Process | ResumedProcess) -> None:
        async with supervise(member.health) as supervisor:
            ValkeyReplication(member, partial(self._load_logins, member)).start(supervisor)
            await wait_for_exit(server, "valkey-server")

    async def _load_logins(self, member: LocalMember, term: str) -> None:
        """Admit the app, and the replicas of a new term. The passwords may have changed since the last one."""
        self._term, self._session_passwords = term, _active_passwords(member.config.databases)
        readers = _active_readers(member.config.databases)
        _write_acl(member.run_dir, self._session_passwords, member.admin_password, term, readers)
        await ValkeyCli.for_admin(member).call("ACL", "LOAD")

    def idle_server(self, member: LocalMember) -> IdleServer:
        admin = ValkeyCli.for_admin(member)
        probe_args = (*admin.args, "-e", "EVAL", _IDLE_PROBE, "0")
        return IdleServer(pid=self.server_pid, probe_args=probe_args, probe_env=engine_env(admin.env))

    async def ensure_database(self, member: LocalMember, database: Database) -> None:
        admin, passwords = ValkeyCli.for_admin(member), _active_passwords([database])
        self._session_passwords |= passwords
        _write_acl(member.run_dir, passwords, member.admin_password, self._term, _active_readers([database]))
        await admin.call("ACL", "LOAD")  # This also ends the sessions of a reader that is no longer in the file.
        if self._session_passwords != passwords:
            await admin.call("CLIENT", "KILL", "USER", "default")
            self._session_passwords = passwords
        if database.state == "deleted":
            await admin.call("FLUSHALL")

    async def probe_write(self, member: LocalMember) -> list[WriteFailure]:
        try:
            await ValkeyCli.for_admin(member).call("EVAL", _PROBE_WRITE, "0")
        except EngineFailed as error:
            if failures := [WriteFailure(cause) for reply, cause in _PROBE_ERRORS.items() if reply in error.message]:
                return failures
            raise
        return []

    async def session_usage(self, member: LocalMember) -> list[SessionUsage]:
        fields = await ValkeyCli.for_admin(member).info("clients")
        return [SessionUsage(int(fields["connected_clients"]), int(fields["maxclients"]))]

    async def write_marker(self, member: LocalMember, marker: str) -> None:
        await ValkeyCli.for_admin(member).call("EVAL", _WRITE_MARKER, "0", marker)

    async def backup_command(self, member: LocalMember) -> tuple[Sequence[str], dict[str, str]]:
        admin = ValkeyCli.for_admin(member)
        return [*admin.args, "--rdb", "-"], admin.env

    async def read_marker(self, dump: Path) -> str:
        async with _scratch_server(dump.parent, {"dbfilename": dump.name}) as scratch:
            return await scratch.call("EVAL", _READ_MARKER, "0")

    @contextlib.asynccontextmanager
    async def scratch_database(self, memory_bytes: int) -> AsyncIterator[str]:
        password, port = secrets.token_hex(16), unused_port()
        with scratch_directory() as directory:
            acl_file = _write_acl(directory, [password], secrets.token_hex(24))
            settings = {"bind": "127.0.0.1", "port": port, "aclfile": acl_file}
            async with _scratch_server(directory, settings | _app_settings(memory_bytes), password):
                yield f"redis://:{password}@127.0.0.1:{port}"

    async def load_backup(self, dump: Path, database: str, url: str, *, replaces_data: bool = True) -> None:
        target, parts = ValkeyCli.for_url(url), urlsplit(url)
        async with contextlib.AsyncExitStack() as stack:
            with before_any_change(_UNREADABLE_DUMP_HINT):
                scratch = await stack.enter_async_context(_scratch_server(dump.parent, {"dbfilename": dump.name}))
            needed_bytes, memory = int((await scratch.info("memory"))["used_memory"]), await target.info("memory")
            limit_bytes = int(memory["maxmemory"]) if memory["maxmemory_policy"] == "noeviction" else 0
            if limit_bytes and needed_bytes > 0.95 * limit_bytes:  # the rest is for the buffers of the transfer
                raise Invalid(
                    f"the dump needs {needed_bytes // MIB} MiB, but the server can hold {limit_bytes // MIB} MiB",
                    hint="raise the memory limit with `flynn resource resize`, or pass --memory for a new resource",
                )
            with (dump.parent / "functions").open("w+b") as file:
                await run_program([*scratch.args, "-e", "-D", "", "FUNCTION", "DUMP"], stdout=file.fileno())
                file.seek(0)
                if not replaces_data:  # The app may have written during the upload.
                    await _require_empty(target)
                marker = await self.copy_marker(url)
                await target.call("FLUSHALL", "SYNC")
                if marker:
                    await self.set_copy_marker(url, marker)
                restore = [*target.args, "-e", "-X", "payload", "FUNCTION", "RESTORE", "payload", "FLUSH"]
                await run_program(restore, env=target.env, stdin=file.fileno())
            migrate = ("EVAL", _MIGRATE_KEYS, "0", str(parts.hostname), str(parts.port))
            await scratch.call(*migrate, secret=target.env["REDISCLI_AUTH"], timeout_s=TRANSFER_TIMEOUT_S)

    def console(self, url: str, args: Sequence[str]) -> NoReturn:
        client = ValkeyCli.for_url(url)
        os.execvpe(client.args[0], [*client.args, *args], engine_env(client.env))  # noqa: S606

    async def dump(self, url: str, output_fd: int) -> None:
        client = ValkeyCli.for_url(url)
        await run_program([*client.args, "--rdb", "-"], env=client.env, stdout=output_fd, timeout_s=TRANSFER_TIMEOUT_S)

    async def load(self, url: str, input_fd: int, *, replaces_data: bool) -> None:
        if not replaces_data:
            await _require_empty(ValkeyCli.for_url(url))
        with scratch_directory() as directory:
            dump = await spool(input_fd, directory / "dump.rdb")
            await asyncio.to_thread(unwrap, dump)
            await self.load_backup(dump, "", url, replaces_data=replaces_data)

    async def copy(self, source_url: str, url: str, *, replaces_data: bool) -> None:
        from controller.appliances.providers import valkey_import  # Only a one-off job needs it.

        source = valkey_import.parse_source(source_url)
        try:
            await super().copy(source_url, url, replaces_data=replaces_data)
        except Invalid:  # The server refuses to send a snapshot, as hosted ones do, or its format is too new.
            if source.hostname == INTERNAL_ROUTER_HOST:
                raise
        else:
            return
        if not replaces_data:
            await _require_empty(ValkeyCli.for_url(url))
        memory = await ValkeyCli.for_url(url).info("memory")
        settings: dict[str, object] = {"maxmemory": memory["maxmemory"], "maxmemory-policy": memory["maxmemory_policy"]}
        with scratch_directory() as directory:
            async with _scratch_server(directory, settings | {"unixsocket": directory / "socket"}) as scratch:
                await asyncio.to_thread(valkey_import.copy_keys, source, directory / "socket")
                await scratch.call("SAVE", timeout_s=TRANSFER_TIMEOUT_S)
            await self.load_backup(directory / "dump.rdb", "", url, replaces_data=replaces_data)

    async def is_empty(self, url: str) -> bool:
        return await ValkeyCli.for_url(url).call("EVAL_RO", _COUNT_KEYS, "0") == "0"

    async def copy_marker(self, url: str) -> str:
        return await ValkeyCli.for_url(url).call(*_IN_MARKER_DATABASE, "GET", _COPY_KEY)

    async def set_copy_marker(self, url: str, marker: str) -> None:
        await ValkeyCli.for_url(url).call(*_IN_MARKER_DATABASE, "SET", _COPY_KEY, marker)


async def _require_empty(target: ValkeyCli) -> None:
    if await target.call("EVAL_RO", _COUNT_KEYS, "0") != "0":
        raise Conflict("the database is not empty", hint="pass --clean to replace its data")


def _active_passwords(databases: Sequence[Database]) -> set[str]:
    return {login.password for database in databases if database.state == "active" for login in database.logins}


def _active_readers(databases: Sequence[Database]) -> list[Login]:
    return [database.reader for database in databases if database.state == "active" and database.reader]


def _app_settings(memory_bytes: int) -> dict[str, object]:
    return {
        # A rewrite or backup forks the server. Copy-on-write can then double its memory.
        "maxmemory": server_memory_bytes(memory_bytes) // 2,
        "maxmemory-policy": "noeviction",
        "repl-diskless-sync-delay": 0,
        # Expiry and generic commands. An ACL cannot allow CONFIG SET for this one setting.
        "notify-keyspace-events": "KEgx",
    }


def _write_acl(
    run_dir: Path, passwords: Collection[str], admin_password: str, term: str = "", readers: Sequence[Login] = ()
) -> Path:
    """Write the ACL file and return its path. A user without passwords cannot log in."""

    def hashed(password: str) -> str:
        return "#" + hashlib.sha256(password.encode()).hexdigest()

    path = run_dir / "users.acl"
    reader_lines = "".join(f"user {login.username} on {hashed(login.password)} {_READER_RULES}\n" for login in readers)
    path.write_text(
        f"user admin on {hashed(admin_password)} ~* &* +@all\n"
        f"user default on {' '.join([*map(hashed, passwords), _APP_RULES])}\n"
        f"user {REPLICA_USER} {f'on {hashed(term)}' if term else 'off'} +ping +psync +replconf\n"
        f"{reader_lines}"
    )
    return path


def _server_args(settings: dict[str, object]) -> list[str]:
    settings = {"save": "", "sanitize-dump-payload": "clients", **settings}
    return ["valkey-server", *(arg for name, value in settings.items() for arg in (f"--{name}", str(value)))]


@contextlib.asynccontextmanager
async def _scratch_server(directory: Path, settings: dict[str, object], password: str = "") -> AsyncIterator[ValkeyCli]:
    """Run a server, by default only on a private socket. Raises `EngineFailed` if its data is damaged."""
    with scratch_directory() as run_dir:
        env = {"REDISCLI_AUTH": password} if password else {}
        log_file = run_dir / "log"
        settings = {"dir": directory, "port": 0, "unixsocket": run_dir / "socket", "logfile": log_file, **settings}
        client = ValkeyCli(("valkey-cli", "-s", str(settings["unixsocket"])), env)
        # The default of maxclients exceeds a job's file limit, and the warnings about that would hide a load error.
        args = _server_args({**settings, "sanitize-dump-payload": "yes", "loglevel": "warning", "maxclients": 16})
        async with running_process(args, stdout=subprocess.DEVNULL) as server:
            await wait_until_ready(server, lambda: client.call("DBSIZE"), log_file)
            yield client


async def _initialize(directory: Path) -> None:
    async with _scratch_server(directory, {"appendonly": "yes"}):
        pass  # Valkey creates an empty AOF before it accepts commands


def _prepare_aof(data_dir: Path) -> None:
    """Clean up after a crash. Raises `EngineFailed` if the AOF is missing, because Valkey would start empty."""
    manifest = data_dir / "appendonlydir" / "appendonly.aof.manifest"
    if not manifest.exists():
        raise EngineFailed(f"{manifest} is missing", hint="restore the resource from a backup")
    for path in data_dir.glob("temp-*"):
        path.unlink()
    # Valkey drops an incomplete last command, but not the zeros that a power failure can leave after it.
    # Every complete command ends with CRLF. Damage elsewhere must stop the server, since a repair would lose data.
    for path in manifest.parent.glob("*.incr.aof"):
        with path.open("r+b") as file:
            while size_bytes := file.seek(0, os.SEEK_END):
                start = file.seek(max(0, size_bytes - MIB))
                if (end := start + len(file.read().rstrip(b"\0"))) == size_bytes:
                    break
                file.truncate(end)
