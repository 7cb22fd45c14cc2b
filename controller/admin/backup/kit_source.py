"""Choose the versions of a recovery kit for a time, and plan their restore. Nothing here writes anything."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import math
from collections.abc import AsyncIterator, Collection, Iterable
from dataclasses import dataclass, field

from msgspec.structs import replace

from controller import tables
from controller.admin.backup.kit_plan import KitPlan
from controller.admin.backup.kit_state import KitState
from controller.admin.backup.repositories import list_repositories
from controller.blobstore.encryption import fixed_keys
from controller.blobstore.errors import BlobCorrupt, BlobKeyMissing, BlobNotFound
from controller.blobstore.s3 import Bucket
from controller.model.cluster import BucketAccess
from controller.model.errors import KitDamaged, KitPartial, WrongRecoveryKey
from controller.model.history import StoredHistory
from controller.model.resources import format_time
from controller.state.missing_blobs import needed_blobs
from controller.state.recovery_kit.keys import RecoveryKey
from controller.state.recovery_kit.layout import KitVersion
from controller.state.recovery_kit.reader import RecoveryKit, list_kits, open_kit
from controller.state.recovery_kit.records import ROTATION_KEY
from discovery import clock
from discovery.errors import RecordUnreadable
from discovery.kit.supervisor import run_all
from discovery.wire.errors import Conflict, Invalid

WRITE_DELAY_MAX_S = 15.0
"""A version that was stored this soon after a time may stand for that time, if its apps had not changed since."""
STATE_AGE_MAX_S = 900.0
"""A cluster with PostgreSQL writes a version every five minutes."""
_NEAREST_ATTEMPTS_MAX = 6
_CONCURRENT_READS_MAX = 4


@dataclass(kw_only=True)
class KitMoment:
    """A version of a kit, and the plan that restores it.

    Attributes:
        histories: By app ID, the history in the lost cluster, up to its end.
        notes: Sentences on credentials, and on the age of the state.
        blob_digests: The intact ones of the blobs that the apps need.
        size_bytes: The size of all repositories.
    """

    kit: RecoveryKit
    plan: KitPlan
    histories: dict[str, StoredHistory]
    notes: list[str]
    size_bytes: int
    blob_digests: set[str] = field(default_factory=set)

    def lines(self) -> list[str]:
        """Describe the time of every part, and what is left out."""
        plan, state = self.plan, f"apps, users and settings: {format_time(self.kit.version.stored_at)}"
        return [state, *plan.notes, *map(str, (*plan.databases.values(), *plan.volumes.values())), *plan.exclusions]

    async def read_blob(self, digest: str) -> AsyncIterator[bytes]:
        """Return a blob's content, which raises at its end if it is damaged."""
        bucket = Bucket(self.kit.access, fixed_keys(self.plan.state.read(tables.BLOB_KEYS)))
        _, chunks = await bucket.read(digest.removeprefix("sha256:"))
        return chunks


@dataclass(frozen=True, kw_only=True)
class KitSource:
    """The kit to restore. An empty `access.prefix`, and 0 for `version` or `target_at`, select the newest."""

    access: BucketAccess
    key: RecoveryKey
    version: int = 0
    target_at: float = 0
    allows_partial: bool = False

    async def plan(self, *, is_drill: bool) -> KitMoment:
        """Read the kit and the blobs that it needs, and plan the restore. Its defects are not raised.

        Raises as `open_kit` does, and `Invalid` for a time that no version covers.
        """
        if self.target_at > clock.now_s():
            raise Invalid(f"{format_time(self.target_at)} is in the future", hint="omit --at for the newest state")
        moment = await self._moment(is_drill=is_drill)
        if moment is None:
            hint = await self._nearest_times((), is_drill=is_drill)
            raise Invalid("the recovery kit has no version that old", hint=hint)
        await _check_blobs(moment)
        return moment

    async def require_complete(self, moment: KitMoment, *, is_drill: bool) -> None:
        """Raise `KitPartial` if the plan has defects that the operator has not accepted."""
        if moment.plan.defects and not self.allows_partial:
            choice = await self._nearest_times(moment.plan.edges_at, is_drill=is_drill)
            raise KitPartial(
                "\n  ".join(["the recovery kit is incomplete, so nothing was restored:", *moment.plan.defects]),
                hint=f"{choice}. To accept these gaps, pass --allow-partial",
            )

    async def _versions(self) -> dict[str, list[KitVersion]]:
        """Return this key's versions by prefix."""
        key_id, kits = self.key.settings().key_id, await list_kits(self.access)
        own = {prefix: [item for item in versions if item.key_id == key_id] for prefix, versions in kits.items()}
        return {prefix: versions for prefix, versions in own.items() if versions}

    async def _open_last_before(self) -> RecoveryKit | None:
        kits = await self._versions() if self.target_at and not self.version else {}
        if not kits:  # If there is no such version, this raises the reason.
            return await open_kit(self.access, self.key, self.version)
        earlier = [(item, prefix) for prefix in kits for item in kits[prefix] if item.stored_at <= self.target_at]
        generation = max((version.generation for version, _ in earlier), default=0)
        sequences = {prefix: version.sequence for version, prefix in earlier if version.generation == generation}
        if len(sequences) > 1:
            message = f"several clusters used this recovery key at that time: {', '.join(sequences)}"
            raise Conflict(message, hint="choose one with --prefix")
        for prefix, sequence in sequences.items():
            return await open_kit(replace(self.access, prefix=prefix), self.key, sequence)
        return None

    async def _first_intact(self, access: BucketAccess, versions: Iterable[KitVersion]) -> RecoveryKit | None:
        for version, _ in zip(versions, range(_NEAREST_ATTEMPTS_MAX), strict=False):
            with contextlib.suppress(KitDamaged, KitPartial, WrongRecoveryKey):
                return await open_kit(access, self.key, version.sequence)
        return None

    async def _moment(self, *, is_drill: bool) -> KitMoment | None:
        if (kit := await self._open_last_before()) is None:
            return None
        kits = await self._versions() if self.target_at or self.version else {}
        versions = kits.get(kit.access.prefix, [])
        later = [item for item in versions if item.sequence > kit.version.sequence]
        following, last = await self._first_intact(kit.access, later), await self._first_intact(kit.access, later[::-1])
        state, differences = KitState(kit.items), dict[str, float]()
        if self.target_at:
            kit, state, differences = await self._matching(kit, following, versions)
        histories = KitState(kit.items).histories()
        for newer in (KitState(item.items) for item in (following, last) if item):
            state.adopt_backups(newer, self.target_at)
            histories |= newer.histories()
        notes = await self._keep_revocations(state, kit, kits)
        objects = await list_repositories(kit, state.items)
        plan = KitPlan(state.items, objects, target_at=self.target_at, is_drill=is_drill)
        plan.defects += differences
        plan.edges_at.update(math.ceil(at) - 1 for at in differences.values())
        data_at = max((item.restored_to_at for item in plan.databases.values()), default=0)
        if (
            not self.target_at
            and data_at > kit.version.stored_at + STATE_AGE_MAX_S
            and state.read(tables.BACKUP_HISTORIES)
        ):
            notes.append("Warning: the data is much newer than the state, and may belong to code that the kit lacks.")
        size_bytes = sum(item.size_bytes for listing in objects.values() for item in listing)
        return KitMoment(kit=kit, plan=plan, histories=histories, notes=notes, size_bytes=size_bytes)

    async def _matching(
        self, kit: RecoveryKit, following: RecoveryKit | None, versions: Collection[KitVersion]
    ) -> tuple[RecoveryKit, KitState, dict[str, float]]:
        """Return a version with the code and the databases of the time, or else `kit` with its differences.

        A version is stored shortly after a change, and a bucket's times are rounded down.
        """
        reference = KitState((following or kit).items)

        def compared(version: RecoveryKit) -> tuple[RecoveryKit, KitState, dict[str, float]]:
            state = KitState(version.items)
            state.adopt_releases(reference, self.target_at)
            return version, state, state.differences(reference, self.target_at)

        if not (result := compared(kit))[-1]:
            return result
        is_soon = following and following.version.stored_at <= self.target_at + WRITE_DELAY_MAX_S
        earlier = sorted((item for item in versions if item.sequence < kit.version.sequence), reverse=True)
        others = filter(None, [following if is_soon else None, await self._first_intact(kit.access, earlier[:1])])
        return next((other for other in map(compared, others) if not other[-1]), result)

    async def _keep_revocations(
        self, state: KitState, kit: RecoveryKit, kits: dict[str, list[KitVersion]]
    ) -> list[str]:
        """Compare the state with the last one of each later generation. A restore may have undone a revocation."""
        notes: list[str] = []
        is_damaged = False
        later = [name for name in kits if kits[name][-1].generation >= kit.version.generation]
        for prefix in sorted(later, key=lambda name: (kits[name][-1].generation, name == kit.access.prefix)):
            newest = await self._first_intact(replace(kit.access, prefix=prefix), reversed(kits[prefix]))
            is_damaged = is_damaged or newest is None or newest.version != kits[prefix][-1]
            if newest:
                notes += state.keep_revocations(KitState(newest.items))
        if is_damaged:
            notes.append("Warning: the newest version is damaged, so the last revoked credentials may work again.")
        if any(item.key == ROTATION_KEY for item in state.items):
            notes.append("Warning: `hostd rotate` had not finished, so old keys may be valid. Run it again afterwards.")
        return list(dict.fromkeys(notes))

    async def _nearest_times(self, edges_at: Collection[float], *, is_drill: bool) -> str:
        """Return a hint with the nearest earlier and later time whose plans have no defect."""
        versions = [item for versions in (await self._versions()).values() for item in versions]
        candidates = {math.floor(item.stored_at) + 1 for item in versions} | set(map(math.floor, edges_at))
        candidates |= set(map(math.ceil, edges_at))
        target_at, found = self.target_at or clock.now_s(), []
        for sign in (-1, 1):
            times_at = {at for at in candidates if sign * (at - target_at) > 0}
            for _ in range(_NEAREST_ATTEMPTS_MAX):
                if not (at := min(times_at, key=lambda at: abs(at - target_at), default=0)) or at > clock.now_s():
                    break
                moment = await dataclasses.replace(self, version=0, target_at=at)._moment(is_drill=is_drill)
                if moment and not moment.plan.defects:
                    await _check_blobs(moment)
                    found += [] if moment.plan.defects else [f"--at {format_time(at)}"]
                    break
                # An edge of the backups that lies further on is the next time at which this can change.
                edges = {round(edge + sign / 2) for edge in moment.plan.edges_at} if moment else set()
                further = {edge for edge in edges if sign * (edge - at) > 0}
                times_at = {other for other in times_at | further if sign * (other - at) > 0}
        return f"the nearest times that work: {', or '.join(found)}" if found else "no nearby time is complete"


async def _check_blobs(moment: KitMoment) -> None:
    """Read the blobs that the apps need. It is a defect if one is missing or damaged."""
    values, slots = {item.key: item.value for item in moment.plan.records}, asyncio.Semaphore(_CONCURRENT_READS_MAX)
    apps, digests = moment.plan.state.apps(), dict[str, set[str]]()
    deployed = [replace(apps[id], release_id=release_id) for id, release_id in moment.plan.deploys.items()]
    for app in (*apps.values(), *deployed):
        with contextlib.suppress(RecordUnreadable):
            for kind, needed_digests in needed_blobs(app, values).items():
                digests.setdefault(f"{kind} of app {app.name}", set()).update(needed_digests)

    async def check(digest: str) -> None:
        async with slots:
            with contextlib.suppress(BlobNotFound, BlobCorrupt, BlobKeyMissing):
                async for _ in await moment.read_blob(digest):
                    pass
                moment.blob_digests.add(digest)

    await run_all(*map(check, sorted(set().union(*digests.values()))))
    for label, needed in digests.items():
        if missing := sorted(needed - moment.blob_digests):
            moment.plan.defects.append(f"{label}: the blob {missing[0]} is missing or damaged")
