"""Turn the records of a backup into those of a drill: a copy that does not act on the outside world by itself.

A drill lacks the records that cause such actions. No daemon has to know about it, and a reboot changes nothing.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Any

from msgspec.structs import replace

from controller import tables
from controller.admin.backup.selection import BackupRecord
from controller.model.names import is_web
from controller.model.releases import ProcessType
from controller.state.bucket import read_bucket
from discovery.client import Store
from discovery.kit.table import Table
from discovery.types import Delete
from discovery.wire.errors import Conflict
from hostd.tables import APP_LOG_DRAINS, CLUSTER_LOG_DRAINS, DRILL
from router.tables import ACME_SETTINGS, ACME_STATUSES, ROUTES

_DATABASE_PORTS = frozenset({1433, 3306, 5432, 5672, 6379, 9200, 11211, 27017})
"""SQL Server, MySQL, PostgreSQL, AMQP, Redis, Elasticsearch, memcached and MongoDB."""
_CLUSTER_TABLES: Sequence[Table[Any]] = (tables.ALERT_CHANNELS, CLUSTER_LOG_DRAINS, ACME_SETTINGS, ACME_STATUSES)
_OMITTED_TABLES: Sequence[Table[Any]] = (
    *_CLUSTER_TABLES,
    APP_LOG_DRAINS,
    tables.SCHEDULES,
    *(tables.SOURCES, tables.WEBHOOK_QUEUES),  # A delivery reports its status to the forge.
    tables.FORGE_CONNECTIONS,  # A new app would create a hook in the real repository.
    # These could start workers.
    *(tables.FORMATIONS, tables.AUTOSCALE_RULES, tables.DEPLOYMENTS, tables.DEPLOYMENT_LOCKS, tables.DEPLOYMENT_EVENTS),
)


def drill_records(records: Sequence[BackupRecord]) -> list[BackupRecord]:
    """Return the records for a drill. Keys of unknown tables are omitted, because their effect is unknown."""
    kept = [record for record in records if tables.CATALOG.table_of(record.key) not in (None, *_OMITTED_TABLES)]
    return [*kept, *_formations_without_workers(records)]


def _formations_without_workers(records: Sequence[BackupRecord]) -> Iterator[BackupRecord]:
    """Yield the formation of each app's current release, as it was before any unfinished deployment."""
    formations, releases = tables.FORMATIONS.decode_all(records).readable, tables.RELEASES.decode_all(records).readable
    routed_services = {route.service for route in ROUTES.decode_all(records).readable.values()}
    counts_before_deployment = {
        f"{deployment.app_id}/{deployment.old_release_id}": deployment.old_processes
        for deployment in tables.DEPLOYMENTS.decode_all(records).readable.values()
        if deployment.status in ("pending", "running")
    }
    for app in tables.APPS.decode_all(records).readable.values():
        name = f"{app.id}/{app.release_id}"
        if name not in formations or name not in releases:
            continue
        counts = formations[name].processes | counts_before_deployment.get(name, {})
        server_counts = {
            type: counts[type]
            for type, process in releases[name].processes.items()
            if type in counts and (is_web(type) or _is_server(process, routed_services))
        }
        formation = replace(formations[name], processes=server_counts)
        yield BackupRecord(tables.FORMATIONS.key(name), tables.FORMATIONS.encode(formation))


def _is_server(process: ProcessType, routed_services: Collection[str]) -> bool:
    """Return whether a process has a route or is a database. A port is no evidence, because many workers have one."""
    return any(port.service in routed_services or port.target in _DATABASE_PORTS for port in process.ports)


async def check_no_bucket(store: Store) -> None:
    """Raise `Conflict` if the cluster has a bucket, to which a drill would write its blobs and backups."""
    if bucket := await read_bucket(store):
        raise Conflict(f"this cluster writes to {bucket.url}, so it cannot run a drill", hint="use a new cluster")


async def mark_as_drill(store: Store, source: str) -> None:
    """Mark the cluster, and delete the settings that an earlier restore may have left on it."""
    await store.txn([], [Delete(table.prefix, is_prefix=True) for table in _CLUSTER_TABLES])
    await DRILL.put(store, "", source)
