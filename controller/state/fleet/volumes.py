"""Manage the identity and location of app volumes: create, copy and reset them, and request moves.

Invariant: a job mounts a volume only by the ID in its `VolumeRecord`, and only after the record left the state `new`.
A host never creates a volume with an ID on mount. A crash during creation therefore leaves at most an empty volume that
no job has used. A lost volume is never silently replaced. Every reset, move and restore assigns a new ID, which makes
all older copies unusable.
"""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress

from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.model.apps import App
from controller.model.errors import VolumeNotFound, VolumeUnavailable
from controller.model.history import EntryKind
from controller.model.releases import ProcessType, Release
from controller.model.volume_backups import DEFAULT_PAUSE_MAX_S
from controller.model.volumes import AppVolume, NodeState
from controller.state import history_records, ownership
from controller.state.fleet.hosts import HostTracker
from controller.state.store import ControllerStore, event_put, require_app
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Conflict, DeadlineExceeded, Invalid, NotFound, ServiceError
from hostd.client import HostClient
from hostd.errors import HostFull, PauseTooLong
from hostd.tables import VOLUMES
from hostd.types.jobs import JobSpec
from hostd.types.limits import MIB
from hostd.types.volumes import BUILD_CACHE_VOLUME, VolumeMove, VolumeName, VolumeRecord, snapshot_reserve_bytes

CREATION_STEPS_MAX = 20
"""Creating a volume takes three steps. Jobs that start concurrently repeat some of them."""
_HOST_TIMEOUT_S = 10.0


def new_volume_id() -> str:
    """Return 64 random bits as hex."""
    return secrets.token_hex(8)


def new_volume_record(app: App, name: str, host_id: str) -> VolumeRecord:
    """Return the record of a volume that is yet to be created."""
    return VolumeRecord(app_id=app.id, app_name=app.name, name=name, id=new_volume_id(), host_id=host_id)


def require_space(subject: str, needed_bytes: int, host_id: str, available_bytes: int) -> None:
    """Raise `HostFull` if a node has too little disk space for `subject`."""
    if needed_bytes > available_bytes:
        raise HostFull(
            f"{subject} needs {needed_bytes // MIB} MiB of disk space, "
            f"and node {host_id} has {max(available_bytes, 0) // MIB} MiB to spare",
            hint="delete forks that you no longer need, or run `hostd df` on that node to see what uses its disk",
        )


def volume_hosts_of(records: Iterable[VolumeRecord]) -> dict[str, str]:
    """Return the host of each volume that has been created, by `APPID.NAME`."""
    return {f"{record.app_id}.{record.name}": record.host_id for record in records if record.state != "new"}


def problem_of(volume: VolumeRecord, node_state: NodeState, *, is_fork: bool = False) -> str:
    """Return why jobs cannot use a volume and how to recover, or an empty string if it is usable."""
    return ". ".join(filter(None, _cause_and_advice(volume, node_state, is_fork=is_fork)))


def _cause_and_advice(volume: VolumeRecord, node_state: NodeState, *, is_fork: bool = False) -> tuple[str, str]:
    if not volume.has_data:
        return "", ""
    app, node = volume.app_name, volume.host_id
    subject = f"volume {volume.name} of app {app}"
    restores = (
        f"restore its backup, if it has one, with `flynn -a {app} volume restore {volume.name}`, "
        f"restore the app from a file with `hostd restore --app {app} --overwrite FILE`"
    )
    remedies = "delete the fork, which has no backups" if is_fork else restores
    remedies += f", or start with an empty volume using `flynn -a {app} volume reset {volume.name}`"
    if volume.is_database_member:
        is_lost = node_state == "removed" or volume.state == "missing"
        step = "or give it up" if is_lost else f"run `hostd remove --force {node}`"
        remedies = (
            f"{step}. A backup store, or a member of a database that has a primary, is then replaced automatically. "
            "Otherwise run `flynn pg promote` if one member is left, "
            "or `flynn pg restore --at latest` or `flynn redis|mysql recover` if none is"
        )
    if volume.move:
        return f"{subject} is being moved from node {node} to {volume.move.host_id}", ""
    if node_state == "removed":
        return f"{subject} was on node {node}, which was removed", f"Join that machine again with its disk, {remedies}"
    if volume.state == "missing":
        return f"{subject} is missing from node {node}", f"Reattach its disk, {remedies}"
    if node_state == "down":
        return f"{subject} is on node {node}, which is down", f"Start that node. If it is lost, {remedies}"
    return (f"{subject} is being enlarged" if volume.growing_to_bytes else ""), ""


def without_move(volume: VolumeRecord, error: str) -> VolumeRecord:
    """Return the record with its move aborted. A copy that reached the target becomes obsolete."""
    if volume.move is None:
        return volume
    copy = str(VolumeName(volume.app_on_host, volume.name, volume.move.id))
    return replace(volume, move=None, error=error, obsolete_copies=volume.obsolete_copies | {copy: volume.move.host_id})


def _empty_replacement(volume: VolumeRecord, host_id: str, *, deletes_old: bool) -> VolumeRecord:
    """Return the record of an empty replacement for `volume`. Older copies are kept unless `deletes_old` is set."""
    old_copy = {volume.name_on_host: volume.host_id} if volume.host_id else {}
    obsolete = volume.obsolete_copies | old_copy if deletes_old else {}
    return replace(volume, id=new_volume_id(), host_id=host_id, state="new", error="", obsolete_copies=obsolete)


class AppVolumes:
    """The volumes of all apps. Any controller may call these methods. The leader performs the moves."""

    def __init__(self, store: ControllerStore, hosts: HostTracker) -> None:
        self._store = store
        self._hosts = hosts

    def problem(self, records: Collection[VolumeRecord], *, is_fork: bool = False) -> str:
        """Return why one job cannot mount all of these volumes now, or an empty string if it can."""
        for volume in records:
            if problem := problem_of(volume, self._hosts.node_state(volume.host_id), is_fork=is_fork):
                return problem
        with_data = [record for record in records if record.has_data]
        if len({record.host_id for record in with_data}) > 1:
            locations = ", ".join(f"{record.name} on {record.host_id}" for record in with_data)
            return f"its volumes are on different nodes ({locations}). Move them to one node with `flynn volume move`"
        return ""

    def required_hosts(
        self, release: Release | None, names: Collection[str], records: Mapping[str, VolumeRecord]
    ) -> dict[str, str]:
        """Return the host on which each of a job's volumes (`APPID.NAME`) is or must be created, if that is decided.

        New volumes are created beside one that a chain of process types connects them with. Otherwise a type that
        mounts two volumes could never start after two other types have each created one.
        """
        hosts = volume_hosts_of(records[name] for name in names if name in records)
        if hosts or not names or not release:
            return hosts
        connected, groups = set(names), [{mount.name for mount in item.volumes} for item in release.processes.values()]
        for _ in groups:
            connected.update(*(group for group in groups if group & connected))
        existing = (records[name] for name in sorted(connected) if name in records)
        host_id = next((item.host_id for item in existing if item.has_data and not self.problem([item])), None)
        return dict.fromkeys(names, host_id) if host_id else {}

    async def list_volumes(self, app: App) -> list[AppVolume]:
        """List an app's volumes, without its build cache."""
        return [
            self._to_app_volume(record)
            for record in (await self._store.volumes(app.id)).values()
            if record.name != BUILD_CACHE_VOLUME
        ]

    def _to_app_volume(self, volume: VolumeRecord) -> AppVolume:
        return AppVolume(
            name=volume.name,
            id=volume.id,
            host_id=volume.host_id,
            node_state=self._hosts.node_state(volume.host_id) if volume.host_id else "up",
            state=volume.state,
            moving_to=volume.move.host_id if volume.move else "",
            problem=self.problem([volume]),
            error=volume.error,
            growing_to_bytes=volume.growing_to_bytes,
        )

    # Mounting

    async def attach(self, app: App, host_id: str, spec: JobSpec, names: Collection[str]) -> JobSpec:
        """Return `spec` with the volumes `names` (`APPID.NAME`) mapped to their names on the host.

        Volumes that do not exist yet are created on that host. Raises `VolumeUnavailable`, and propagates errors of the
        host and the store.
        """
        if not names:
            return spec
        host = self._hosts.by_id.get(host_id)
        if host is None:
            raise NotFound(f"host {host_id} is no longer registered", retry=True)
        names_on_host = {
            name: (await self.ensure_volume(app, name, host_id, host.client)).name_on_host for name in sorted(names)
        }
        mounts = tuple(replace(mount, name=names_on_host.get(mount.name, mount.name)) for mount in spec.volumes)
        return replace(spec, volumes=mounts)

    async def ensure_volume(self, app: App, full_name: str, host_id: str, client: HostClient) -> VolumeRecord:
        """Return the record of the volume `APPID.NAME`, creating it on the host if necessary. See `attach`."""
        name = full_name.removeprefix(f"{app.id}.")
        for _ in range(CREATION_STEPS_MAX):
            volume = (await self._store.volumes(app.id)).get(full_name)
            if volume is None:
                await self._store.app_with_revision(app.id)
                await self._store.swap_volumes((None, new_volume_record(app, name, host_id)))
            elif volume.state == "new" and volume.host_id == host_id:
                await client.reserve_volume(volume.name_on_host)
                await self._store.swap_volumes((volume, replace(volume, state="ready")))
            elif volume.host_id == host_id and not volume.is_offline and await _exists_on_host(client, volume):
                return volume
            elif not volume.has_data:
                await self._store.swap_volumes((volume, _empty_replacement(volume, host_id, deletes_old=True)))
            else:
                observed = replace(volume, state="missing") if volume.host_id == host_id else volume
                wrong_node_message = f"volume {name} of app {app.name} is on node {volume.host_id}"
                raise VolumeUnavailable(self.problem([observed], is_fork=bool(app.fork)) or wrong_node_message)
        raise Conflict(f"volume {name} of app {app.name} is being modified concurrently", retry=True)

    # Copies for forks

    async def check_space(self, original: App, extra_bytes: int, *, copy_count: int = 1) -> None:
        """Raise `HostFull` unless each node can copy its volumes of an app, and one can also hold `extra_bytes`."""
        needed_bytes, extra_bytes = Counter[str](), extra_bytes * copy_count
        for volume in (await self._store.volumes(original.id)).values():
            if volume.has_data and not self.problem([volume]):  # `copy` refuses the others.
                space = await self._hosts.by_id[volume.host_id].client.clone_space(volume.name_on_host)
                needed_bytes[volume.host_id] += space.needed_bytes * copy_count
                subject = f"a copy of the volumes of {original.name}"
                require_space(subject, needed_bytes[volume.host_id], volume.host_id, space.available_bytes)
        if extra_bytes:
            host_ids = [id for id in self._hosts.by_id if self._hosts.node_state(id) == "up"]
            spare_bytes = {id: await self.available_bytes(id) - needed_bytes[id] for id in host_ids}
            if host_id := max(spare_bytes, key=spare_bytes.__getitem__, default=""):
                require_space(f"a copy of the databases of {original.name}", extra_bytes, host_id, spare_bytes[host_id])

    async def available_bytes(self, host_id: str) -> int:
        """Return the disk space that copies may use on a node that is up."""
        report = await self._hosts.by_id[host_id].client.report(timeout_s=_HOST_TIMEOUT_S)
        return report.disk_free_bytes - snapshot_reserve_bytes(report.disk_bytes)

    async def copy(self, original: App, fork: App, name: str) -> None:
        """Give a fork one instant of the original's volume, on the same node. The call is idempotent.

        The record is stored before the copy exists, so deleting the fork always deletes the copy. Nothing is copied if
        the volume has no data, is a build cache, or is a per-node volume. The fork then starts with an empty one.
        Raises `VolumeUnavailable`, `PauseTooLong`, `HostFull`, or `AppNotFound` if the fork was deleted.
        """
        for _ in range(CREATION_STEPS_MAX):
            await self._store.app_with_revision(fork.id)
            source = (await self._store.volumes(original.id)).get(f"{original.id}.{name}")
            volume = (await self._store.volumes(fork.id)).get(f"{fork.id}.{name}")
            if source is None or not source.has_data or (volume and volume.has_data):
                return
            cause, _ = _cause_and_advice(source, self._hosts.node_state(source.host_id))
            if cause:  # The usual advice would replace the original's data.
                hint = "the fork was discarded; repeat the command later, or fork from the backups with --at"
                raise VolumeUnavailable(cause, hint=hint)
            if volume is None:
                await self._store.swap_volumes((None, new_volume_record(fork, name, source.host_id)))
            elif volume.host_id != source.host_id:
                await self._store.swap_volumes((volume, _empty_replacement(volume, source.host_id, deletes_old=True)))
            else:
                client = self._hosts.by_id[source.host_id].client
                await self._clone(client, source, volume)
                if await self._store.swap_volumes((volume, replace(volume, state="ready"))):
                    return
                if await tables.APPS.get(self._store.raw, fork.id) is None:
                    with suppress(ServiceError):  # The fork may have been purged before the node got the request.
                        await client.remove_volume(volume.name_on_host)
        raise Conflict(f"volume {name} of app {fork.name} is being modified concurrently", retry=True)

    async def _clone(self, client: HostClient, source: VolumeRecord, copy: VolumeRecord) -> None:
        """Clone a volume, with the same limit on the pause as for its backups."""
        policy = await tables.VOLUME_POLICIES.get(self._store.raw, f"{source.app_id}.{source.name}")
        pause_max_s = DEFAULT_PAUSE_MAX_S if policy is None or policy.pause_max_s is UNSET else policy.pause_max_s
        subject = f"volume {source.name} of app {source.app_name}"
        try:
            await client.clone_volume(source.name_on_host, copy.name_on_host, pause_max_s=pause_max_s)
        except DeadlineExceeded:  # The tracker closes the client of a node that loses its lease.
            raise VolumeUnavailable(f"node {source.host_id} stopped responding while it copied {subject}") from None
        except PauseTooLong:
            raise PauseTooLong(
                f"copying {subject} would pause its writes for more than {pause_max_s:g} s",
                hint="fork from its backups with --at, or allow more time with "
                f"`flynn -a {source.app_name} volume backups enable {source.name} --max-pause DURATION`. "
                "Pauses are much shorter on a node with XFS or Btrfs",
            ) from None
        except NotFound:
            raise VolumeUnavailable(f"{subject} is no longer on node {source.host_id}", hint="try again") from None

    # Checks before a release is created or deployed

    async def check_release(self, app: App, release: Release) -> None:
        """Raise `Invalid` if a volume would be both cluster-wide and per-node, or would switch between the two.

        In either case a process would find the volume empty.
        """
        current = await self._current_release(app)
        before, after = ownership.per_node_volumes(current), ownership.per_node_volumes(release)
        with_data = {name for name, record in (await self._store.volumes(app.id)).items() if record.has_data}
        mounted = {mount.name for process in release.processes.values() for mount in process.volumes}
        if changed := (after & with_data) | ((before - after) & mounted):
            name = min(changed).removeprefix(f"{app.id}.")
            raise Invalid(
                f"volume {name} would start empty: a global process type has a separate volume on each node",
                hint=f"run `flynn volume remove {name}`, change the process type, then add a volume with another name",
            )
        for type, process in sorted(release.processes.items()):
            if not process.is_global and (shared := after & {mount.name for mount in process.volumes}):
                name = min(shared).removeprefix(f"{app.id}.")
                raise Invalid(
                    f"a global process type has a separate volume {name} on each node, "
                    f"so {type} would start on an empty one whenever it moves",
                    hint="give each process type its own volume with `flynn volume add NAME:PATH --type TYPE`",
                )

    async def check_deployable(self, app: App, release: Release, initial_counts: Mapping[str, int]) -> None:
        """Raise `VolumeUnavailable` if a process that must run needs a lost volume, because waiting would not help."""
        counts = (await self._store.formation(app.id, app.release_id)).processes | dict(initial_counts)
        volumes = await self._store.volumes(app.id)
        for type, process in release.processes.items():
            for volume in (volumes[mount.name] for mount in process.volumes if mount.name in volumes):
                is_lost = volume.state == "missing" or self._hosts.node_state(volume.host_id) == "removed"
                if counts.get(type) and volume.has_data and is_lost:
                    raise VolumeUnavailable(f"{type} cannot start: {self.problem([volume], is_fork=bool(app.fork))}")

    async def _current_release(self, app: App) -> Release | None:
        return await self._store.release(app.id, app.release_id) if app.release_id else None

    # Operator commands

    async def reset(self, app: App, name: str) -> None:
        """Replace a volume with an empty one. Raises `VolumeNotFound`, or `Conflict` during a move.

        The old data is deleted only if it is reachable now. A copy that reappears later may be the only one left.
        """

        async def reset(transaction: Transaction) -> None:
            volume = await _require_volume(transaction, app, name)
            if volume.move:
                hint = f"run `flynn volume move {name} {volume.host_id}` to cancel the move"
                raise Conflict(f"volume {name} is being moved to node {volume.move.host_id}", hint=hint)
            is_reachable = volume.state != "missing" and self._hosts.node_state(volume.host_id) == "up"
            replacement = _empty_replacement(volume, "", deletes_old=is_reachable or not volume.has_data)
            await _put_volume(transaction, replacement)
            await history_records.record(transaction, app.id, history_records.entry(EntryKind.VOLUME, name))

        await transact(self._store.raw, reset)

    async def move(self, app: App, name: str, host_id: str) -> list[AppVolume]:
        """Start moving a volume and all volumes that share a process type with it. Return the moving volumes.

        Raises `VolumeNotFound`, `VolumeUnavailable`, `NotFound` (no such node) or `Conflict`.
        """
        release = await self._current_release(app)
        names, users = mounted_together(f"{app.id}.{name}", release.processes.values() if release else ())

        async def request_moves(transaction: Transaction) -> list[AppVolume]:
            if not (await _require_volume(transaction, app, name)).has_data:
                raise Conflict(f"volume {name} has no data to move", hint="it is created where its first process runs")
            changed = []
            for full_name in sorted(names):
                volume = await transaction.get(VOLUMES, full_name)
                if volume and volume.has_data:
                    changed.append(self._with_move(volume, host_id, users, is_fork=bool(app.fork)))
                    await _put_volume(transaction, changed[-1])
            return [self._to_app_volume(volume) for volume in changed if volume.move]

        return await transact(self._store.raw, request_moves)

    def _with_move(
        self, volume: VolumeRecord, host_id: str, users: Collection[ProcessType], *, is_fork: bool
    ) -> VolumeRecord:
        if volume.host_id == host_id:
            return without_move(volume, "it was cancelled")
        if volume.move and volume.move.host_id == host_id:
            return volume
        if problem := self.problem([volume], is_fork=is_fork):
            raise VolumeUnavailable(problem)
        if (state := self._hosts.node_state(host_id)) == "removed":
            raise NotFound(f"node {host_id[:80]!r} not found", hint="run `hostd nodes` to list the nodes")
        if state == "down":
            raise Conflict(f"node {host_id[:80]} is down", hint="run `hostd nodes` to see which nodes are up")
        info = self._hosts.fleet.hosts[host_id].info
        if info.is_draining:
            raise Conflict(f"node {host_id} is being drained", hint=f"run `hostd undrain {host_id}` first")
        if missing_tags := {tag for process in users for tag in process.tags.items()} - info.tags.items():
            tag = "=".join(min(missing_tags))
            raise Conflict(
                f"node {host_id} lacks the tag {tag}, which the volume's processes need",
                hint="add the tag with `hostd tag`",
            )
        return replace(volume, move=VolumeMove(host_id=host_id, id=new_volume_id()), error="")


async def _require_volume(transaction: Transaction, app: App, name: str) -> VolumeRecord:
    volume = await transaction.get(VOLUMES, f"{app.id}.{name}")
    if volume is None:
        raise VolumeNotFound(
            f"{app.name} has no volume {name[:80]!r} on any node", hint="run `flynn volume` to list the app's volumes"
        )
    return volume


async def _put_volume(transaction: Transaction, volume: VolumeRecord) -> None:
    await require_app(transaction, volume.app_id)
    if await transaction.put(VOLUMES, f"{volume.app_id}.{volume.name}", volume):
        transaction.add(event_put("volume", volume.app_id, volume.name, volume))


def mounted_together(name: str, processes: Collection[ProcessType]) -> tuple[set[str], list[ProcessType]]:
    """Return the volumes that have to be on the same node as `name`, and the process types that mount them."""
    names = {name}
    while True:
        users = [process for process in processes if any(mount.name in names for mount in process.volumes)]
        mounted = {mount.name for process in users for mount in process.volumes}
        if mounted <= names:
            return names, users
        names |= mounted


async def _exists_on_host(client: HostClient, volume: VolumeRecord) -> bool:
    try:
        await client.get_volume(volume.name_on_host)
    except NotFound:
        return False
    return True
