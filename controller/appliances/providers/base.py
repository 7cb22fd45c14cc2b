"""The interface between the platform and a database engine.

A provider is an image recipe in `rootfs/recipes` and a module with a subclass of `Provider`, listed in `registry`. The
platform schedules the jobs, routes connections, stores credentials and decides when to back up and verify.
"""

from __future__ import annotations

import asyncio
import os
import secrets
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar, NoReturn

import msgspec

from controller.appliances.providers.commands import ResumedProcess
from controller.model.errors import EngineFailed
from controller.model.rehearsals import TableImpact
from controller.model.resources import (
    ApplianceConfig,
    BackupHistory,
    Database,
    MemberRole,
    RepositoryAccess,
    SessionUsage,
    WalPosition,
    WriteFailure,
)
from discovery.client import Store
from discovery.kit.backoff import Backoff
from discovery.kit.health import TaskHealth
from discovery.kit.notifier import ChangeNotifier
from discovery.kit.supervisor import Supervisor, run_all
from discovery.types import Compare
from discovery.wire.errors import Invalid
from hostd.types.limits import MIB
from hostd.types.network import INTERNAL_ROUTER_HOST

COPY_STARTED, COPY_FINISHED = "flynn: copy started", "flynn: copy finished"
RUN_DIR = Path("/tmp/member")
"""The same in every job, because settings on the volume refer to it. Patroni archives with them before a rewind."""
RETRY_BACKOFF = Backoff(min_s=2.0)
URGENT_BACKOFF = Backoff(min_s=0.25, max_s=0.25)
"""For the writes on which a failover depends."""


class IdleServer(msgspec.Struct, frozen=True, kw_only=True):
    """What keeps running while the agent is idle: a child process, or else only a listening socket.

    The probe is a command that succeeds without output for as long as the agent would have nothing to report.
    """

    pid: int = 0
    listener_fd: int = -1
    probe_args: tuple[str, ...] = ()
    probe_env: dict[str, str] = {}


@dataclass(kw_only=True)
class LocalMember:
    """The member that runs in this job. `notifier` is notified when `config` or `role` changes.

    `data_dir` is its volume, and `run_dir` is a private directory that ends with the job. Other jobs reach `ports` at
    `host_ip`. The first port is for clients.
    """

    number: int
    config: ApplianceConfig
    store: Store
    data_dir: Path
    run_dir: Path
    host_ip: str
    ports: tuple[int, ...]
    memory_bytes: int
    extensions: tuple[str, ...] = ()
    """The optional extensions of this job's image. `config` may already name more."""
    role: MemberRole = "starting"
    is_promotable: bool = False
    requires_standby: bool = False
    """This and `is_promotable` are sent with the next heartbeat. See `MemberReport`."""
    secrets_revision: str = ""
    """The revision of `config.secrets` that the server has loaded, if its provider `uses_secrets`."""
    archive_repository: str = ""
    """The name of the repository that receives the server's WAL."""
    primary_guards: Sequence[Compare] = ()
    """Conditions that the store must meet for this member to receive the appliance's connections."""
    notifier: ChangeNotifier = field(default_factory=ChangeNotifier)
    health: TaskHealth = field(default_factory=TaskHealth)
    has_database_records: bool = False
    """Whether each database has its own record in the store, and therefore needs its own report."""
    admin_password: str = field(default_factory=lambda: secrets.token_hex(24), repr=False)
    """For an engine whose administrator needs one. Only the agent uses it, so it is never stored."""
    resumed_server: IdleServer | None = None
    """The server that `serve` must take over, if the agent has been idle."""
    wake_backups: Callable[[], None] = lambda: None
    """Makes the primary check at once whether a backup is due."""

    def loop(
        self,
        supervisor: Supervisor,
        name: str,
        reconcile: Callable[[], Awaitable[float | None]],
        backoff: Backoff = RETRY_BACKOFF,
    ) -> None:
        """Start a loop that also runs after each change of `config` or `role`."""
        loop = supervisor.loop(name, reconcile, backoff=backoff)
        self.notifier.subscribers.add(supervisor, loop.wake)

    def set_role(self, role: MemberRole) -> None:
        """Report the server's role. A primary receives all connections, and manages databases and backups."""
        if role != self.role:
            self.role = role
            self.notifier.notify()


class ServerProvider(ABC):
    """The methods that run in a member's job. They raise `EngineFailed`, and must clean up when they are cancelled."""

    name: ClassVar[str]
    image: ClassVar[str]
    """The name of its on-demand image, or empty for the system image."""
    members_max: ClassVar[int] = 1
    has_copy_set: ClassVar[bool] = False
    """Whether its members elect their primary through `controller.appliances.providers.copy_set`."""
    has_reserved_connections: ClassVar[bool] = False
    """Whether its agent and its standbys can still connect when clients use all their connections."""
    port_count: ClassVar[int] = 1
    uses_secrets: ClassVar[bool] = False
    """Whether the server uses `config.secrets`. `serve` must then reload them, and set `secrets_revision`."""
    default_memory_bytes: ClassVar[int] = 1024 * MIB
    default_volume_bytes: ClassVar[int] = 10240 * MIB

    @abstractmethod
    async def serve(self, member: LocalMember) -> None:
        """Run the server and report its role. Stop it cleanly when cancelled. Returning or raising ends the job."""

    @abstractmethod
    async def ensure_database(self, member: LocalMember, database: Database) -> None:
        """Make a database and its logins match `database`, and end the sessions of other logins. Idempotent."""

    def has_urgent_failover(self, config: ApplianceConfig) -> bool:
        """Return whether apps wait for a failover, which then needs a short heartbeat."""
        return self.members_max > 1 and not config.is_disposable

    def idle_server(self, member: LocalMember) -> IdleServer | None:
        """Return what must keep running while a sole member's agent is idle, or `None` if it needs the agent."""
        return None


class Provider(ServerProvider):
    """A database engine that apps can use."""

    url_scheme: ClassVar[str]
    variable: ClassVar[str]
    """The variable that holds the URL by default."""
    is_shareable: ClassVar[bool] = False
    has_physical_restore: ClassVar[bool] = False
    """Whether `serve` restores `ApplianceConfig.seed`, which then replaces `restore` for dedicated servers."""
    can_observe: ClassVar[bool] = False
    has_wal_positions: ClassVar[bool] = False
    """Whether it implements `mark_position` and `restore_position`, which restore points need."""
    task_memory_bytes: ClassVar[int] = 0
    """The memory limit of its one-off jobs, or 0 if they need as much as the server."""

    # In the controller

    def url(self, database: Database, port: int) -> str:
        """Return the URL that apps connect to."""
        login = database.logins[0]
        return f"{self.url_scheme}://{login.username}:{login.password}@{INTERNAL_ROUTER_HOST}:{port}/{database.name}"

    def client_env(self, url: str) -> dict[str, str]:
        """Return further variables for an app that has the URL in the default variable."""
        return {}

    def connections_max(self, *, is_shared: bool) -> int:
        """Return the connection limit of a new database, or 0 for the server's."""
        return 0

    def checkpoint_args(self, port: int) -> tuple[str, ...]:
        """Return the command that flushes the server in a member's job, if the provider `has_physical_restore`."""
        return ()

    # In the primary's job

    @abstractmethod
    async def probe_write(self, member: LocalMember) -> list[WriteFailure]:
        """Make a durable write that no app can see, and return what keeps apps from writing. It must be cheap."""

    @abstractmethod
    async def session_usage(self, member: LocalMember) -> list[SessionUsage]:
        """Return the usage of each limit on sessions. It must be cheap."""

    @abstractmethod
    async def back_up(self, member: LocalMember, repository: RepositoryAccess, *, is_full: bool) -> None:
        """Take a backup, initializing the repository if necessary, and delete expired backups."""

    @abstractmethod
    async def backup_history(self, member: LocalMember, repository: RepositoryAccess) -> BackupHistory:
        """Return the usable backups. An uninitialized repository has none."""

    async def mark_position(self, member: LocalMember, database: str) -> tuple[WalPosition, int]:
        """Return a place that the backups can restore, after all commits so far, and a database's size in bytes."""
        raise Invalid(f"provider {self.name} has no restore points")

    async def confirm_archive(self, member: LocalMember) -> None:
        """Return once the backups can restore all commits so far, if the provider `has_wal_positions`."""
        raise Invalid(f"provider {self.name} has no restore points")

    # In a one-off job, with a writable /tmp as large as the volume

    @abstractmethod
    async def verify(self, config: ApplianceConfig) -> dict[str, str]:
        """Restore each database from the newest backup as `restore` does, and read the result as its app.

        Return the errors that concern only one database, by its name. Raise if the backup itself is unusable, or lacks
        a recent marker.
        """

    @abstractmethod
    async def restore(self, config: ApplianceConfig, database: str, target_at: float, url: str) -> None:
        """Copy a database from the backups into the one at `url`. `target_at` is 0 for the newest state."""

    async def restore_position(self, config: ApplianceConfig, database: str, position: WalPosition, url: str) -> None:
        """Like `restore`, for a result of `mark_position`."""
        raise Invalid(f"provider {self.name} has no restore points")

    @abstractmethod
    def console(self, url: str, args: Sequence[str]) -> NoReturn:
        """Replace this process with the engine's interactive client."""

    @abstractmethod
    async def dump(self, url: str, output_fd: int) -> None:
        """Write a consistent snapshot of a database."""

    @abstractmethod
    async def load(self, url: str, input_fd: int, *, replaces_data: bool) -> None:
        """Load a dump. A damaged dump must change nothing. Raises `Conflict` if data exists and may not be replaced.

        `Conflict` and `Invalid` promise that the database is unchanged.
        """

    async def load_database(self, url: str, input_fd: int, database: str, *, replaces_data: bool) -> None:
        """Like `load`, for one database of a dump that has several."""
        raise Invalid(f"provider {self.name} cannot select a database of a dump", hint="omit --database")

    @abstractmethod
    async def is_empty(self, url: str) -> bool:
        """Return whether a database has none of an app's data."""

    @abstractmethod
    async def copy_marker(self, url: str) -> str:
        """Return the text that `set_copy_marker` stored. Any other value means that there is no marker."""

    @abstractmethod
    async def set_copy_marker(self, url: str, marker: str) -> None:
        """Store `COPY_STARTED` or `COPY_FINISHED` in a database. A load must keep it, and ignore that of its source."""

    async def copy(self, source_url: str, url: str, *, replaces_data: bool) -> None:
        """Load the contents of another database, which may be on any server."""
        await pipe_between(
            lambda fd: self.dump(source_url, fd), lambda fd: self.load(url, fd, replaces_data=replaces_data)
        )

    async def diagnose(self, url: str) -> None:
        """Print likely causes of performance problems."""
        raise Invalid(f"provider {self.name} has no diagnostics")

    async def observe(self, url: str, on_ready: Callable[[], None], stop: asyncio.Event) -> list[TableImpact]:
        """Return what other sessions did to the existing tables, between the call of `on_ready` and `stop`."""
        raise Invalid(f"provider {self.name} cannot observe locks")


async def pipe_between(write: Callable[[int], Awaitable[None]], read: Callable[[int], Awaitable[None]]) -> None:
    """Run two operations on the ends of a pipe. Raises the error of the one that fails first."""

    async def run_and_close(operation: Callable[[int], Awaitable[None]], fd: int) -> None:
        try:
            await operation(fd)
        finally:
            os.close(fd)

    read_fd, write_fd = os.pipe()
    await run_all(run_and_close(write, write_fd), run_and_close(read, read_fd))


async def wait_for_exit(process: asyncio.subprocess.Process | ResumedProcess, name: str) -> NoReturn:
    """Wait for a server that is not expected to exit. Raises `EngineFailed`."""
    raise EngineFailed(f"{name} exited with status {await process.wait()}")
