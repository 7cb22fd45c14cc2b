"""The records, status reports and API bodies of resources.

An *appliance* is one database service: a Patroni cluster, a Valkey or MariaDB server, or a backup store. It runs as a
system app, with one job and one volume for each *member*. A *resource* is a database in an appliance. A *repository*
holds the backups of one appliance or volume. It is a resource too, of the internal provider `backups`.
"""

from __future__ import annotations

import hashlib
from datetime import UTC, datetime
from typing import Annotated, Literal

import msgspec

from controller.model.cluster import BucketAccess
from controller.model.extensions import ExtensionNames
from discovery.errors import RecordUnreadable
from discovery.wire.errors import Remedy
from discovery.wire.limits import LineStr, NameStr
from hostd.types.limits import ArgumentList

BACKUP_PROVIDER = "backups"
RETENTION_S = 7 * 86400.0
"""How long a removed resource can be recovered, and how long backups are kept."""
HOURLY_BACKUP_KIND = "hourly"
"""A dump between the nightly ones. It is kept for a day, and has no test restore of its own."""
VALKEY_LOSS_MAX_S = 4
"""The seconds of acknowledged writes that a failover of Valkey can lose."""
JOB_UID = 65534
"""The user and group that database servers and their clients run as."""
READER_PREFIX = "reader_"
"""With a database's name, it starts the user name of a read-only login."""
CONSOLE_READER_SUFFIX = "_console"
"""Follows the database's name if only consoles use that login."""
READER_CONNECTIONS_MAX = 10
TASK_REQUEST_PATH = "/run/secrets/task.json"
DATABASE_TEST_TIMEOUT_S = 300.0
"""The time that the test restore of one database may take, plus one second for each MiB."""
DATABASES_FAILED_STATUS = 10
"""The exit status of a test restore that only some databases failed. It prints each as a JSON object on one line."""
UNREADABLE_DATA_TAG = "unreadable data: "
"""Starts such a database's error if its backup cannot even be dumped. No error starts with a tenant's text."""
UNLOADABLE_DUMP_TAG = "unloadable dump: "
"""Starts the error instead if a statement of its dump fails. A physical restore avoids that."""
UNLOADABLE_DUMP_STATUS = 11
"""The exit status of an initial copy that failed for the same reason."""

# Records


class Login(msgspec.Struct, frozen=True):
    """Credentials for a database. The password of a repository is an SSH private key."""

    username: str
    password: str

    def __repr__(self) -> str:
        return f"Login({self.username!r})"


class Database(msgspec.Struct, frozen=True, kw_only=True):
    """The desired state of one database in a server.

    `name` and the user names are generated, and consist of `a-z 0-9 _`. Apps are given the first login. A second one
    exists only during a password rotation. A `disabled` database keeps its data and refuses all logins. Data is dropped
    only for the state `deleted`, never because a database is unlisted, so an outdated store cannot destroy data.
    `reader` is the read-only login. Only PostgreSQL's can be given to other clients than a console.
    """

    name: str
    state: Literal["active", "disabled", "deleted"] = "active"
    logins: tuple[Login, ...]
    connections_max: int = 0
    reader: Login | msgspec.UnsetType = msgspec.UNSET

    @property
    def all_logins(self) -> tuple[Login, ...]:
        """The apps' logins and the read-only one."""
        return (*self.logins, self.reader) if self.reader else self.logins

    @property
    def published_reader(self) -> Login | msgspec.UnsetType:
        """The read-only login if an admin has asked for it, as opposed to one that a console has created for itself."""
        is_for_consoles = self.reader and CONSOLE_READER_SUFFIX in self.reader.username
        return msgspec.UNSET if is_for_consoles else self.reader


def database_digest(database: Database) -> str:
    """Return the digest that the primary reports once it has applied this state."""
    return hashlib.sha256(msgspec.json.encode(database)).hexdigest()[:32]


class CopySource(msgspec.Struct, frozen=True, kw_only=True):
    """The data to copy into a new resource: that of `resource`, either live or from its backups.

    `target_at` is the time to restore to. 0 selects the newest state in the backups.
    """

    resource: NameStr
    is_from_backup: bool = False
    target_at: float = 0


class WalPosition(msgspec.Struct, frozen=True, kw_only=True):
    """A place in a PostgreSQL server's WAL. A restore to it replays all records before `lsn`, and none from there on.

    The row `marker` was committed just before it. After a failover that lost the place, another timeline has the same
    LSN without that row. `created_at` is from the primary's clock.
    """

    lsn: Annotated[int, msgspec.Meta(ge=1)]
    marker: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{16}\Z")]
    created_at: float = 0


class RollbackCopy(msgspec.Struct, frozen=True, kw_only=True):
    """The change that restores a copy, and the place in its source's backups.

    A restore to a time has no `position`. The copy's `source` has that time.
    """

    change_id: str
    repository: str
    position: WalPosition | msgspec.UnsetType = msgspec.UNSET


class Resource(msgspec.Struct, frozen=True, kw_only=True):
    """A database and the apps that use it.

    Attributes:
        appliance: The name of its appliance. Empty for a repository in the S3 bucket.
        attachments: By app ID, the variable that holds its URL.
        is_spare_for: By app ID, whether it is a spare copy, where its name and variable suggest the opposite.
        last_app_id: The app that it was last removed from.
        review_app_id: The review app that it was created for. It is deleted with that app, without a retention time.
        next_login: The user name of a new login that apps are not given yet.
        withheld_logins: While it is recovered from its own backups, the apps' logins. The server has a temporary one.
        source: Set until the initial copy has succeeded. `copy_error` is set if the copy failed.
        source_repository: The repository that a copy from the backups reads.
        ready_at: When it first had its data, or 0 until then. Release 1.0.0 does not set it.
        is_copy: Whether it was created with a `source`.
        is_cache: Set for a Valkey that evicts keys, and has neither a replica, nor files, nor backups.
        rollback: Set until a rollback switches to this copy. The copy is deleted if the change ends before that.
        load_error: Why its dump could not be loaded, if it was therefore restored physically into a server of its own.
        copy_start_error: Why the copy's job could not be started. The controller keeps trying.
        expires_in_s: For a disabled database, the time left until it is deleted. It counts down on the leader's
            monotonic clock, so that a wrong wall clock cannot delete data early.
        foreign_bucket: Where a drill reads a repository of another cluster. It never receives backups.
        passphrase, former_passphrases: The encryption keys of a repository. See `RepositoryAccess`.
        next_passphrase: The key that a rotation uses once the recovery kit has it.
    """

    name: str
    provider: str
    appliance: str
    database: Database
    attachments: dict[str, str] = {}
    is_spare_for: dict[str, bool] | msgspec.UnsetType = msgspec.UNSET
    last_app_id: str = ""
    review_app_id: str = ""
    next_login: str = ""
    withheld_logins: tuple[Login, ...] | msgspec.UnsetType = msgspec.UNSET
    source: CopySource | None = None
    source_repository: str | msgspec.UnsetType = msgspec.UNSET
    ready_at: float | msgspec.UnsetType = msgspec.UNSET
    is_copy: bool | msgspec.UnsetType = msgspec.UNSET
    is_cache: bool | msgspec.UnsetType = msgspec.UNSET
    copy_error: str = ""
    copy_start_error: str = ""
    load_error: str | msgspec.UnsetType = msgspec.UNSET
    rollback: RollbackCopy | msgspec.UnsetType = msgspec.UNSET
    expires_in_s: float = 0
    passphrase: str = ""
    foreign_bucket: BucketAccess | msgspec.UnsetType = msgspec.UNSET
    former_passphrases: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    next_passphrase: str | msgspec.UnsetType = msgspec.UNSET
    created_at: float = 0


class ApplianceSecrets(msgspec.Struct, frozen=True, kw_only=True):
    """An appliance's administrator password, self-signed TLS certificate (PEM) and SSH host key (OpenSSH formats)."""

    admin_password: str
    certificate: str
    private_key: str
    ssh_private_key: str
    ssh_public_key: str
    other_certificates: str | msgspec.UnsetType = msgspec.UNSET
    """Further certificates that members may present during a rotation."""
    revision: str | msgspec.UnsetType = msgspec.UNSET
    """A random token that each step of a rotation changes."""

    @property
    def trusted_pem(self) -> str:
        """All certificates that identify a member."""
        return self.certificate + (self.other_certificates or "")

    def __repr__(self) -> str:
        return "ApplianceSecrets()"


class Verification(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of the last test restore. `verified_at` is the time of the last one that succeeded.

    `start_error` is set while the job of the next one cannot be started. The controller keeps trying.
    `database_errors` has, by name, the databases whose dump could not be loaded although the backup is usable.
    """

    backup_id: str = ""
    request: str = ""
    error: str = ""
    start_error: str = ""
    database_errors: dict[str, str] | msgspec.UnsetType = msgspec.UNSET
    verified_at: float = 0.0


class RecoveryWindow(msgspec.Struct, frozen=True):
    """The times that a repository can restore. Without `until_at`, it lasts until the next window starts."""

    repository: str
    first_at: float
    until_at: float = 0


class ApplianceSeed(msgspec.Struct, frozen=True, kw_only=True):
    """The backups from which a new PostgreSQL appliance is restored physically.

    Attributes:
        repository: The name of the repository to read. If it is the appliance's own, its history continues on a new
            timeline, and no other server may write to it. With `target_at`, that would hide all later commits.
        target_at: The time to restore to. 0 selects the last archived commit.
        position: The place to restore to, instead of a time.
        is_isolated: Whether subscriptions are disabled, because the original server may still exist.
        database: The only database to keep. If it is empty, all are kept, and a gap in the WAL is only a warning.
        origin: The name of a running dedicated appliance to copy instead. `repository` is then empty.
    """

    repository: str
    target_at: float = 0
    position: WalPosition | msgspec.UnsetType = msgspec.UNSET
    is_isolated: bool = True
    database: str = ""
    origin: str | msgspec.UnsetType = msgspec.UNSET


class Appliance(msgspec.Struct, frozen=True, kw_only=True):
    """A database service. `id` and `name` are also those of its system app.

    Attributes:
        port: Its fixed port at `hostd.types.network.INTERNAL_ROUTER_HOST`.
        members: By member number, the node on which to create that member's volume. Numbers are never reused.
        preferred_host_id: The node for the first member, or empty.
        repository: The name of the resource that holds its backups.
        former_repository: The previous one. It serves older restores until the current one covers `RETENTION_S`.
        former_windows: What that repository and those before it can restore, oldest first. They are kept as long.
        backup_request, verification_request, restart_request: Random tokens. Changing one triggers that action.
        waiting_reason: A sentence on why healthy members are not restarted with their new settings yet.
        seed: Set until the first member has restored it. The server does not start before that.
        is_disposable: Set for the server of a fork, which has one member and no backups.
        extensions: The `OPTIONAL_EXTENSIONS` of a dedicated PostgreSQL server, sorted. Every copy gets them too.
    """

    id: str
    name: str
    provider: str
    port: int
    secrets: ApplianceSecrets
    memory_bytes: int
    volume_bytes: int
    is_shared: bool = False
    members: dict[int, str] = {}
    last_member: int = 0
    preferred_host_id: str = ""
    repository: str = ""
    former_repository: str = ""
    former_windows: tuple[RecoveryWindow, ...] | msgspec.UnsetType = msgspec.UNSET
    backup_request: str = ""
    verification_request: str = ""
    restart_request: str = ""
    waiting_reason: str = ""
    verification: Verification = Verification()
    seed: ApplianceSeed | msgspec.UnsetType = msgspec.UNSET
    is_disposable: bool | msgspec.UnsetType = msgspec.UNSET
    extensions: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET

    @property
    def repositories(self) -> list[str]:
        """The names of its current and former repositories."""
        names = (self.repository, self.former_repository, *(item.repository for item in self.former_windows or ()))
        return [name for name in dict.fromkeys(names) if name]

    @property
    def has_several_tenants(self) -> bool:
        """Whether it can hold more than one resource."""
        return self.is_shared or self.provider == BACKUP_PROVIDER


class VolumeBackupPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """The scheduled backups of the volume `name` of an app. `repository` is assigned by the controller.

    With `has_failover`, the volume is restored on another node once its own has been down for `failover_grace_s`.
    `pause_max_s` limits the pause for a snapshot.
    """

    app_id: str
    name: str
    interval_s: float
    has_failover: bool = False
    failover_grace_s: float = 300.0
    pause_max_s: float | msgspec.UnsetType = msgspec.UNSET
    repository: str = ""


class Inventory(msgspec.Struct, kw_only=True):
    """A working copy of all records. Volume backup policies are keyed by `APP_ID.NAME`, the others by name.

    A name that is missing from the first three tables is absent only if it is not listed as unreadable. A resource is
    also unreadable if its appliance is. `routed_ports` has the port of each unreadable appliance that has a route.
    During an update, it also has the ports that a restore has reserved.
    """

    resources: dict[str, Resource] = {}
    appliances: dict[str, Appliance] = {}
    volume_policies: dict[str, VolumeBackupPolicy] = {}
    unreadable_resources: dict[str, RecordUnreadable] = {}
    unreadable_appliances: dict[str, RecordUnreadable] = {}
    unreadable_policies: dict[str, RecordUnreadable] = {}
    routed_ports: dict[str, int] = {}

    def complete(self) -> Inventory:
        """Return the inventory for a decision that needs all records. Raises `RecordUnreadable`."""
        for errors in (self.unreadable_resources, self.unreadable_appliances, self.unreadable_policies):
            for error in errors.values():
                raise error.with_traceback(None)
        return self

    def resource(self, name: str) -> Resource | None:
        """Return a resource, or `None` if it is absent. Raises `RecordUnreadable`."""
        if name in self.unreadable_resources:
            raise self.unreadable_resources[name].with_traceback(None)
        return self.resources.get(name)

    def resources_in(self, appliance: Appliance) -> list[Resource]:
        """Return the resources of an appliance."""
        return [resource for resource in self.resources.values() if resource.appliance == appliance.name]

    def is_cache(self, appliance: Appliance) -> bool:
        """Return whether an appliance holds a cache, which then is its only resource."""
        return any(resource.is_cache for resource in self.resources_in(appliance))


# Configuration and status of appliance jobs


class SftpAccess(msgspec.Struct, frozen=True, kw_only=True):
    """A backup store's address and host key, and a client's private key. The client sees its repository as `/`."""

    host: str
    port: int
    username: str
    private_key: str
    host_key: str


class RepositoryAccess(msgspec.Struct, frozen=True, kw_only=True):
    """The location of a repository: either `sftp`, or `bucket` with the repository at exactly `bucket.prefix`.

    pgBackRest and restic encrypt data with a master key that they cannot change. Each new passphrase therefore starts
    a *generation*: a subdirectory that these programs see as a repository of its own. Only the newest one is written.
    The others are read until their backups expire. `former_passphrases` are theirs, oldest first.
    """

    name: str
    passphrase: str
    sftp: SftpAccess | None = None
    bucket: BucketAccess | None = None
    former_passphrases: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET

    @property
    def generation(self) -> int:
        """The number of earlier passphrases."""
        return len(self.former_passphrases or ())

    @property
    def key_directory(self) -> str:
        """The subdirectory for `passphrase`. It is not numbered, because a restored store would reuse a number."""
        return f"gen-{hashlib.sha256(self.passphrase.encode()).hexdigest()[:16]}" if self.generation else ""

    @property
    def key_path(self) -> str:
        """The path of `key_directory` in the bucket or over SFTP, without outer slashes."""
        return f"{self.bucket.prefix.strip('/') if self.bucket else ''}/{self.key_directory}".strip("/")

    def generations(self) -> list[RepositoryAccess]:
        """Return the access as it was in each generation, oldest first."""
        former = self.former_passphrases or ()
        return [
            msgspec.structs.replace(self, passphrase=passphrase, former_passphrases=former[:number] or msgspec.UNSET)
            for number, passphrase in enumerate((*former, self.passphrase))
        ]

    def __repr__(self) -> str:
        return f"RepositoryAccess({self.name!r})"


class PrimaryAccess(msgspec.Struct, frozen=True, kw_only=True):
    """How a restore logs in to its source, to have the newest WAL archived."""

    port: int
    admin_password: str
    trusted_pem: str

    def __repr__(self) -> str:
        return f"PrimaryAccess({self.port})"


class SeedConfig(msgspec.Struct, frozen=True, kw_only=True):
    """An `ApplianceSeed` as the member receives it. `repository` is `None` if it no longer exists."""

    repository: RepositoryAccess | None
    target_at: float = 0
    position: WalPosition | msgspec.UnsetType = msgspec.UNSET
    is_isolated: bool = True
    database: str = ""
    primary: PrimaryAccess | None = None
    is_live: bool | msgspec.UnsetType = msgspec.UNSET
    """Set for a copy of `primary` itself, which is `None` if that server no longer exists."""


class SeedReport(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of the last attempt to restore a seed. `restored_until_at` is the time of the last commit in it."""

    is_done: bool = False
    restored_until_at: float = 0
    error: str = ""
    warning: str = ""
    incomplete_databases: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """The configured databases that did not exist in the restored state, or were still being filled."""
    progress: str | msgspec.UnsetType = msgspec.UNSET
    """How far the current attempt is."""


class ApplianceConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The desired state of an appliance, as its jobs receive it.

    `members` maps member numbers to the IP addresses of their nodes. A primary in `leaving_members` switches over
    to another member. `needs_full_backup` is set while the last test restore has failed. `is_repository_retired` is set
    for a restore from a repository that receives no more backups. The stored `databases` of an appliance with several
    tenants are empty, because each has its own record.
    """

    id: str
    name: str
    provider: str
    port: int
    secrets: ApplianceSecrets
    volume_bytes: int
    members: dict[int, str] = {}
    leaving_members: tuple[int, ...] = ()
    databases: tuple[Database, ...] = ()
    repository: RepositoryAccess | None = None
    backup_request: str = ""
    needs_full_backup: bool = False
    is_repository_retired: bool = False
    is_drill: bool | msgspec.UnsetType = msgspec.UNSET
    """Set in a drill, where a server must not run scheduled work or connect to other servers."""
    is_spare: bool | msgspec.UnsetType = msgspec.UNSET
    """Set while a dedicated server is being filled or is only a spare copy. It must then run no scheduled work."""
    has_owner_logins: bool | msgspec.UnsetType = msgspec.UNSET
    """Set for PostgreSQL, where a login then owns its database. An agent of release 1.0.0 waits for it."""
    seed: SeedConfig | msgspec.UnsetType = msgspec.UNSET
    is_disposable: bool | msgspec.UnsetType = msgspec.UNSET
    is_cache: bool | msgspec.UnsetType = msgspec.UNSET
    extensions: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET

    @property
    def primary_access(self) -> PrimaryAccess:
        """The administrator's login."""
        secrets = self.secrets
        return PrimaryAccess(port=self.port, admin_password=secrets.admin_password, trusted_pem=secrets.trusted_pem)


MemberRole = Literal["starting", "primary", "standby"]
"""A `standby` is streaming from the primary. A member that is still copying or recovering data is `starting`."""


class WriteFailure(msgspec.Struct, frozen=True, omit_defaults=True):
    """Why a primary accepts no writes, to one `database` or to any.

    `cause` is `closed`, `connections`, `memory-full`, `no-standby`, `read-only`, `timeout`, `volume-full`, or `error`
    with the engine's message in `detail`.
    """

    cause: str
    database: str = ""
    detail: str = ""


class SessionUsage(msgspec.Struct, frozen=True, omit_defaults=True):
    """The open sessions of one login to `database`, or by default of the whole server."""

    used: int
    maximum: int
    database: str = ""


class MemberReport(msgspec.Struct, frozen=True, kw_only=True):
    """A running member's report. It is stored under a lease, and therefore also serves as a heartbeat."""

    job_id: str
    role: MemberRole = "starting"
    volume_used_percent: int = 0
    is_promotable: bool = False
    """Whether it runs as a replica with consistent data, even if it has no primary to follow."""
    requires_standby: bool = False
    """Whether commits wait while no standby is available."""
    failing_tasks: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """The agent's tasks that keep failing. Unset if there are none."""
    write_failures: tuple[WriteFailure, ...] | msgspec.UnsetType = msgspec.UNSET
    """The result of a primary's last write probe. Unset if it succeeded."""
    session_usage: tuple[SessionUsage, ...] | msgspec.UnsetType = msgspec.UNSET
    """The limits on sessions that a primary is close to. Unset if there are none."""
    secrets_revision: str | msgspec.UnsetType = msgspec.UNSET
    """The `ApplianceSecrets.revision` that the server uses."""


class PatroniMember(msgspec.Struct, frozen=True, kw_only=True):
    """The fields of Patroni's member key that the platform reads."""

    role: str = ""
    state: str = ""
    replication_state: str = ""
    xlog_location: int = 0
    tags: dict[str, bool | int | str] | msgspec.UnsetType = msgspec.UNSET


class PatroniConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The field of Patroni's dynamic configuration that the platform reads. Patroni accepts any scalar for it."""

    synchronous_mode_strict: bool | int | str | None = None


class DatabaseStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The digest of the `Database` that the primary last applied, and the error if it could not apply a newer one."""

    digest: str = ""
    error: str = ""


class StoredBackup(msgspec.Struct, frozen=True, kw_only=True):
    """One backup. `size_bytes` is the size of the data, before compression and deduplication.

    A volume's backup has the kind `instant` if it was read from a snapshot of the volume. `snapshot_error` says why
    an attempt to take one failed, and `pause_s` is how long the attempt paused writes. A snapshot or a dump has all
    writes from before `started_at`. Records of release 1.0.0 lack that time.
    """

    id: str
    kind: str
    finished_at: float
    size_bytes: int = 0
    pause_s: float | msgspec.UnsetType = msgspec.UNSET
    snapshot_error: str | msgspec.UnsetType = msgspec.UNSET
    started_at: float | msgspec.UnsetType = msgspec.UNSET

    @property
    def data_at(self) -> float:
        """The time of its data, as far as it is known."""
        return self.started_at or self.finished_at


class BackupHistory(msgspec.Struct, frozen=True, kw_only=True):
    """The usable backups in a repository, oldest first.

    `restorable_until_at` is set for continuous backups, which can restore any time since the end of the first backup.
    `oldest_backup_at` also counts backups before a gap in the WAL archive, which can restore times up to the gap.
    `error` describes a current problem. `repository` and `request` are copied from the `ApplianceConfig` that was
    last attempted. `is_request_failed` is set until the requested backup has succeeded, so that any primary retries it.
    """

    backups: tuple[StoredBackup, ...] = ()
    oldest_backup_at: float = 0
    restorable_until_at: float = 0
    error: str = ""
    repository: str = ""
    request: str = ""
    is_request_failed: bool = False
    earlier_windows: tuple[RecoveryWindow, ...] | msgspec.UnsetType = msgspec.UNSET
    """The windows that end at a gap in the WAL archive."""


class CopySet(msgspec.Struct, frozen=True, kw_only=True):
    """The members' roles in a backup store or Valkey, by number. See `controller.appliances.providers.copy_set`.

    Attributes:
        term: Random for each time that a member starts to serve. Empty until `primary` has done so.
        outdated: The members that were once in sync, in the order in which they fell behind.
        outdated_at: For Valkey, the Unix time at which each of those fell behind.
        sequence: Rises with each write of a member, so that a write that timed out cannot commit after a later one.
    """

    primary: int
    in_sync: tuple[int, ...]
    term: str = ""
    outdated: tuple[int, ...] = ()
    outdated_at: dict[int, float] | msgspec.UnsetType = msgspec.UNSET
    sequence: int = 0


class ApplianceStatus(msgspec.Struct, kw_only=True):
    """All reports of an appliance's jobs. Members are keyed by number, and databases by name."""

    members: dict[int, MemberReport] = {}
    databases: dict[str, DatabaseStatus] = {}
    history: BackupHistory = BackupHistory()
    copies: CopySet | None = None
    seed: SeedReport | None = None
    is_complete: bool = True
    """False if the history, the copy set or a member's report is unreadable."""

    @property
    def has_primary(self) -> bool:
        """Whether a member accepts writes."""
        return any(member.role == "primary" for member in self.members.values())


class ImageStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The build state of an on-demand image.

    Attributes:
        artifact_id: The current build. It is empty until the first build has succeeded.
        cluster_version: The cluster version when that build began. It is unset below that of release 1.2.
    """

    artifact_id: str = ""
    cluster_version: int | msgspec.UnsetType = msgspec.UNSET
    is_update_requested: bool = False
    progress: str = ""
    error: str = ""


class TaskRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The input of a one-off job that runs `controller.appliances.task`.

    Attributes:
        url: The database to work on, or the target of a copy.
        source_url: The database to read for `load`, instead of standard input.
        source_database: The database that `load` takes from a dump that has several.
        replaces_data: Whether `load` may replace existing data.
        is_initial_copy: Whether this fills a new resource, which must happen only once.
        appliance: The appliance whose backups `verify` and `restore` read.
        database, target_at: The database that `restore` extracts, and its time (0 for the newest state).
        position: The place that `restore` returns to, instead of a time.
    """

    provider: str
    operation: Literal["console", "diagnose", "dump", "load", "observe", "verify", "restore"]
    url: str = ""
    args: tuple[str, ...] = ()
    source_url: str = ""
    source_database: str | msgspec.UnsetType = msgspec.UNSET
    replaces_data: bool = False
    is_initial_copy: bool = False
    appliance: ApplianceConfig | None = None
    database: str = ""
    target_at: float = 0
    position: WalPosition | msgspec.UnsetType = msgspec.UNSET


# API


class NewResource(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request to add a resource to an app.

    `variable` receives the URL. It defaults to the provider's usual one, or for a copy to one derived from the new
    resource's name. `memory_bytes` and `volume_bytes` apply to a dedicated appliance, where 0 selects the default.
    Repeating a request with the same provider and variable returns the existing resource. A request for a copy does so
    only while that resource is an unfinished copy of the same `source`. `name` defaults to `APP-PROVIDER`.
    `extensions` are added to those of the source. With any, the appliance is dedicated.
    """

    provider: NameStr
    name: NameStr = ""
    variable: NameStr = ""
    is_dedicated: bool = False
    memory_bytes: int = 0
    volume_bytes: int = 0
    source: CopySource | None = None
    is_cache: bool | msgspec.UnsetType = msgspec.UNSET
    extensions: ExtensionNames | msgspec.UnsetType = msgspec.UNSET


class NewAttachment(msgspec.Struct, frozen=True, kw_only=True):
    """A request to attach a resource as `variable`, by default the provider's usual one.

    A resource that holds that variable stays attached under a variable derived from its name, if `may_displace` is set.
    """

    variable: NameStr = ""
    may_displace: bool = False


class ApplianceResize(msgspec.Struct, frozen=True, kw_only=True):
    """A request to change the limits of a resource's appliance. 0 keeps a value. Volumes can only grow."""

    memory_bytes: int = 0
    volume_bytes: int = 0


class NewRecovery(msgspec.Struct, frozen=True, kw_only=True):
    """A request to refill a lost server from its newest backup, or the newest one at or before `target_at`."""

    target_at: float = 0


class NewResourceJob(msgspec.Struct, frozen=True, kw_only=True):
    """A request for a client job. `dump` writes to standard output. `load` reads standard input or `source_url`.

    `observe` starts detached. When it is stopped, it logs what was done to the tables (`controller.model.rehearsals`).
    `load` holds the app's lock like a migration, unless `is_app_locked` says that the caller already holds it.
    Only a cluster admin with access to secrets may say that.
    `source_database` selects one database of a dump that has several.
    A `console` that `is_read_only` logs in with the database's read-only login, which is created if it is missing.
    """

    operation: Literal["console", "diagnose", "dump", "load", "observe"]
    args: ArgumentList = ()
    source_url: LineStr = ""
    source_database: NameStr | msgspec.UnsetType = msgspec.UNSET
    replaces_data: bool = False
    has_tty: bool = False
    term: NameStr = ""
    rows: int = 24
    columns: int = 80
    is_app_locked: bool | msgspec.UnsetType = msgspec.UNSET
    is_read_only: bool | msgspec.UnsetType = msgspec.UNSET

    @property
    def takes_app_lock(self) -> bool:
        return self.operation == "load" and self.is_app_locked is not True


class MemberInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A member of an appliance. Its `role` is a `MemberRole`, `lagging` or `down`."""

    number: int
    host_id: str
    role: str
    volume_used_percent: int = 0
    outdated_at: float | msgspec.UnsetType = msgspec.UNSET
    """When a replica of Valkey that can still be promoted fell behind."""


ResourceState = Literal["provisioning", "copying", "ready", "unavailable", "failed", "removed"]


class ResourceInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a resource, without its credentials.

    `message` gives the progress while it is `provisioning` or `copying`, and the reason if it is `unavailable` or
    `failed`. Otherwise it is the appliance's `waiting_reason`. `attachments` maps app names to variables. `guarantee`
    describes the failures that it tolerates.
    """

    name: str
    provider: str
    state: ResourceState
    message: str = ""
    appliance: str
    is_dedicated: bool
    is_cache: bool | msgspec.UnsetType = msgspec.UNSET
    extensions: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    has_reader: bool | msgspec.UnsetType = msgspec.UNSET
    attachments: dict[str, str] = {}
    members: tuple[MemberInfo, ...] = ()
    guarantee: str = ""
    memory_bytes: int
    volume_bytes: int
    connections_max: int = 0
    is_rotating: bool = False
    write_error: str = ""
    """Why its running server accepts no writes. It is still `ready`, because a dump or a console may work."""
    copy_notice: str | msgspec.UnsetType = msgspec.UNSET
    """Why it was filled in another way than requested."""
    remedies: tuple[Remedy, ...] | msgspec.UnsetType = msgspec.UNSET
    """In the response to an attachment that may displace a resource, how to switch the apps that still use that one."""
    expires_in_s: float = 0
    created_at: float = 0


class ReaderAccess(msgspec.Struct, frozen=True, kw_only=True):
    """The URL of a database's read-only login, with its password."""

    url: str


class DumpFailure(msgspec.Struct, frozen=True):
    """Why the test restore of one database failed.

    The job that tests it, the stored result and the API of 1.x all give this as one string that starts with a tag.
    """

    reason: str
    is_unreadable: bool = False
    is_unloadable: bool = False

    @classmethod
    def decode(cls, tagged: str) -> DumpFailure:
        if tagged.startswith(UNREADABLE_DATA_TAG):
            return cls(tagged.removeprefix(UNREADABLE_DATA_TAG), is_unreadable=True)
        if tagged.startswith(UNLOADABLE_DUMP_TAG):
            return cls(tagged.removeprefix(UNLOADABLE_DUMP_TAG), is_unloadable=True)
        return cls(tagged)


class BackupReport(msgspec.Struct, frozen=True, kw_only=True):
    """The backups of a resource's appliance.

    `destination` names the nodes or the bucket. `shares_disk` is set if one node has all copies of data and backups.
    If `oldest_backup_at` precedes the first of `backups`, the WAL archive has a gap between the two.
    """

    destination: str
    shares_disk: bool = False
    is_in_bucket: bool = False
    is_in_kit: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether a recovery kit holds the keys of the backups."""
    backups: tuple[StoredBackup, ...] = ()
    oldest_backup_at: float = 0
    restorable_until_at: float = 0
    error: str = ""
    verified_at: float = 0
    verification_error: str = ""
    verification_start_error: str = ""
    dump_error: str = ""
    """Why the test restore could not load this database's dump."""
    is_backup_pending: bool = False
    is_verification_pending: bool = False
    earlier_windows: tuple[RecoveryWindow, ...] | msgspec.UnsetType = msgspec.UNSET
    """What can be restored from before a gap or a change of destination."""


class BackupKey(msgspec.Struct, frozen=True, kw_only=True):
    """What pgBackRest or restic needs to read a repository in S3 without the cluster, except the bucket's own keys.

    `contents` describes each database or volume in it. `path` is its key prefix in the bucket.
    """

    contents: tuple[str, ...]
    bucket_url: str
    region: str
    path: str
    passphrase: str

    def __repr__(self) -> str:
        return f"BackupKey({self.path!r})"


def engine_command(provider: str) -> str:
    """Return the subcommand of `flynn` for a provider's resources."""
    return "pg" if provider == "postgres" else provider


def recover_args(provider: str) -> str:
    """Return the arguments of the `flynn` command that replaces a lost server from its backups."""
    return "pg restore --at latest" if provider == "postgres" else f"{provider} recover"


def format_time(timestamp_s: float) -> str:
    """Format a Unix time as `2026-11-23T08:18:38Z`, which `restore --at` accepts without quoting."""
    return f"{datetime.fromtimestamp(timestamp_s, UTC):%Y-%m-%dT%H:%M:%SZ}"
