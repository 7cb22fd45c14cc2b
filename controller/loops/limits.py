"""Measure the limits of the cluster, its teams and its apps, and publish their warnings. Runs in the leader."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import chain

from controller import tables
from controller.model.cron import SCHEDULES_MAX
from controller.model.forks import ForkKind
from controller.model.formations import PROCESS_COUNT_MAX
from controller.state.admission import usage
from controller.state.domains import ALIAS_NODES_MAX, PLACEHOLDER_DOMAINS
from controller.state.fleet.observed import Fleet
from controller.state.fleet.ports import PortReservations
from controller.state.provisioning import ROUTES_PER_APP_MAX
from controller.state.record_check import RecordCheck
from controller.state.resources.records import is_visible
from controller.state.review_apps import REVIEW_APPS_MAX
from discovery.client import Store
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from hostd.limits import LIMIT_CHECK_INTERVAL_S, Limit, LimitReading, LimitWarnings
from hostd.problems import publish_problems
from hostd.tables import NODES, VOLUMES
from hostd.types.network import INTERNAL_ROUTER_PORTS
from router.routes import AUTOMATIC_PORTS
from router.tables import LOAD_REPORTS, ROUTES, SETTINGS
from router.types import REPORTED_SERVICES_MAX, UDP_ROUTES_MAX

_CLUSTER = "The cluster"
_KIB = 1024
_ROUTE_LIMITS = {"http": Limit.APP_HTTP_ROUTES, "tcp": Limit.APP_TCP_ROUTES, "udp": Limit.APP_UDP_ROUTES}
APP_MAXIMA = {
    **{limit: ROUTES_PER_APP_MAX[kind] for kind, limit in _ROUTE_LIMITS.items()},
    Limit.APP_RECORDS: usage.APP_STORE_MAX_BYTES // _KIB,
    Limit.APP_JOBS: usage.APP_BUDGETS["job_count"][0],
    Limit.APP_TYPE_JOBS: PROCESS_COUNT_MAX,
    Limit.APP_ONE_OFF_JOBS: usage.APP_BUDGETS["one_off_count"][0],
    Limit.APP_SCHEDULES: SCHEDULES_MAX,
    Limit.APP_VOLUMES: usage.APP_BUDGETS["volume_count"][0],
    Limit.APP_RESOURCES: usage.APP_DATABASES_MAX,
    Limit.APP_REVIEW_APPS: REVIEW_APPS_MAX,
}


class ClusterLimitCheck:
    """The limit warnings of one leader term. All readings come from caches that the leader already has."""

    def __init__(
        self, store: Store, informers: Informers, fleet: Fleet, ports: PortReservations, records: RecordCheck
    ) -> None:
        self._store = store
        self._informers = informers
        self._fleet = fleet
        self._ports = ports
        self._records = records
        self._warnings = LimitWarnings()

    def start(self, supervisor: Supervisor) -> None:
        """Measure periodically, because almost every write changes a reading."""
        supervisor.every("limit warnings", LIMIT_CHECK_INTERVAL_S, self._check)

    async def _check(self) -> None:
        await self._informers.wait_synced(tables.APPS, tables.TEAMS, tables.APPLIANCES, ROUTES, LOAD_REPORTS)
        await self._informers.wait_synced(
            NODES, SETTINGS, VOLUMES, tables.SCHEDULES, tables.RESOURCES, tables.MEMBER_REPORTS
        )
        await self._ports.refresh()
        readings = chain(
            self._cluster_readings(), self._team_readings(), self._session_readings(), self._app_readings()
        )
        await publish_problems(self._store, "limits/cluster", self._warnings.update(readings))

    def _cluster_readings(self) -> Iterator[LimitReading]:
        ports, routes = self._ports, self._informers.of(ROUTES).readable.values()
        yield LimitReading(Limit.APP_PORTS, _CLUSTER, ports.total_count - ports.free_count, ports.total_count)
        server_count = len(self._informers.of(tables.APPLIANCES).revisions)
        yield LimitReading(Limit.DATABASE_SERVERS, _CLUSTER, server_count, len(INTERNAL_ROUTER_PORTS))
        tcp_ports = {route.port for route in routes if route.kind == "tcp" and route.port in AUTOMATIC_PORTS}
        yield LimitReading(Limit.TCP_ROUTE_PORTS, _CLUSTER, len(tcp_ports), len(AUTOMATIC_PORTS))
        yield LimitReading(Limit.UDP_ROUTES, _CLUSTER, sum(route.kind == "udp" for route in routes), UDP_ROUTES_MAX)
        for report in self._informers.of(LOAD_REPORTS).readable.values():
            yield LimitReading(Limit.REPORTED_SERVICES, _CLUSTER, len(report.services), REPORTED_SERVICES_MAX)
        settings = self._informers.of(SETTINGS).readable.get("")
        if settings and settings.domain in PLACEHOLDER_DOMAINS:  # With another domain, no URL needs these names.
            node_count = sum(not node.is_superseded for node in self._informers.of(NODES).readable.values())
            yield LimitReading(Limit.ALIAS_NODES, _CLUSTER, node_count, ALIAS_NODES_MAX)

    def _team_readings(self) -> Iterator[LimitReading]:
        for team in self._informers.of(tables.TEAMS).readable.values():
            holder = f"Team {team.name}"
            stored_bytes, listed_bytes = self._records.team_bytes(team.id)
            yield LimitReading(Limit.TEAM_RECORDS, holder, stored_bytes // _KIB, usage.TEAM_STORE_MAX_BYTES // _KIB)
            yield LimitReading(
                Limit.TEAM_LISTED_RECORDS, holder, listed_bytes // _KIB, usage.TEAM_LISTED_MAX_BYTES // _KIB
            )

    def _session_readings(self) -> Iterator[LimitReading]:
        """Yield what the primaries report. A shared server's total belongs to no app, so tenants do not see it."""
        servers, apps = self._informers.of(tables.APPLIANCES).readable, self._informers.of(tables.APPS).readable
        usages = {
            (name.partition("/")[0], item.database): item
            for name, report in self._informers.of(tables.MEMBER_REPORTS).readable.items()
            for item in report.session_usage or ()
        }
        for resource in self._informers.of(tables.RESOURCES).readable.values():
            server = servers.get(resource.appliance)
            if server is None:
                continue
            app_names = [apps[app_id].name for app_id in resource.attachments if app_id in apps]
            holder, app = f"Database {resource.name}", app_names[0] if len(app_names) == 1 else ""
            if login := usages.get((server.id, resource.database.name)):
                yield LimitReading(Limit.LOGIN_SESSIONS, holder, login.used, login.maximum, app)
            if server.is_shared:
                holder, app = f"The shared server {server.name}", ""
            elif resource.database.connections_max:  # The login's limit is reached first.
                continue
            if total := usages.get((server.id, "")):
                yield LimitReading(Limit.SERVER_SESSIONS, holder, total.used, total.maximum, app)

    def _app_readings(self) -> Iterator[LimitReading]:
        apps, counts = self._informers.of(tables.APPS).readable, Counter(self._counted_objects())
        for group, count in Counter(job.group for job in self._fleet.jobs.values()).items():
            counts[Limit.APP_JOBS, group.app_id] += count
            if group.type:
                counts[Limit.APP_TYPE_JOBS, group.app_id] = max(count, counts[Limit.APP_TYPE_JOBS, group.app_id])
            else:
                counts[Limit.APP_ONE_OFF_JOBS, group.app_id] += count
        for app_id in apps:
            counts[Limit.APP_RECORDS, app_id] = self._records.stored_bytes(app_id) // _KIB
        for (limit, app_id), count in counts.items():
            if app := apps.get(app_id):
                yield LimitReading(limit, f"App {app.name}", count, APP_MAXIMA[limit], app.name)

    def _counted_objects(self) -> Iterator[tuple[Limit, str]]:
        """Yield a limit and an app's ID for each record that counts towards that limit."""
        informers = self._informers
        for route in informers.of(ROUTES).readable.values():
            yield _ROUTE_LIMITS[route.kind], route.owner
        for schedule in informers.of(tables.SCHEDULES).readable.values():
            yield Limit.APP_SCHEDULES, schedule.app_id
        for volume in informers.of(VOLUMES).readable.values():
            yield Limit.APP_VOLUMES, volume.app_id
        for resource in filter(is_visible, informers.of(tables.RESOURCES).readable.values()):
            for app_id in resource.attachments or [resource.last_app_id]:
                yield Limit.APP_RESOURCES, app_id
        for app in informers.of(tables.APPS).readable.values():
            if app.fork_kind is ForkKind.REVIEW:
                yield Limit.APP_REVIEW_APPS, app.parent_id
