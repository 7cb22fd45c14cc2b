"""The leader's ACME task: hand due names to the job, and install the certificates that it returns.

While ACME is disabled, the task only watches the settings. While nothing is due, it starts no job and writes nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Sequence
from contextlib import aclosing, suppress
from typing import Protocol

import msgspec
from msgspec.structs import replace

from controller.edge.acme import planning
from controller.edge.acme.mirror import AcmeMirror
from controller.edge.acme.names import select_names
from controller.edge.acme.planning import AcmeSnapshot
from discovery.client import Store, compare_revision
from discovery.types import Delete, Put, WriteOperation
from discovery.wire import clock
from discovery.wire.errors import ServiceError, Unavailable
from hostd.types import PROBLEMS_PREFIX, Condition
from router import client
from router.client import ACME_ORDERS_PREFIX, ACME_RESULTS_PREFIX, ACME_STATUS_PREFIX, ACME_TASKS_PREFIX, Certificates
from router.types import AcmeResult, AcmeSettings, AcmeStatus, AcmeTask

log = logging.getLogger(__name__)
ACME_PROBLEMS_KEY = PROBLEMS_PREFIX + "acme"
DEBOUNCE_S = 0.2
BUSY_INTERVAL_S = 1.0
IDLE_INTERVAL_S = 30.0
"""The longest sleep, which bounds the reaction to a step of the wall clock."""
RETRY_DELAY_S = 2.0
MIRROR_TIMEOUT_S = 10.0
LOOKUPS_PER_ROUND_MAX, LOOKUPS_PER_APP_MAX = 32, 4


class AcmeJobRunner(Protocol):
    """Runs the job. See `controller.edge.acme.launcher.AcmeLauncher`."""

    @property
    def problem(self) -> str: ...
    def record_progress(self) -> None: ...
    async def ensure_running(self, settings: AcmeSettings, job_id: str) -> None: ...


async def manage_certificates(store: Store, runner: AcmeJobRunner) -> None:
    """Run an `AcmeManager` whenever ACME is enabled, until cancelled."""
    while True:
        try:
            async with aclosing(store.watch(client.ACME_SETTINGS_KEY)) as events:
                async for event in events:
                    if event.value and msgspec.json.decode(event.value, type=AcmeSettings).cas:
                        break
                    if event.value:
                        await _clean_up(store)
            await AcmeManager(store, runner).run()
        except (ServiceError, msgspec.MsgspecError) as error:
            log.warning("failed to apply the ACME settings: %s", error)
            await asyncio.sleep(RETRY_DELAY_S)


async def _clean_up(store: Store) -> None:
    """Undo everything but the certificates, after ACME was disabled. The job exits when its key is deleted."""
    if not (await client.read_settings(store)).acme_thumbprint:
        return
    await store.txn([], [Delete(client.ACME_WORK_PREFIX, is_prefix=True), Delete(ACME_PROBLEMS_KEY)])
    for status in (await client.read_acme_statuses(store)).values():
        if status.error:
            await store.txn([], [_put_status(replace(status, error="", error_kind=""))])
    await client.update_settings(store, lambda edge: replace(edge, acme_thumbprint=""))


def _put_status(status: AcmeStatus) -> Put:
    return Put(ACME_STATUS_PREFIX + status.name, msgspec.json.encode(status))


class AcmeManager:
    """Reconciles routes, certificates and tasks for as long as ACME is enabled."""

    def __init__(self, store: Store, runner: AcmeJobRunner) -> None:
        self._store = store
        self._runner = runner
        self._mirror = AcmeMirror()
        self._changed_statuses: dict[str, AcmeStatus] = {}
        """The failed prechecks whose DNS answers have changed since."""
        self._published_problems: list[Condition] | None = None

    async def run(self) -> None:
        """Reconcile after every change and when a name is due. Return when ACME is disabled."""
        mirror = self._mirror
        async with asyncio.TaskGroup() as group:
            helpers = [group.create_task(mirror.run(self._store)), group.create_task(self._watch_dns())]
            while not mirror.revision or mirror.settings.cas:
                version, delay_s = mirror.notifier.version, IDLE_INTERVAL_S
                try:
                    delay_s = await self._reconcile() if mirror.revision else delay_s
                except ServiceError as error:
                    log.warning("failed to reconcile certificates: %s", error.message)
                    delay_s = RETRY_DELAY_S
                await mirror.notifier.wait(version, delay_s)
                await asyncio.sleep(DEBOUNCE_S)
            for helper in helpers:
                helper.cancel()

    def _snapshot(self) -> AcmeSnapshot:
        mirror = self._mirror
        self._changed_statuses = {n: s for n, s in self._changed_statuses.items() if mirror.statuses.get(n) == s}
        return AcmeSnapshot(
            now_s=clock.now_s(),
            settings=mirror.settings,
            owners=select_names(mirror.routes.values(), mirror.edge, mirror.settings, mirror.records).owners,
            records=dict(mirror.records),
            statuses=dict(mirror.statuses),
            busy={*mirror.tasks, *mirror.results},
            dns_changed=set(self._changed_statuses),
        )

    async def _reconcile(self) -> float:
        """Do all work that is due, and return the time until the next is."""
        mirror, thumbprint = self._mirror, self._mirror.settings.thumbprint
        if mirror.edge.acme_thumbprint != thumbprint:
            await client.update_settings(self._store, lambda edge: replace(edge, acme_thumbprint=thumbprint))
        for name, result in list(mirror.results.items()):
            await self._accept(name, result)
        snapshot = self._snapshot()
        chosen, postponed = planning.choose_tasks(snapshot)
        for name in chosen:
            await self._dispatch(snapshot, name)
        if mirror.tasks:
            await self._runner.ensure_running(mirror.settings, mirror.job_id)
        for status in postponed:
            await self._write([_put_status(status)])
        await self._remove_obsolete(snapshot)
        await self._publish_problems(snapshot)
        idle_s = min(planning.next_due_at(snapshot) - snapshot.now_s, IDLE_INTERVAL_S)
        return BUSY_INTERVAL_S if mirror.tasks else idle_s

    async def _write(self, writes: Sequence[WriteOperation], *, unchanged_key: str = "") -> None:
        """Write unless `unchanged_key` differs from the mirror's copy, and wait until the mirror has the change."""
        mirror = self._mirror
        compares = [compare_revision(unchanged_key, mirror.revisions.get(unchanged_key, 0))] if unchanged_key else []
        result = await self._store.txn(compares, writes)
        if not result.succeeded:
            raise Unavailable(f"{unchanged_key} was changed concurrently")
        if not await mirror.notifier.wait_until(lambda: mirror.revision >= result.revision, MIRROR_TIMEOUT_S):
            raise Unavailable("the watch of the store is lagging")

    async def _accept(self, name: str, result: AcmeResult) -> None:
        """Install a result's certificate, then replace the result with the name's status. Safe to repeat."""
        self._runner.record_progress()
        writes: list[WriteOperation] = [Delete(ACME_RESULTS_PREFIX + name)]
        if status := self._mirror.statuses.get(name):  # The job may only answer for names that it was given.
            if result.record:
                await Certificates(self._store).put(replace(result.record, name=name, source="acme", owner=""))
                log.info("installed a certificate for %s from %s", name, result.record.directory)
            writes.append(_put_status(planning.apply_result(status, result, clock.now_s())))
        await self._write(writes, unchanged_key=ACME_RESULTS_PREFIX + name)

    async def _dispatch(self, snapshot: AcmeSnapshot, name: str) -> None:
        status, edge, record = snapshot.status(name), self._mirror.edge, await Certificates(self._store).get(name)
        record = record if record and record.source == "acme" else None
        task = AcmeTask(
            name=name,
            certificate=record.certificate if record else "",
            directory=record.directory if record else "",
            renew_at=status.renew_at if record else 0,
            failure_count=status.failure_count if status.error_kind == "unavailable" else 0,
            blocked_directories=tuple(planning.blocked_directories(status, snapshot.now_s)),
            cluster_domains=tuple(filter(None, [edge.domain, *edge.previous_domains])),
        )
        writes = [Put(ACME_TASKS_PREFIX + name, msgspec.json.encode(task)), _put_status(status)]
        await self._write(writes, unchanged_key=ACME_STATUS_PREFIX + name)

    async def _remove_obsolete(self, snapshot: AcmeSnapshot) -> None:
        for name in planning.obsolete_certificates(snapshot):
            if self._mirror.records.get(name) == snapshot.records[name]:
                key = client.CERTIFICATES_PREFIX + name
                await self._write([Delete(key)], unchanged_key=key)
        for name, status in planning.obsolete_statuses(snapshot):
            removal = [Delete(ACME_STATUS_PREFIX + name), Delete(ACME_ORDERS_PREFIX + name)]
            await self._write([_put_status(status)] if status else removal)

    async def _publish_problems(self, snapshot: AcmeSnapshot) -> None:
        problems = planning.find_problems(snapshot)
        if self._mirror.tasks and (reason := self._runner.problem):
            hint = "Run `hostd log JOB` on that node."
            problems.append(Condition("acme-job", f"The ACME job keeps failing, most recently: {reason}.", hint))
        if problems != self._published_problems:
            await self._store.put(ACME_PROBLEMS_KEY, msgspec.json.encode(problems))
            self._published_problems = problems

    async def _watch_dns(self) -> None:
        """Poll the DNS records of names that failed their precheck, which is much cheaper than starting the job."""
        mirror, polled_s = self._mirror, dict[str, float]()
        while True:
            version, now_s = mirror.notifier.version, clock.monotonic_s()
            waiting = {name: status for name, status in mirror.statuses.items() if status.error_kind == "precheck"}
            polled_s = {name: polled_s.get(name, now_s) for name in waiting}
            batch, counts = list[AcmeStatus](), Counter[str]()
            for status in sorted(waiting.values(), key=lambda status: polled_s[status.name]):
                is_due = now_s - polled_s[status.name] >= planning.dns_poll_interval_s(status)
                if is_due and counts[status.owner] < LOOKUPS_PER_APP_MAX and len(batch) < LOOKUPS_PER_ROUND_MAX:
                    counts[status.owner] += 1
                    polled_s[status.name] = now_s
                    batch.append(status)
            await asyncio.gather(*map(self._compare_dns, batch), asyncio.sleep(planning.DNS_POLL_MIN_S))
            if not waiting:
                await mirror.notifier.wait(version, IDLE_INTERVAL_S)

    async def _compare_dns(self, status: AcmeStatus) -> None:
        with suppress(Unavailable):
            if await client.lookup_name(status.name, self._mirror.settings.resolver) != status.dns_answers:
                self._changed_statuses[status.name] = status
                self._mirror.notifier.notify()
