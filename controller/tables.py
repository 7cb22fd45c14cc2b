"""The store tables of the controller, git-receive and the bootstrap.

`CATALOG` includes the tables of the lower packages, so it describes every key that the platform stores. A record's name
is the ID of its owner or its own ID, unless a docstring says otherwise.
"""

from __future__ import annotations

import router.tables
from controller.model.alerts import Alert, AlertChannel, NodeList, Problem
from controller.model.apps import App, BundleChain, DeletedApp, ParkedRecord, PortReservation, RestoreJournal
from controller.model.audit import SegmentSummary, unpack_entries
from controller.model.auth import AccessToken, Team, User
from controller.model.builds import BuildOutcome, StoredUpload
from controller.model.catalog import InstalledTemplate
from controller.model.changes import AppHold, ChangeEvent, ChangeJournal, StoredChange, StoredUndo
from controller.model.ci import DeliveryQueue, StoredSource
from controller.model.cluster import BlobKey, ClusterCa, StoredRegistry, bucket_of
from controller.model.cron import Schedule
from controller.model.deployments import Deployment, DeploymentEvent
from controller.model.events import Event
from controller.model.forges import ForgeConnection
from controller.model.forks import StoredFork
from controller.model.formations import AutoscaleRule, Formation
from controller.model.history import StoredHistory
from controller.model.projects import ProjectSettings
from controller.model.quotas import JobMaximum, Quota
from controller.model.recovery_kit import KitSettings, KitStatus
from controller.model.rehearsals import RehearsalReport, RehearsalRule
from controller.model.release_feed import FeedSettings, FeedStatus
from controller.model.releases import Artifact, Release
from controller.model.resources import (
    Appliance,
    ApplianceConfig,
    BackupHistory,
    CopySet,
    Database,
    DatabaseStatus,
    ImageStatus,
    MemberReport,
    PatroniConfig,
    PatroniMember,
    RecoveryWindow,
    Resource,
    SeedReport,
    VolumeBackupPolicy,
)
from controller.model.restore_points import KeptMigration, PositionRequest, RestorePoint, StoppedApp
from controller.model.signin import (
    CheckedPassword,
    OfferedFactor,
    OidcProvider,
    OidcRequest,
    PendingLogin,
    StoredLink,
    UserCredentials,
)
from controller.model.ssh_keys import SshKey
from controller.model.volume_backups import VolumeBackupState
from discovery.kit.stored_task import StoredTask
from discovery.kit.table import CUSTOM, INCLUDE, OMIT, Owner, Table, TableCatalog, check_name

CATALOG = TableCatalog(router.tables.CATALOG)


def _check_fence_vote(text: str) -> None:
    if text not in ("", "revoke", "cancel"):
        raise ValueError("expected an empty vote or a decision")


# The desired state. It shares one prefix with the volumes and the sleep states, so that one watch covers it.
APPS = CATALOG.add(Table("/controller/desired/apps/", App, owner=Owner.APP, backup=INCLUDE))
FORMATIONS = CATALOG.add(Table("/controller/desired/formations/", Formation, owner=Owner.APP, backup=INCLUDE))
"""By `APP_ID/RELEASE_ID`."""
DEPLOYMENTS = CATALOG.add(Table("/controller/desired/deployments/", Deployment, owner=Owner.DEPLOYMENT, backup=INCLUDE))
TOMBSTONES = CATALOG.add(Table("/controller/desired/deleted/", float, owner=Owner.APP, backup=OMIT))
"""When an app was purged. The record is kept until the app has been cleaned up."""
TRASH = CATALOG.add(Table("/controller/desired/trash/", DeletedApp, owner=Owner.APP, backup=OMIT))
"""Deleted apps that can be restored."""
ROUTE_MOVES = CATALOG.add(
    Table("/controller/desired/route_moves/", bytes, owner=Owner.APP, backup=INCLUDE, is_json=False)
)
"""A record exists until the routes of a deleted or restored app have been moved."""
SCHEDULES = CATALOG.add(Table("/controller/desired/schedules/", Schedule, owner=Owner.APP, backup=INCLUDE))
"""By `APP_ID/NAME`."""
AUTOSCALE_RULES = CATALOG.add(Table("/controller/desired/autoscaling/", AutoscaleRule, owner=Owner.APP, backup=INCLUDE))
"""By `APP_ID/PROCESS_TYPE`."""
RESOURCE_ENV = CATALOG.add(
    Table("/controller/desired/resource_env/", dict[str, str], owner=Owner.APP, backup=OMIT, is_derived=True)
)
"""The variables that an app's resources set. They take precedence over its release's."""

# Apps and releases
APP_NAMES = CATALOG.add(
    Table("/controller/app_names/", str, owner=Owner.CLUSTER, backup=INCLUDE, is_json=False, check=check_name)
)
"""By name, the ID of the app that has or has reserved it."""
ARTIFACTS = CATALOG.add(Table("/controller/artifacts/", Artifact, owner=Owner.CLUSTER, backup=INCLUDE))
RELEASES = CATALOG.add(Table("/controller/releases/", Release, owner=Owner.APP, backup=INCLUDE))
"""By `APP_ID/RELEASE_ID`."""
RELEASE_NUMBERS = CATALOG.add(Table("/controller/release_numbers/", int, owner=Owner.APP, backup=INCLUDE))
RELEASE_OUTCOMES = CATALOG.add(
    Table("/controller/release_outcomes/", str, owner=Owner.APP, backup=INCLUDE, is_derived=True)
)
"""By `APP_ID/RELEASE_ID/served` or `APP_ID/RELEASE_ID/failed`. The latter holds the error."""
REHEARSALS = CATALOG.add(Table("/controller/rehearsals/", RehearsalReport, owner=Owner.APP, backup=INCLUDE))
"""By `APP_ID/RELEASE_ID`."""
REHEARSAL_RULES = CATALOG.add(Table("/controller/rehearsal_rules/", RehearsalRule, owner=Owner.APP, backup=INCLUDE))
RESTORE_POINTS = CATALOG.add(Table("/controller/restore_points/", RestorePoint, owner=Owner.APP, backup=OMIT))
"""By `APP_ID/RELEASE_ID`, followed by `.RANK` for a further point of that release. A point is removed with its
release. It needs the WAL, which only a recovery kit has."""
KEPT_MIGRATIONS = CATALOG.add(
    Table("/controller/kept_migrations/", KeptMigration, owner=Owner.APP, backup=OMIT, is_derived=True)
)
"""By the ID of the app that has the problem `migration-kept`."""
STOPPED_APPS = CATALOG.add(Table("/controller/stopped_apps/", StoppedApp, owner=Owner.APP, backup=INCLUDE))
"""The apps that a rollback with data has stopped. The leader starts one again if that change has ended."""
HISTORIES = CATALOG.add(Table("/controller/histories/", StoredHistory, owner=Owner.APP, backup=OMIT, is_derived=True))
"""Which release, databases and volumes served at each time."""
DEPLOYMENT_LOCKS = CATALOG.add(
    Table("/controller/deploying/", str, owner=Owner.APP, backup=INCLUDE, is_json=False, check=check_name)
)
"""The ID of the app's running deployment."""
DEPLOYMENT_EVENTS = CATALOG.add(
    Table("/controller/deployment_events/", DeploymentEvent, owner=Owner.DEPLOYMENT, backup=INCLUDE)
)
EVENTS = CATALOG.add(Table("/controller/events/", Event, owner=Owner.CLUSTER, backup=OMIT))
"""By `MICROSECONDS-RANDOM`."""
PARKED = CATALOG.add(Table("/controller/parked/", ParkedRecord, owner=Owner.APP, backup=INCLUDE))
"""A deleted app's routes and certificates, by the app's ID followed by their original key."""
TASKS = CATALOG.add(Table("/controller/tasks/", StoredTask, owner=Owner.CLUSTER, backup=OMIT))
"""By `KIND/ID`. A task outlives its app, so that its job is still stopped, and is removed after it has ended."""
RESTORE_JOURNALS = CATALOG.add(Table("/controller/restoring/", RestoreJournal, owner=Owner.APP, backup=OMIT))
WAITING_REASONS = CATALOG.add(
    Table("/controller/waiting/", dict[str, str], owner=Owner.APP, backup=OMIT, is_derived=True)
)
"""Why an app's jobs cannot start, by process type. The records end with the leader's lease."""
PORT_RESERVATIONS = CATALOG.add(Table("/ports/", PortReservation, owner=Owner.CLUSTER, backup=OMIT))
"""By first port. They describe the routers of this cluster only."""
REGISTRIES = CATALOG.add(
    Table("/controller/registries", dict[str, StoredRegistry], owner=Owner.CLUSTER, backup=INCLUDE)
)
CLUSTER_CA = CATALOG.add(Table("/controller/cluster_ca", ClusterCa, owner=Owner.CLUSTER, backup=INCLUDE))
"""The CA for routed names. Deleting the record replaces the CA."""
INSTALLED_TEMPLATES = CATALOG.add(Table("/controller/templates/", InstalledTemplate, owner=Owner.APP, backup=INCLUDE))
"""Each app of a project has a copy, so that the generated passwords last as long as any data that needs them."""
PROJECT_SETTINGS = CATALOG.add(Table("/controller/project_settings/", ProjectSettings, owner=Owner.APP, backup=INCLUDE))
"""Each app of a project has a copy, for the same reason."""
FORKS = CATALOG.add(Table("/controller/forks/", StoredFork, owner=Owner.APP, backup=OMIT))
"""By the ID of the fork's first app."""

# Changes, by ID. A change can concern several apps, or one that does not exist yet.
CHANGES = CATALOG.add(Table("/controller/changes/records/", StoredChange, owner=Owner.CLUSTER, backup=OMIT))
CHANGE_INPUTS = CATALOG.add(
    Table("/controller/changes/inputs/", bytes, owner=Owner.CLUSTER, backup=OMIT, is_json=False)
)
"""The request, with its secrets. It is deleted when the change ends."""
CHANGE_JOURNALS = CATALOG.add(Table("/controller/changes/journals/", ChangeJournal, owner=Owner.CLUSTER, backup=OMIT))
CHANGE_UNDOS = CATALOG.add(Table("/controller/changes/undos/", StoredUndo, owner=Owner.CLUSTER, backup=OMIT))
"""By `CHANGE_ID/NUMBER`, in the order of their steps. They are deleted when the change ends."""
CHANGE_BUILDS = CATALOG.add(Table("/controller/changes/builds/", BuildOutcome, owner=Owner.CLUSTER, backup=OMIT))
"""The results of a running change's builds, by `CHANGE_ID/` and a digest of the source."""
CHANGE_EVENTS = CATALOG.add(Table("/controller/changes/events/", ChangeEvent, owner=Owner.CLUSTER, backup=OMIT))
"""By `CHANGE_ID/NUMBER`."""
APP_HOLDS = CATALOG.add(Table("/controller/changes/holds/", AppHold, owner=Owner.CLUSTER, backup=OMIT))
"""By a random ID and with a lease, or by `CHANGE_ID/APP_ID` for an app that a running change has created."""

# Users and sign-in
AUTH_VERSION = CATALOG.add(Table("/controller/auth/version", str, owner=Owner.CLUSTER, backup=INCLUDE, is_derived=True))
"""It sorts last under its prefix, so a restore writes it after the records that controllers must reload."""
USERS = CATALOG.add(Table("/controller/auth/users/", User, owner=Owner.USER, backup=INCLUDE))
TEAMS = CATALOG.add(Table("/controller/auth/teams/", Team, owner=Owner.TEAM, backup=INCLUDE))
TOKENS = CATALOG.add(Table("/controller/auth/tokens/", AccessToken, owner=Owner.USER, backup=INCLUDE))
SHARED_VARIABLES = CATALOG.add(Table("/controller/shared_variables/", dict[str, str], owner=Owner.TEAM, backup=INCLUDE))
"""Those of the apps without a team are named `no-team`."""
SSH_KEYS = CATALOG.add(Table("/controller/ssh_keys/", SshKey, owner=Owner.CLUSTER, backup=INCLUDE))
"""By fingerprint, without colons."""
CREDENTIALS = CATALOG.add(Table("/controller/signin/credentials/", UserCredentials, owner=Owner.USER, backup=INCLUDE))
OIDC_PROVIDER = CATALOG.add(Table("/controller/signin/oidc", OidcProvider, owner=Owner.CLUSTER, backup=INCLUDE))
SETUP_LINKS = CATALOG.add(
    Table("/controller/signin/links/", StoredLink, owner=Owner.CLUSTER, backup=OMIT, is_derived=True)
)
"""By slot, under a lease."""
SIGNIN_ATTEMPTS = CATALOG.add(Table("/controller/signin/attempts/", int, owner=Owner.CLUSTER, backup=OMIT))
"""By `LIMIT/SUBJECT_DIGEST`, under a lease."""

# Sign-in tickets, by the digest of their secret and under a lease
RECENT_SIGNINS = CATALOG.add(Table("/controller/signin/tickets/recent/", bool, owner=Owner.CLUSTER, backup=OMIT))
CLI_LOGINS = CATALOG.add(Table("/controller/signin/tickets/cli/", PendingLogin, owner=Owner.CLUSTER, backup=OMIT))
CLI_APPROVALS = CATALOG.add(Table("/controller/signin/tickets/cli_approval/", str, owner=Owner.CLUSTER, backup=OMIT))
FACTOR_OFFERS = CATALOG.add(Table("/controller/signin/tickets/offer/", OfferedFactor, owner=Owner.CLUSTER, backup=OMIT))
CHECKED_PASSWORDS = CATALOG.add(
    Table("/controller/signin/tickets/password/", CheckedPassword, owner=Owner.CLUSTER, backup=OMIT)
)
PASSKEY_CHALLENGES = CATALOG.add(Table("/controller/signin/tickets/passkey/", bytes, owner=Owner.CLUSTER, backup=OMIT))
OIDC_REQUESTS = CATALOG.add(Table("/controller/signin/tickets/oidc/", OidcRequest, owner=Owner.CLUSTER, backup=OMIT))

# The audit log, by `PARTITION/NAME`. Batches and segments are compressed lists of `AuditEntry`.
AUDIT_BATCHES = CATALOG.add(
    Table("/controller/audit/batches/", bytes, owner=Owner.CLUSTER, backup=INCLUDE, is_json=False, check=unpack_entries)
)
AUDIT_SEGMENTS = CATALOG.add(
    Table(
        "/controller/audit/segments/", bytes, owner=Owner.CLUSTER, backup=INCLUDE, is_json=False, check=unpack_entries
    )
)
AUDIT_INDEX = CATALOG.add(Table("/controller/audit/index/", SegmentSummary, owner=Owner.CLUSTER, backup=INCLUDE))

# Sources, attempts to deploy, and alerts
SOURCES = CATALOG.add(Table("/controller/webhooks/", StoredSource, owner=Owner.APP, backup=INCLUDE))
FORGE_CONNECTIONS = CATALOG.add(
    Table("/controller/forge_connections/", dict[str, ForgeConnection], owner=Owner.TEAM, backup=INCLUDE)
)
"""A team's connections by their host. Those of the apps without a team are named `no-team`."""
WEBHOOK_QUEUES = CATALOG.add(Table("/controller/webhook_queues/", DeliveryQueue, owner=Owner.APP, backup=INCLUDE))
WEBHOOK_OUTPUTS = CATALOG.add(
    Table("/controller/webhook_outputs/", str, owner=Owner.APP, backup=OMIT, is_json=False, is_derived=True)
)
"""The end of each attempt's log, by `APP_ID/DELIVERY_NUMBER`. It changes every second of a build, so no kit has it."""
ALERT_CHANNELS = CATALOG.add(Table("/controller/alert_channels/", AlertChannel, owner=Owner.CLUSTER, backup=INCLUDE))
"""By name."""
CURRENT_PROBLEMS = CATALOG.add(
    Table("/controller/monitor/problems/", Problem, owner=Owner.CLUSTER, backup=OMIT, is_derived=True)
)
ALERTS = CATALOG.add(Table("/controller/monitor/alerts/", Alert, owner=Owner.CLUSTER, backup=OMIT, is_derived=True))
"""By `CHANNEL_ID/PROBLEM_ID`."""
NODE_LIST = CATALOG.add(Table("/controller/monitor/nodes", NodeList, owner=Owner.CLUSTER, backup=OMIT, is_derived=True))

# Resources and volume backups
INVENTORY_VERSION = CATALOG.add(
    Table("/controller/inventory/version", bytes, owner=Owner.CLUSTER, backup=OMIT, is_json=False)
)
"""Its revision changes with every change of the resources, appliances or volume policies."""
RESOURCES = CATALOG.add(Table("/controller/inventory/resources/", Resource, owner=Owner.CLUSTER, backup=CUSTOM))
"""By name."""
APPLIANCES = CATALOG.add(Table("/controller/inventory/appliances/", Appliance, owner=Owner.CLUSTER, backup=CUSTOM))
"""By name."""
VOLUME_POLICIES = CATALOG.add(
    Table("/controller/inventory/volume_policies/", VolumeBackupPolicy, owner=Owner.APP, backup=CUSTOM, separator=".")
)
"""By `APP_ID.NAME`."""
VOLUME_BACKUP_OPT_OUTS = CATALOG.add(
    Table("/controller/volume_backup_opt_outs/", bytes, owner=Owner.APP, backup=INCLUDE, separator=".", is_json=False)
)
"""By `APP_ID.NAME`. The volume's backups were disabled once, so they are never enabled by default."""
VOLUME_BACKUPS = CATALOG.add(Table("/controller/volume_backups/", VolumeBackupState, owner=Owner.APP, backup=OMIT))
APPLIANCE_IMAGES = CATALOG.add(
    Table("/controller/appliance_images/", ImageStatus, owner=Owner.CLUSTER, backup=OMIT, is_derived=True)
)
APPLIANCE_CONFIGS = CATALOG.add(
    Table(
        "/appliances/",
        ApplianceConfig,
        owner=Owner.APPLIANCE,
        backup=OMIT,
        name_pattern=r"[^/]+/config",
        is_derived=True,
    )
)
MEMBER_REPORTS = CATALOG.add(
    Table(
        "/appliances/",
        MemberReport,
        owner=Owner.APPLIANCE,
        backup=OMIT,
        name_pattern=r"[^/]+/members/[0-9]{1,9}",
        is_derived=True,
    )
)
DATABASE_STATUSES = CATALOG.add(
    Table(
        "/appliances/",
        dict[str, DatabaseStatus],
        owner=Owner.APPLIANCE,
        backup=OMIT,
        name_pattern=r"[^/]+/databases",
        is_derived=True,
    )
)
"""The statuses of the databases that the appliance's configuration lists. The others use the next two tables."""
DATABASE_CONFIGS = CATALOG.add(
    Table(
        "/appliances/",
        Database,
        owner=Owner.APPLIANCE,
        backup=OMIT,
        name_pattern=r"[^/]+/database_configs/[^/]+",
        is_derived=True,
    )
)
DATABASE_REPORTS = CATALOG.add(
    Table(
        "/appliances/",
        DatabaseStatus,
        owner=Owner.APPLIANCE,
        backup=OMIT,
        name_pattern=r"[^/]+/database_reports/[^/]+",
        is_derived=True,
    )
)
BACKUP_HISTORIES = CATALOG.add(
    Table(
        "/appliances/",
        BackupHistory,
        owner=Owner.APPLIANCE,
        backup=OMIT,
        name_pattern=r"[^/]+/backups",
        is_derived=True,
    )
)
BACKUP_WINDOWS = CATALOG.add(
    Table(
        "/appliances/",
        list[RecoveryWindow],
        owner=Owner.APPLIANCE,
        backup=OMIT,
        name_pattern=r"[^/]+/windows",
        is_derived=True,
    )
)
"""`BackupHistory.earlier_windows`, which are stored apart from that record."""
COPY_SETS = CATALOG.add(
    Table("/appliances/", CopySet, owner=Owner.APPLIANCE, backup=OMIT, name_pattern=r"[^/]+/copies")
)
SEED_REPORTS = CATALOG.add(
    Table("/appliances/", SeedReport, owner=Owner.APPLIANCE, backup=OMIT, name_pattern=r"[^/]+/seed", is_derived=True)
)
POSITION_REQUESTS = CATALOG.add(
    Table(
        "/appliances/",
        PositionRequest,
        owner=Owner.APPLIANCE,
        backup=OMIT,
        name_pattern=r"[^/]+/positions/[^/]+",
        is_derived=True,
    )
)
"""By `APPLIANCE_ID/positions/DATABASE-APP_ID`, while a restore point is being recorded."""
FENCE_VOTES = CATALOG.add(
    Table(
        "/appliances/",
        str,
        owner=Owner.APPLIANCE,
        backup=OMIT,
        name_pattern=r"[^/]+/fences/.+",
        is_json=False,
        check=_check_fence_vote,
    )
)

# Patroni writes these. A backup holds only the keys of clusters that are not appliances.
PATRONI_LEADERS = CATALOG.add(
    Table(
        "/patroni/",
        str,
        owner=Owner.APPLIANCE,
        backup=INCLUDE,
        name_pattern=r"[^/]+/leader",
        is_json=False,
        check=check_name,
    )
)
PATRONI_MEMBERS = CATALOG.add(
    Table(
        "/patroni/",
        PatroniMember,
        owner=Owner.APPLIANCE,
        backup=INCLUDE,
        name_pattern=r"[^/]+/members/.+",
        is_derived=True,
    )
)
PATRONI_CONFIGS = CATALOG.add(
    Table("/patroni/", PatroniConfig, owner=Owner.APPLIANCE, backup=INCLUDE, name_pattern=r"[^/]+/config")
)
PATRONI = CATALOG.add(
    Table(
        "/patroni/",
        bytes,
        owner=Owner.APPLIANCE,
        backup=INCLUDE,
        name_pattern=r"(?![^/]+/(leader|members/.+|config)$).+",
        is_json=False,
    )
)
"""The keys that only Patroni reads."""

# git-receive
REPOSITORIES = CATALOG.add(Table("/buildpack/repositories/", BundleChain, owner=Owner.APP, backup=INCLUDE))
BLOB_RETENTION = CATALOG.add(Table("/buildpack/retain_blobs", bytes, owner=Owner.CLUSTER, backup=OMIT, is_json=False))
"""While it exists, no blob is deleted, because the blob store may share its prefix with a previous generation."""
PUSH_LOCKS = CATALOG.add(Table("/buildpack/pushes/", bytes, owner=Owner.APP, backup=OMIT, is_json=False))
UPLOADS = CATALOG.add(Table("/controller/uploads/", StoredUpload, owner=Owner.CLUSTER, backup=OMIT))
"""Source archives that a change can build, by `UPLOADER_ID/ID` and under a lease."""
LFS_UPLOADS = CATALOG.add(Table("/buildpack/lfs/", int, owner=Owner.APP, backup=INCLUDE, is_derived=True))
"""By `APP_ID/DIGEST`, the size in bytes."""

# Root's commands
BOOTSTRAP_OUTPUTS = CATALOG.add(
    Table("/bootstrap/", dict[str, str], owner=Owner.CLUSTER, backup=INCLUDE, name_pattern=r"(?!(bucket|restoring)$).+")
)
"""By step ID."""
BUCKET = CATALOG.add(Table("/bootstrap/bucket", dict[str, str], owner=Owner.CLUSTER, backup=OMIT, check=bucket_of))
"""`access` is empty or a `BucketAccess` in JSON. Two clusters that shared it would delete each other's blobs."""
BLOB_KEYS = CATALOG.add(Table("/blobstore/keys/", BlobKey, owner=Owner.CLUSTER, backup=INCLUDE))
"""By random ID, so that a restore adds keys and replaces none. They are never deleted."""
CLUSTER_RESTORE = CATALOG.add(
    Table(
        "/bootstrap/restoring", str, owner=Owner.CLUSTER, backup=OMIT, is_json=False, check=check_name, is_derived=True
    )
)
"""The ID of the backup or the prefix of the kit being restored, and `PREFIX@VERSION@TIME` once apps may start."""
RESTORE_PREFIXES = CATALOG.add(Table("/controller/restore_prefixes", list[str], owner=Owner.CLUSTER, backup=OMIT))
"""The prefixes in the bucket that the attempts of an unfinished restore have created."""
PREVIOUS_SECRETS = CATALOG.add(
    Table("/discoverd/rotation/previous-keys", dict[str, list[str]], owner=Owner.CLUSTER, backup=OMIT)
)
"""For each `gen-random` step, the replaced keys that some job may still be sending."""

PATCHED_LAYERS = CATALOG.add(
    Table("/controller/patched_layers", dict[str, list[str]], owner=Owner.CLUSTER, backup=INCLUDE)
)
"""By image, the digests of the layers that `hostd rebase` has built."""

# The release feed
FEED_SETTINGS = CATALOG.add(Table("/controller/feed/settings", FeedSettings, owner=Owner.CLUSTER, backup=INCLUDE))
"""Without this record, nothing contacts a feed."""
FEED_STATUS = CATALOG.add(
    Table("/controller/feed/status", FeedStatus, owner=Owner.CLUSTER, backup=OMIT, is_derived=True)
)

# The recovery kit
RECOVERY_KIT = CATALOG.add(Table("/controller/kit/settings", KitSettings, owner=Owner.CLUSTER, backup=OMIT))
"""While it exists, the leader writes a recovery kit to the bucket."""
KIT_STATUS = CATALOG.add(Table("/controller/kit/status", KitStatus, owner=Owner.CLUSTER, backup=OMIT, is_derived=True))
KIT_MILESTONES = CATALOG.add(
    Table("/controller/kit/milestones", list[int], owner=Owner.CLUSTER, backup=OMIT, is_derived=True)
)
"""The numbers of the versions that follow a deploy, a database switch or a rotation."""
KIT_REQUEST = CATALOG.add(Table("/controller/kit/request", bytes, owner=Owner.CLUSTER, backup=OMIT, is_json=False))
"""Writing it makes the leader write the whole kit at once."""
KIT_BARRIER = CATALOG.add(Table("/controller/kit/barrier", bytes, owner=Owner.CLUSTER, backup=OMIT, is_json=False))
"""The leader writes it before each version, to confirm its term and to learn when its watch is current."""
KIT_RISK_ACCEPTED = CATALOG.add(Table("/controller/kit/risk_accepted", float, owner=Owner.CLUSTER, backup=INCLUDE))
"""When an administrator accepted that the kit is missing, old or incomplete."""

# Quotas
QUOTAS = CATALOG.add(Table("/controller/quotas/", Quota, owner=Owner.TEAM, backup=INCLUDE))
QUOTA_LOCKS = CATALOG.add(Table("/controller/quota_locks/", bytes, owner=Owner.TEAM, backup=OMIT, is_json=False))
"""A record exists, under a lease, while a change of the team's usage is checked and made."""
JOB_MAXIMUM = CATALOG.add(Table("/controller/job_maximum", JobMaximum, owner=Owner.CLUSTER, backup=INCLUDE))
