"""The leader's ACME task: hand due names to the job, and install the certificates that it returns.

While ACME is disabled, it has no timer. While nothing is due, it starts no job and writes nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Protocol

from msgspec.structs import replace

from controller.state.certificates.acme import planning
from controller.state.certificates.acme.names import select_names
from controller.state.certificates.acme.planning import AcmeSnapshot
from discovery import clock
from discovery.client import Store
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.kit.table import Table, Transaction, transact
from discovery.types import Delete
from discovery.wire.errors import Unavailable
from hostd.problems import publish_problems
from hostd.types.conditions import Condition
from router import tables
from router.certificates import Certificates
from router.names import covering_names
from router.routes import lookup_name, with_placeholders
from router.settings import read_acme_settings, read_acme_statuses, update_settings
from router.tables import ACME_WORK_PREFIX
from router.types import UNKNOWN_OWNER, AcmeSettings, AcmeStatus, AcmeTask, EdgeSettings, Route

log = logging.getLogger(__name__)
PROBLEMS_SOURCE = "acme"
DEBOUNCE_S = 0.2
BUSY_INTERVAL_S = 1.0
IDLE_INTERVAL_S = 60.0
"""The longest sleep, which bounds the reaction to a step of the wall clock."""
LOOKUPS_PER_ROUND_MAX, LOOKUPS_PER_APP_MAX = 32, 4
_ACME_TABLES: Sequence[Table[Any]] = (
    tables.ACME_SETTINGS,
    tables.ACME_STATUSES,
    tables.ACME_TASKS,
    tables.ACME_RESULTS,
    tables.ACME_JOB,
)
_INPUT_TABLES: Sequence[Table[Any]] = (*_ACME_TABLES, tables.ROUTES, tables.CERTIFICATES, tables.SETTINGS)


class AcmeJobRunner(Protocol):
    """Runs the job. See `controller.loops.certificates.acme.executor.AcmeJobs`."""

    @property
    def problem(self) -> str: ...
    def record_progress(self) -> None: ...
    async def ensure_running(self, settings: AcmeSettings, job_id: str) -> None: ...


class AcmeManager:
    """Reconciles routes, certificates and tasks. It plans from the caches, and each write checks its basis."""

    def __init__(self, store: Store, runner: AcmeJobRunner) -> None:
        self._store = store
        self._runner = runner
        self._changed_statuses: dict[str, AcmeStatus] = {}
        """The failed prechecks whose DNS answers have changed since."""
        self._polled_s: dict[str, float] = {}
        self._job_problem = ""

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        """Reconcile after every change and when a name is due."""
        informers.watch_together(*_ACME_TABLES)
        self._informers = informers
        self._statuses = informers.of(tables.ACME_STATUSES)
        self._tasks = informers.of(tables.ACME_TASKS)
        self._results = informers.of(tables.ACME_RESULTS)
        self._records = informers.of(tables.CERTIFICATES)
        self._loop = supervisor.loop("acme", self._reconcile)
        self._dns_loop = supervisor.loop("acme DNS checks", self._poll_dns)
        self._job_loop = supervisor.loop("acme job", self._supervise_job)
        self._tasks.subscribe(self._job_loop.wake)
        informers.of(tables.ACME_SETTINGS).subscribe(self._job_loop.wake)
        self._results.subscribe(supervisor.queue("acme results", self._accept).add)
        for table in _INPUT_TABLES:
            informers.of(table).subscribe(lambda _: self._loop.add_after("", DEBOUNCE_S))

    @property
    def _settings(self) -> AcmeSettings:
        return self._informers.of(tables.ACME_SETTINGS).get() or AcmeSettings()

    @property
    def _edge(self) -> EdgeSettings:
        return self._informers.of(tables.SETTINGS).get() or EdgeSettings()

    def _routes(self) -> Iterator[Route]:
        """Yield the routes. An unreadable one gets no new certificate, but the one that it has is renewed."""
        routes = self._informers.of(tables.ROUTES)
        for route in with_placeholders(routes.last_known, routes.unreadable):
            record, status = self._records.readable.get(route.domain), self._statuses.readable.get(route.domain)
            if route.owner != UNKNOWN_OWNER:
                yield route
            elif record and record.source == "acme":
                yield replace(route, owner=status.owner) if status else route

    def _is_frozen(self, name: str) -> bool:
        has_unreadable_record = any(candidate in self._records.unreadable for candidate in covering_names(name))
        return has_unreadable_record or name in self._statuses.unreadable or name in self._results.unreadable

    def _snapshot(self) -> AcmeSnapshot:
        """Return the input of planning. It omits the frozen names, so that they are neither ordered nor removed."""
        statuses, records = self._statuses.readable, self._records.readable
        self._changed_statuses = {n: s for n, s in self._changed_statuses.items() if statuses.get(n) == s}
        owners = select_names(self._routes(), self._edge, self._settings, records).owners
        return AcmeSnapshot(
            now_s=clock.now_s(),
            settings=self._settings,
            owners={name: owner for name, owner in owners.items() if not self._is_frozen(name)},
            records={name: record for name, record in records.items() if not self._is_frozen(name)},
            statuses={name: status for name, status in statuses.items() if not self._is_frozen(name)},
            busy={*self._tasks.revisions, *(name for name in self._results.readable if not self._is_frozen(name))},
            dns_changed=set(self._changed_statuses),
        )

    async def _reconcile(self) -> float | None:
        """Do all work that is due, and return the time until the next is."""
        await self._informers.wait_synced(*_INPUT_TABLES)
        settings = self._settings
        if not settings.cas:
            await self._clean_up()
            return None
        if self._edge.acme_thumbprint != settings.thumbprint:
            await update_settings(self._store, lambda edge: replace(edge, acme_thumbprint=settings.thumbprint))
        snapshot = self._snapshot()
        if any(
            status.error_kind == "precheck" and name not in self._polled_s for name, status in snapshot.statuses.items()
        ):
            self._dns_loop.add_after("", planning.DNS_POLL_MIN_S if self._polled_s else 0)
        chosen, postponed = planning.choose_tasks(snapshot)
        for name in chosen:
            await self._dispatch(snapshot, name)
        for name, status in (*((status.name, status) for status in postponed), *planning.obsolete_statuses(snapshot)):
            await self._replace_status(name, snapshot.statuses.get(name), status)
        for name in sorted(planning.obsolete_certificates(snapshot)):
            await Certificates(self._store).remove(snapshot.records[name])
        await self._publish_problems(snapshot)
        return min(planning.next_due_at(snapshot) - snapshot.now_s, IDLE_INTERVAL_S)

    async def _clean_up(self) -> None:
        """Undo everything but the certificates, after ACME was disabled. The job exits when its key is deleted."""
        if not self._edge.acme_thumbprint or (await read_acme_settings(self._store)).cas:
            return
        await self._store.txn([], [Delete(ACME_WORK_PREFIX, is_prefix=True)])
        await publish_problems(self._store, PROBLEMS_SOURCE, ())
        for name, status in (await read_acme_statuses(self._store)).items():
            if status.error:
                await self._replace_status(name, status, replace(status, error="", error_kind=""))
        await update_settings(self._store, lambda edge: replace(edge, acme_thumbprint=""))

    async def _supervise_job(self) -> float | None:
        await self._tasks.synced.wait()
        if not self._tasks.revisions or not self._settings.cas:
            return None
        await self._runner.ensure_running(self._settings, self._informers.of(tables.ACME_JOB).readable.get("", ""))
        if self._runner.problem != self._job_problem:
            self._job_problem = self._runner.problem
            self._loop.wake()
        return BUSY_INTERVAL_S

    async def _accept(self, name: str) -> None:
        """Install a result's certificate, then replace the result with the name's status. Safe to repeat."""

        async def accept(transaction: Transaction) -> None:
            result = await transaction.get(tables.ACME_RESULTS, name)
            if result is None:
                return
            transaction.delete(tables.ACME_RESULTS, name)
            # The job may only answer for names that it was given.
            if status := await transaction.get(tables.ACME_STATUSES, name):
                if result.record:
                    await Certificates(self._store).put(replace(result.record, name=name, source="acme", owner=""))
                    log.info("installed a certificate for %s from %s", name, result.record.directory)
                await transaction.put(tables.ACME_STATUSES, name, planning.apply_result(status, result, clock.now_s()))
            self._runner.record_progress()

        await transact(self._store, accept)

    async def _dispatch(self, snapshot: AcmeSnapshot, name: str) -> None:
        status, edge, record = snapshot.status(name), self._edge, snapshot.certificate(name)
        task = AcmeTask(
            name=name,
            certificate=record.certificate if record else "",
            directory=record.directory if record else "",
            renew_at=status.renew_at if record else 0,
            failure_count=status.failure_count if status.error_kind == "unavailable" else 0,
            blocked_directories=tuple(planning.blocked_directories(status, snapshot.now_s)),
            cluster_domains=tuple(filter(None, [edge.domain, *edge.previous_domains])),
        )

        async def dispatch(transaction: Transaction) -> None:
            has_same_record = await transaction.get(tables.CERTIFICATES, name) == snapshot.records.get(name)
            if has_same_record and await _is_idle(transaction, name, snapshot.statuses.get(name)):
                await transaction.put(tables.ACME_TASKS, name, task)
                await transaction.put(tables.ACME_STATUSES, name, status)

        await transact(self._store, dispatch)

    async def _replace_status(self, name: str, old: AcmeStatus | None, new: AcmeStatus | None) -> None:
        async def write(transaction: Transaction) -> None:
            if not await _is_idle(transaction, name, old):
                return
            if new:
                await transaction.put(tables.ACME_STATUSES, name, new)
            else:
                transaction.delete(tables.ACME_STATUSES, name)
                transaction.delete(tables.ACME_ORDERS, name)

        await transact(self._store, write)

    async def _publish_problems(self, snapshot: AcmeSnapshot) -> None:
        problems = planning.find_problems(snapshot)
        if self._tasks.revisions and (reason := self._runner.problem):
            hint = "Run `hostd log JOB` on that node."
            problems.append(Condition("acme-job", f"The ACME job keeps failing, most recently: {reason}.", hint))
        await publish_problems(self._store, PROBLEMS_SOURCE, problems)

    async def _poll_dns(self) -> float | None:
        """Poll the DNS records of names that failed their precheck, which is much cheaper than starting the job."""
        now_s = clock.monotonic_s()
        waiting = [status for status in self._statuses.readable.values() if status.error_kind == "precheck"]
        polled_s = self._polled_s = {status.name: self._polled_s.get(status.name, now_s) for status in waiting}
        batch, counts = list[AcmeStatus](), Counter[str]()
        for status in sorted(waiting, key=lambda status: polled_s[status.name]):
            is_due = now_s - polled_s[status.name] >= planning.dns_poll_interval_s(status)
            if is_due and counts[status.owner] < LOOKUPS_PER_APP_MAX and len(batch) < LOOKUPS_PER_ROUND_MAX:
                counts[status.owner] += 1
                polled_s[status.name] = now_s
                batch.append(status)
        await asyncio.gather(*map(self._compare_dns, batch))
        if not waiting:
            return None
        due_s = min(polled_s[status.name] + planning.dns_poll_interval_s(status) for status in waiting)
        return max(due_s - clock.monotonic_s(), planning.DNS_POLL_MIN_S)

    async def _compare_dns(self, status: AcmeStatus) -> None:
        with suppress(Unavailable):
            if await lookup_name(status.name, self._settings.resolver) != status.dns_answers:
                self._changed_statuses[status.name] = status
                self._loop.wake()


async def _is_idle(transaction: Transaction, name: str, status: AcmeStatus | None) -> bool:
    """Return whether a name still has this status, and neither a task nor a result."""
    return (
        await transaction.get(tables.ACME_STATUSES, name) == status
        and not await transaction.exists(tables.ACME_TASKS, name)
        and not await transaction.exists(tables.ACME_RESULTS, name)
    )
