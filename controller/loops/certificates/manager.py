"""The leader's task that keeps a certificate on every routed name, and removes the records that are not needed."""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from controller import tables
from controller.model.apps import is_system
from controller.state.certificates import plan
from controller.state.certificates.cluster_ca import ensure_ca, issue_records
from controller.state.desired import DesiredState
from discovery import clock
from discovery.client import Store
from discovery.kit.informer import Informers
from discovery.kit.leased import LeasedRecords
from discovery.kit.supervisor import Supervisor
from hostd.problems import publish_problems
from hostd.tables import PROBLEMS
from hostd.types.conditions import Condition
from router.certificates import Certificates, inline_record, is_record_for
from router.names import covering_names, host_names
from router.routes import Routes, with_placeholders
from router.settings import read_settings
from router.tables import CERTIFICATES, ROUTES, SETTINGS
from router.types import CertificateRecord, EdgeSettings, Route

log = logging.getLogger(__name__)

PASS_INTERVAL_MIN_S = 1.0
"""Changes within this time are handled together, because every pass may start a process."""
PASS_INTERVAL_MAX_S = 600.0
CLOCK_POLL_INTERVAL_S = 60.0
PROBLEMS_SOURCE = "certificates"
"""It has the warnings about shared certificates. Each app has its own record below it."""
PROBLEMS_TTL_S = 180
BATCH_SIZE = 200


class CertificateManager:
    """Reconcile the certificate records with the routes."""

    def __init__(self, store: Store, desired: DesiredState) -> None:
        self._store = store
        self._desired = desired
        self._certificates = Certificates(store)
        self._has_changes = True
        """Whether a change needs a pass over all routes."""
        self._planned_route_names: set[str] = set()
        self._new_route_names: set[str] = set()
        self._inline_domains: set[str] = set()
        self._unconfirmed_records: dict[str, CertificateRecord] = {}
        """The records that were added since the last full pass began, until the watch delivers them."""
        self._reconciled_at = 0.0
        self._next_pass_s = 0.0
        self._warnings: dict[str, list[Condition]] = {}
        """By app ID, which is empty for shared certificates."""
        self._app_problems = LeasedRecords(store, PROBLEMS, PROBLEMS_TTL_S)
        self._removable_since_s: dict[tuple[CertificateRecord, float], float] = {}
        """By record and grace period, when that period began on the monotonic clock."""

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        """Reconcile after every change, and when the calendar has moved on."""
        self._informers = informers
        self._routes, self._records = informers.of(ROUTES), informers.of(CERTIFICATES)
        self._loop = supervisor.every("certificates", CLOCK_POLL_INTERVAL_S, self._reconcile_if_due)
        self._publisher = supervisor.queue("certificate warnings", self._publish_warnings)
        self._routes.subscribe(self._route_changed)
        self._records.subscribe(self._record_changed)
        for informer in (informers.of(SETTINGS), informers.of(tables.CLUSTER_CA)):
            informer.subscribe(self._changed)

    def _changed(self, _: str) -> None:
        self._has_changes = True
        self._loop.wake()

    def _route_changed(self, name: str) -> None:
        if name in self._planned_route_names or name not in self._routes.readable:
            self._changed(name)
        else:
            self._new_route_names.add(name)
            self._loop.wake()

    def _record_changed(self, name: str) -> None:
        added = self._unconfirmed_records.pop(name, None)
        if added is None or added != self._records.readable.get(name):
            self._changed(name)

    def _is_full_pass_due(self) -> bool:
        return self._has_changes or abs(clock.now_s() - self._reconciled_at) >= PASS_INTERVAL_MAX_S

    async def _reconcile_if_due(self) -> None:
        if not self._is_full_pass_due() and not self._new_route_names:
            return
        await asyncio.sleep(self._next_pass_s - clock.monotonic_s())
        await self._informers.wait_synced(ROUTES, CERTIFICATES, tables.APPS)
        now_s = clock.now_s()
        try:
            if self._is_full_pass_due() or not await self._certify_new_routes(now_s):
                await self._reconcile(now_s)
                self._reconciled_at = now_s
        except Exception:
            self._has_changes = True
            raise
        self._next_pass_s = clock.monotonic_s() + PASS_INTERVAL_MIN_S

    async def _certify_new_routes(self, now_s: float) -> bool:
        """Plan only the new routes. Return `False` if that takes a full pass."""
        routes = [self._routes.readable[name] for name in self._new_route_names]
        self._planned_route_names |= self._new_route_names
        self._new_route_names.clear()
        settings = await read_settings(self._store)
        names = {name for route in routes for host in host_names(route, settings) for name in covering_names(host)}
        records = {name: self._records.readable[name] for name in names if name in self._records.readable}
        if (
            any(name in self._inline_domains or name in self._records.unreadable for name in names)
            or not all(is_record_for(name, record) for name, record in records.items())
            or not plan.can_plan_alone(routes, records.values())
        ):
            return False
        if needed := plan.needed_names(plan.name_owners(routes, settings), settings, records):
            await self._issue(needed, records, now_s)
        return True

    async def _reconcile(self, now_s: float) -> None:
        self._has_changes = False
        self._planned_route_names, self._new_route_names = set(self._routes.revisions), set()
        self._unconfirmed_records.clear()  # This pass does not see them, so their arrival must cause another.
        records = {name: record for name, record in self._records.readable.items() if is_record_for(name, record)}
        unreadable_names = set(self._records.unreadable)
        routes = with_placeholders(self._routes.last_known, self._routes.unreadable)
        self._inline_domains = {route.domain for route in routes if route.certificate}
        settings = await read_settings(self._store)
        needed, obsolete = self._plan(routes, settings, records, now_s)
        if obsolete:  # The watches are independent, so a record may be newer than the cached routes.
            needed, obsolete = self._plan(await Routes(self._store).claims(), settings, records, now_s)
        # The routes may also be newer than a record, as when both were just moved to another app. Its change will cause
        # another pass. Acting now could remove the certificate, if the route is moved back in the meantime.
        app_records = {name: records[name] for name in obsolete if records[name].owner}
        if await self._certificates.select(app_records) != app_records:
            return
        # Routers may still serve an unreadable wildcard, which a certificate for the exact name would hide.
        if issuable := {name for name in needed if unreadable_names.isdisjoint(covering_names(name))}:
            await self._issue(issuable, records, now_s)
        # Removal comes last, so that a name always has a certificate.
        for name in sorted(obsolete - needed):
            if unreadable_names.isdisjoint(covering_names(name)) and await self._certificates.remove(records[name]):
                log.info("removed the %s certificate for %s", records[name].source, name)

    def _plan(
        self, routes: Sequence[Route], settings: EdgeSettings, records: Mapping[str, CertificateRecord], now_s: float
    ) -> tuple[set[str], set[str]]:
        """Return the names that need the cluster CA, and those whose record must go. Also update the warnings."""
        wildcard_domains = plan.wildcard_only_domains(routes, settings, records)
        other_domains = tuple(domain for domain in settings.alias_domains if domain not in wildcard_domains)
        settings = replace(settings, alias_domains=other_domains)
        owners = plan.with_presumed_owners(plan.name_owners(routes, settings), records)
        owners = plan.with_sharing_owners(owners, routes, records)
        served = plan.served_records(records, owners)
        removals = self._removable_records(owners, records.values(), served, now_s)
        self._update_warnings(routes, served, now_s)
        remaining = {name: record for name, record in served.items() if name not in removals}
        needed = plan.needed_names(plan.without_inline_wildcards(owners, routes), settings, remaining)
        needed |= {f"*.{domain}" for domain in wildcard_domains}
        return needed, removals | {name for name in records.keys() - needed if not records[name].is_public}

    def _removable_records(
        self,
        owners: Mapping[str, str],
        records: Iterable[CertificateRecord],
        served: Mapping[str, CertificateRecord],
        now_s: float,
    ) -> set[str]:
        """Return the names of the public records whose grace period has ended."""
        monotonic_s = clock.monotonic_s()
        public_records = (record for record in records if record.is_public)
        periods = ((record, plan.grace_period_s(record, owners, served, now_s)) for record in public_records)
        self._removable_since_s = {
            period: self._removable_since_s.get(period, monotonic_s) for period in periods if period[1] < math.inf
        }
        return {
            record.name
            for (record, grace_s), since_s in self._removable_since_s.items()
            if monotonic_s - since_s >= grace_s
        }

    async def _issue(self, needed: set[str], records: Mapping[str, CertificateRecord], now_s: float) -> None:
        ca = await ensure_ca(self._store)
        names = iter(sorted(name for name in needed if plan.is_due(records.get(name), ca.name, now_s)))
        while batch := list(itertools.islice(names, BATCH_SIZE)):
            for new in await issue_records(ca, batch, now_s):
                if old := records.get(new.name):
                    await self._certificates.replace(old, new)
                else:
                    self._unconfirmed_records[new.name] = new
                    await self._certificates.put(new)
            log.info("the cluster CA issued %d certificates, starting with %s", len(batch), batch[0])

    def _update_warnings(self, routes: Iterable[Route], served: Mapping[str, CertificateRecord], now_s: float) -> None:
        app_names = {"": ""} | {app.id: app.name for app in self._desired.apps.values() if not is_system(app)}
        records = {name: record for name, record in served.items() if record.source == "custom"}
        for route in routes:
            if route.certificate and route.owner in app_names and (record := inline_record(route)):
                records[route.domain] = record
        self._warnings = {}
        for _, record in sorted(records.items()):
            if record.owner in app_names and (warning := plan.expiry_warning(record, app_names[record.owner], now_s)):
                self._warnings.setdefault(record.owner, []).append(warning)
        self._publisher.wake()

    async def _publish_warnings(self, _: str) -> float | None:
        await publish_problems(self._store, PROBLEMS_SOURCE, self._warnings.get("", ()))
        by_source = {f"{PROBLEMS_SOURCE}/{app_id}": items for app_id, items in self._warnings.items() if app_id}
        return await self._app_problems.publish(by_source)
