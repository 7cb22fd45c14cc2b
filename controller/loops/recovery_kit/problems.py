"""Report a recovery kit that is missing, old or incomplete."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from controller import tables
from controller.model.recovery_kit import KitSettings, KitStatus
from controller.model.resources import format_time
from controller.state.bucket import read_bucket
from controller.state.missing_blobs import read_blobstore_key
from controller.state.recovery_kit import coverage
from discovery import clock
from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from discovery.kit.table import Table
from discovery.wire.errors import Unavailable
from hostd.problems import publish_problems
from hostd.tables import DRILL, PROBLEMS, VOLUMES
from hostd.types.conditions import Condition

PROBLEM_SOURCE = "recovery-kit"
CHANGE_DELAY_S = 5.0
COVERAGE_INTERVAL_S, GAP_INTERVAL_S = 900.0, 60.0
GRACE_S = {"kit-old": 60.0, "kit-unverified": 300.0, "kit-incomplete": 900.0}
"""How long each state may last before it is a problem. A new database or volume needs time for its first backup."""
_GAPS_REPORTED_MAX = 5
_SUPPRESSORS: tuple[Table[Any], ...] = (tables.KIT_RISK_ACCEPTED, DRILL)
_SETTINGS: tuple[Table[Any], ...] = (
    *_SUPPRESSORS,
    tables.CLUSTER_RESTORE,
    tables.RECOVERY_KIT,
    tables.KIT_STATUS,
)
_DATA: tuple[Table[Any], ...] = (tables.APPS, tables.RESOURCES, VOLUMES)
_MISSING = Condition(
    "kit-missing",
    "The cluster has databases or volumes, but no recovery kit. If all its servers are lost, so is that data.",
    "As root on a node, run `hostd kit setup URL` with an S3 bucket. To do without, run `hostd kit accept-risk`.",
)
_UNVERIFIED = Condition(
    "kit-unverified",
    "The setup of the recovery kit was interrupted, so its key has not been tested.",
    "As root on a node, run `hostd kit check` with the last key that was printed, or `hostd kit replace-key`.",
)


class KitProblems:
    """The leader's loop that publishes the kit's problems."""

    def __init__(self, store: Store, informers: Informers) -> None:
        self._store = store
        self._informers = informers
        self._first_seen_s: dict[tuple[str, str], float] = {}
        self._gaps: list[Condition] | None = None
        self._coverage_due_s = 0.0

    def start(self, supervisor: Supervisor) -> None:
        """Start the loop."""
        loop = supervisor.loop("recovery kit problems", self._reconcile)
        for table in _SETTINGS:
            self._informers.of(table).subscribe(loop.wake)
        for table in _DATA:
            self._informers.of(table).subscribe(lambda _: loop.add_after("", CHANGE_DELAY_S))

    async def _reconcile(self) -> float | None:
        await self._informers.wait_synced(*_SETTINGS, *_DATA)
        settings = self._informers.of(tables.RECOVERY_KIT).get()
        is_suppressed = any(self._informers.of(table).revisions for table in _SUPPRESSORS)
        if settings is None or is_suppressed:
            self._first_seen_s, self._gaps, self._coverage_due_s = {}, None, 0.0
            is_missing = not is_suppressed and await self._needs_kit()
            await publish_problems(self._store, PROBLEM_SOURCE, [_MISSING] if is_missing else [])
            return None
        published: list[Condition] = []
        with suppress(RecordUnreadable):
            published = await PROBLEMS.get(self._store, PROBLEM_SOURCE) or []
        found = {(item.kind, item.subject): item for item in await self._find(settings, published)}
        now_s = clock.monotonic_s()
        self._first_seen_s = {id: self._first_seen_s.get(id, now_s) for id in found}
        waits_s = {id: self._first_seen_s[id] + GRACE_S[item.kind] - now_s for id, item in found.items()}
        waits_s |= {(item.kind, item.subject): 0 for item in published}  # also those of an earlier leader
        await publish_problems(self._store, PROBLEM_SOURCE, [item for id, item in found.items() if waits_s[id] <= 0])
        return min([max(0.0, self._coverage_due_s - now_s), *(wait_s for wait_s in waits_s.values() if wait_s > 0)])

    async def _needs_kit(self) -> bool:
        """Return whether the cluster has data, and is bootstrapped, so that it can have a kit."""
        of = self._informers.of
        if of(tables.CLUSTER_RESTORE).revisions:
            return False
        apps = of(tables.APPS).last_known
        has_data = coverage.app_databases(of(tables.RESOURCES).last_known, apps) or coverage.app_volumes(
            of(VOLUMES).last_known, apps
        )
        return bool(has_data and await read_blobstore_key(self._store))

    async def _find(self, settings: KitSettings, published: Sequence[Condition]) -> list[Condition]:
        status = self._informers.of(tables.KIT_STATUS).last_known.get("", KitStatus())
        access = await read_bucket(self._store)
        found = [] if settings.is_verified else [_UNVERIFIED]
        if status.error:
            since = f" since {format_time(status.written_at)}" if status.written_at else ""
            options = (
                f"{access.url} --region {access.region}{' --ca FILE' if access.ca_pem else ''}" if access else "URL"
            )
            hint = (
                f"It is retried automatically. If the bucket's keys have changed, run `hostd blobstore s3 {options}`."
            )
            found.append(Condition("kit-old", f"The recovery kit has not been updated{since}: {status.error}.", hint))
        if self._gaps is None:
            self._gaps = [item for item in published if item.kind == "kit-incomplete"]
        if clock.monotonic_s() >= self._coverage_due_s:
            if access and not status.error:
                with suppress(Unavailable):  # The writer reports the bucket.
                    self._gaps = _gap_conditions(
                        await coverage.kit_parts(await coverage.read_items(self._store), access)
                    )
            self._coverage_due_s = clock.monotonic_s() + (GAP_INTERVAL_S if self._gaps else COVERAGE_INTERVAL_S)
        return found + self._gaps


def _gap_conditions(parts: Sequence[coverage.KitPart]) -> list[Condition]:
    """Return the missing parts. A failing backup has a problem of its own."""
    return [
        Condition("kit-incomplete", f"The recovery kit lacks the {part.name}.", part.advice, subject=part.name)
        for part in parts
        if part.state == "missing"
    ][:_GAPS_REPORTED_MAX]
