"""The leader's task that keeps a certificate on every routed name, and removes the records that are not needed."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import math
from collections.abc import Iterable, Mapping

import msgspec

from controller.edge.certificates import plan
from controller.edge.certificates.cluster_ca import ensure_ca, issue_records
from controller.scheduler.desired import DesiredState
from controller.state.keyspace import CERTIFICATE_PROBLEMS_KEY, CLUSTER_CA_KEY
from controller.state.validation import is_system
from discovery.client import Store
from discovery.wire import clock
from discovery.wire.errors import ServiceError
from router import client as router
from router.types import CertificateRecord, Route

log = logging.getLogger(__name__)

PASS_INTERVAL_MIN_S = 1.0
"""Changes within this time are handled together, because every pass may start a process."""
PASS_INTERVAL_MAX_S = 600.0
CLOCK_POLL_INTERVAL_S = 30.0
RETRY_DELAY_S = 5.0
BATCH_SIZE = 200


class CertificateManager:
    """Reconcile the certificate records with the routes."""

    def __init__(self, store: Store, desired: DesiredState) -> None:
        self._store = store
        self._desired = desired
        self._certificates = router.Certificates(store)
        self._routes: dict[str, Route] = {}
        self._records: dict[str, CertificateRecord] = {}
        self._loading_prefixes = {router.ROUTES_PREFIX, router.CERTIFICATES_PREFIX, router.SETTINGS_KEY, CLUSTER_CA_KEY}
        self._changed = asyncio.Event()
        self._removable_since_s: dict[tuple[CertificateRecord, float], float] = {}
        """By record and grace period, when that period began on the monotonic clock."""

    async def run(self) -> None:
        """Reconcile after every change, and when the calendar has moved on, until cancelled."""
        async with asyncio.TaskGroup() as group:
            for prefix in sorted(self._loading_prefixes):
                group.create_task(self._watch(prefix))
            while self._loading_prefixes:
                await self._changed.wait()
                self._changed.clear()
            await self._desired.notifier.wait_until(lambda: self._desired.is_current, RETRY_DELAY_S)
            while True:
                self._changed.clear()
                started_at = clock.now_s()
                try:
                    await self._reconcile(started_at)
                except ServiceError as error:
                    log.warning("failed to update the certificates: %s", error.message)
                    self._changed.set()
                    await asyncio.sleep(RETRY_DELAY_S)
                await asyncio.sleep(PASS_INTERVAL_MIN_S)
                while not self._changed.is_set() and abs(clock.now_s() - started_at) < PASS_INTERVAL_MAX_S:
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(CLOCK_POLL_INTERVAL_S):
                            await self._changed.wait()

    async def _watch(self, prefix: str) -> None:
        async for event in self._store.watch(prefix):
            if event.is_current:
                self._loading_prefixes.discard(prefix)
            elif prefix == router.ROUTES_PREFIX:
                self._routes.pop(event.key, None)
                with contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError):  # The routers log it.
                    self._routes[event.key] = router.decode_route(event.value or b"")
            elif prefix == router.CERTIFICATES_PREFIX:
                self._records.pop(event.key.removeprefix(prefix), None)
                if record := router.decode_certificate(event.key, event.value or b""):
                    self._records[record.name] = record
            self._changed.set()

    async def _reconcile(self, now_s: float) -> None:
        records = dict(self._records)
        settings = await router.read_settings(self._store)
        owners = plan.name_owners(self._routes.values(), settings)
        if any(record.owner and owners.get(name, record.owner) != record.owner for name, record in records.items()):
            # The watches are independent, so the record may be newer than the routes.
            owners = plan.name_owners(await router.Routes(self._store).list(), settings)
        served = plan.served_records(records, owners)
        removals = self._removable_records(owners, records.values(), served, now_s)
        await self._publish_problems(served, now_s)
        remaining = {name: record for name, record in served.items() if name not in removals}
        needed = plan.needed_names(plan.without_inline_wildcards(owners, self._routes.values()), settings, remaining)
        if needed:
            await self._issue(needed, records, now_s)
        # Removal comes last, so that a name always has a certificate.
        for name, record in records.items():
            is_removable = name in removals or not record.is_public
            if is_removable and name not in needed and await self._certificates.remove(record):
                log.info("removed the %s certificate for %s", record.source, name)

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
                old = records.get(new.name)
                await (self._certificates.replace(old, new) if old else self._certificates.put(new))
            log.info("the cluster CA issued %d certificates, starting with %s", len(batch), batch[0])

    async def _publish_problems(self, served: Mapping[str, CertificateRecord], now_s: float) -> None:
        """Publish the warnings for `hostd doctor`."""
        app_names = {"": ""} | {app.id: app.name for app in self._desired.apps.values() if not is_system(app)}
        records = {name: record for name, record in served.items() if record.source == "custom"}
        for route in self._routes.values():
            if route.certificate and route.owner in app_names and (record := router.inline_record(route)):
                records[route.domain] = record
        warnings = (
            plan.expiry_warning(record, app_names[record.owner], now_s)
            for _, record in sorted(records.items())
            if record.owner in app_names
        )
        problems = list(filter(None, warnings))
        published = await self._store.get(CERTIFICATE_PROBLEMS_KEY)
        if problems and (not published or published.value != msgspec.json.encode(problems)):
            await self._store.put(CERTIFICATE_PROBLEMS_KEY, msgspec.json.encode(problems))
        elif published and not problems:
            await self._store.delete(CERTIFICATE_PROBLEMS_KEY)
