"""The storage step of a launch: prepare a job's layers, volumes and upper directory, and plan its mounts.

The spawner's child executes the plan in the job's own mount namespace, so nothing is mounted in the host's. `undo`
therefore only removes `jobs/<id>`. It may be called at any time after the job's last process has exited, twice, or
without `apply`. It renames the directory at once and deletes it in the background. After a crash, `open` finishes the
deletion.

Mounts dominate a job's start time, so two kinds of files avoid them. Files common to all jobs of this host form one
extra read-only layer (`hostlayer`). The job's own resolv.conf, hosts and hostname are written directly into its upper
directory.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import logging
import os
import re
import secrets
import stat
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import ParamSpec, TypeVar
from weakref import WeakValueDictionary

import msgspec

from discovery.kit.supervisor import run_all
from discovery.wire.errors import ServiceError, Unavailable
from hostd.admission import check_files, user_of
from hostd.client import HostClient
from hostd.errors import HostFull, ImageNotFound, InvalidSpec, LaunchFailed
from hostd.runtime.storage import copyup, secret_files
from hostd.runtime.storage.hostlayer import HostLayers, create_public_dir
from hostd.runtime.storage.pause import JobFreezer
from hostd.runtime.storage.temp_disks import (
    DEFAULT_POOL_SIZE,
    ROOT_DIR,
    SECRETS_MOUNT_DIR,
    UPPER_DIR,
    WORK_DIR,
    DiskUsage,
    TempDisk,
    TempDiskPool,
)
from hostd.runtime.storage.volume_disks import DATA_DIR, VolumeDisk, mount_snapshot
from hostd.runtime.storage.volumes import VolumeStore
from hostd.types.images import ImageUser, LayerRef
from hostd.types.jobs import JobSpec, parse_job_id
from hostd.types.limits import Resources
from hostd.types.network import INTERNAL_ROUTER_HOST, link_hosts
from hostd.types.volumes import SNAPSHOT_OUTCOMES_FILE, SnapshotOutcome
from netns.syscalls import closing
from rootfs import mounts
from rootfs.artifacts import ArtifactFetcher, ResolveService, ServiceTls
from rootfs.errors import BlobMismatch, BlobMissing, FetchFailed, ImageMissing, NameInvalid, OutOfSpace, RootfsError
from rootfs.layers import lookup
from rootfs.layers.cache import LayerCache, lower_dirs
from rootfs.layers.lookup import find
from rootfs.layers.removal import log_removal_failure, remove_tree
from rootfs.layers.stream import UnpackLimits
from rootfs.mounts import Bind, PlanStep
from rootfs.oci.store import ImageStore
from rootfs.passwd import find_user
from rootfs.types import digest_hex

_HOSTNAME_PATTERN = re.compile(r"[A-Za-z0-9]([A-Za-z0-9.-]{0,62})?")
_TRASH_PREFIX = ".trash-"
_LAUNCH_RECORD = "launch.json"
_DIRECT_IO_DELAY_S = 1.0
_CONCURRENT_LAYERS_MAX = 3
"""Per job. Each download occupies a thread, so an image with many layers would otherwise delay other launches."""
FETCH_STALL_TIMEOUT_S = 30.0
"""The stall timeout of a download from another host. After it, the layer is requested from the next host."""
P = ParamSpec("P")
T = TypeVar("T")
_log = logging.getLogger(__name__)


class StorageState(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the storage step: the mount `plan` and the host directory `root` on which it builds the root.

    `writable_dir` is the path at which this process can reach `upper` and `work`. `device` is the `MAJOR:MINOR` of the
    job's temp disk, if it has one, and `volume_devices` are those of its volumes. The job's I/O limits must be set on
    all of them. With `has_own_init`, the image needs its command to be PID 1.
    """

    root: str
    plan: tuple[PlanStep, ...]
    writable_dir: str = ""
    device: str = ""
    volume_devices: tuple[str, ...] = ()
    has_own_init: bool = False


class UpperHandle:
    """An open upper directory, which stays readable after its job has ended. `layer_paths` are bottom first."""

    def __init__(self, fd: int, layer_paths: list[str]) -> None:
        self.fd = fd
        self.layer_paths = layer_paths
        self.trash_path: Path | None = None

    def close(self) -> None:
        """Release the directory. Blocks, because this frees the files of a job that has ended."""
        os.close(self.fd)
        if self.trash_path is not None:
            remove_tree(self.trash_path, log_removal_failure)


class StorageStep:
    """Manages `layers`, `downloads`, `host`, `jobs`, `volumes` and `snapshots` in the state directory."""

    def __init__(
        self,
        state_dir: Path,
        *,
        resolve: ResolveService | None = None,
        service_tls: ServiceTls | None = None,
        peer_addresses: Callable[[], Iterable[str]] = tuple,
        disk_pool_size: int = DEFAULT_POOL_SIZE,
        freezer: JobFreezer | None = None,
    ) -> None:
        """Create the step without accessing the state directory. `peer_addresses` lists hosts that may have layers."""
        self.images = ImageStore(state_dir / "images")
        self.layers = LayerCache(state_dir / "layers")
        self._downloads = ImageStore(state_dir / "downloads")
        self._artifacts = ArtifactFetcher(self._downloads, resolve=resolve, service_tls=service_tls)
        self._peer_addresses = peer_addresses
        self._fetch_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._state_dir = state_dir
        self._jobs_dir = state_dir / "jobs"
        self.volumes = VolumeStore(state_dir, freezer)
        self.snapshot_lock = asyncio.Lock()
        """Concurrent snapshots would lengthen each other's pauses, and count on the same free space."""
        self._host_layers = HostLayers(state_dir / "host")
        self._state_mounts: list[str] = []
        self._kernel_paths = mounts.probe_kernel_paths()
        self._layers_by_job: dict[str, tuple[str, ...]] = {}
        self.disks = TempDiskPool(state_dir, size_bytes=Resources().temp_disk_bytes, pool_size=disk_pool_size)
        self._temp_disks: dict[str, TempDisk] = {}
        self._secret_fds: dict[str, int] = {}
        self._volume_disks: dict[str, list[VolumeDisk]] = {}
        self._pending_close: deque[TempDisk | VolumeDisk] = deque()
        self._removal_executor = ThreadPoolExecutor(1, thread_name_prefix="hostd-removal")
        self._unmount_executor = ThreadPoolExecutor(thread_name_prefix="hostd-unmount")
        self._unmounts: dict[Future[None], set[str]] = {}
        """The volumes that each unmount releases. Threads read it, so it is replaced and never modified."""

    async def open(self) -> None:
        """Create the directories and clean up after a crash. Raises `Unavailable` if there is no init executable."""
        await asyncio.to_thread(self._open)

    def _open(self) -> None:
        self._jobs_dir.mkdir(parents=True, exist_ok=True)
        self.volumes.open({path.name for path in self._jobs_dir.iterdir()})
        for path in self._jobs_dir.glob(_TRASH_PREFIX + "*"):
            remove_tree(path, log_removal_failure)
        if self._downloads.path.exists():
            remove_tree(self._downloads.path, log_removal_failure)
        self.layers.open()
        self.disks.open()
        self._host_layers.open()
        layers = (self.layers.path, *self.layers.path.iterdir())
        parts = (*layers, self._host_layers.path, self._jobs_dir, self.volumes.path)
        self._state_mounts = [str(self._state_dir), *(str(path) for path in parts if path.is_mount())]

    async def apply(
        self,
        spec: JobSpec,
        *,
        hostname: str,
        nameserver: str = "",
        ip: str = "",
        uid_base: int = 0,
        cgroups: Mapping[str, str] | None = None,
    ) -> StorageState:
        """Create the job's directories and return its mount plan.

        Missing layers are fetched and unpacked, which takes seconds. Otherwise this takes well under a millisecond.

        `nameserver` is the node's gateway address, which /etc/hosts also lists as `INTERNAL_ROUTER_HOST`. If it is
        empty, the node has neither discovery nor a router, and the host's resolv.conf is copied.

        `uid_base` is the host UID of the job's root user. Files on disk have the owners that the job sees. `cgroups`
        maps controllers to the job's cgroups, which appear at /sys/fs/cgroup.

        Raises:
            InvalidSpec: A name, path or mount source is invalid.
            ImageNotFound: A layer cannot be found.
            Unavailable: A layer cannot be fetched at the moment.
            HostFull: The disk is full.
            LaunchFailed: A layer is corrupt.
        """
        check_files(spec)
        with _translate_errors():
            self._layers_by_job[spec.id] = tuple(layer.digest for layer in spec.all_layers)
            self.volumes.acquire(spec.id, spec.volumes, is_reader=spec.snapshot_pause_max_s is not msgspec.UNSET)
            lower = await self._prepare_lower_dirs(spec.layers)
            host_layer = self._host_layers.cached_layer(lower)
            if host_layer is None:
                host_layer = await asyncio.to_thread(self._host_layers.ensure, tuple(lower))
            lower.append(host_layer)
            images = {mount.path: await self._prepare_lower_dirs(mount.layers) for mount in spec.image_mounts or ()}
            etc = _etc_files(hostname, nameserver, ip)
            etc["hosts"] += link_hosts(spec.links or (), spec.ports, ip)
            if spec.snapshot_pause_max_s is not msgspec.UNSET:
                etc[SNAPSHOT_OUTCOMES_FILE] = await self._snapshot_volumes(spec, spec.snapshot_pause_max_s)
            if not self.disks.unavailable_reason:
                self._keep_disk(spec.id, await self.disks.take(spec.resources.temp_disk_bytes))
            # These cases may sync a disk or access arbitrary paths, so they run in a thread.
            if spec.volumes or spec.mounts or (self._jobs_dir / spec.id).exists():
                return await asyncio.to_thread(self._prepare, spec, lower, images, etc, uid_base, cgroups)
            # Creating a few files is faster than waking a thread.
            return self._prepare(spec, lower, images, etc, uid_base, cgroups)

    async def take_snapshot(self, reader_id: str, name: str, pause_max_s: float) -> SnapshotOutcome:
        """Run `VolumeStore.snapshot_for` once no other snapshot is being taken."""
        async with self.snapshot_lock:
            return await run_to_completion(self.volumes.snapshot_for, reader_id, name, pause_max_s)

    async def _snapshot_volumes(self, spec: JobSpec, pause_max_s: float) -> str:
        """Take the snapshots for a job, and return their outcomes as JSON."""
        await run_to_completion(self.volumes.remove_snapshots_of, spec.id)  # left by an interrupted launch
        names = sorted({volume.name for volume in spec.volumes})
        outcomes = {name: await self.take_snapshot(spec.id, name, pause_max_s) for name in names}
        return msgspec.json.encode({volume.path: outcomes[volume.name] for volume in spec.volumes}).decode()

    def _snapshot_path(self, job_id: str, name: str) -> Path | None:
        path = self.volumes.reader_path(job_id, name)
        return path if job_id in self.volumes.snapshot_owners and path.exists() else None

    async def _prepare_lower_dirs(self, layers: tuple[LayerRef, ...]) -> list[Path]:
        missing = {layer.digest: layer for layer in layers if not self.layers.has(layer.digest)}
        slots = asyncio.Semaphore(_CONCURRENT_LAYERS_MAX)

        async def ensure(layer: LayerRef) -> None:
            async with slots:
                await self._ensure_layer(layer)

        await run_all(*map(ensure, missing.values()))
        for layer in layers:
            self.layers.touch(layer.digest)
        return lower_dirs(self.layers.path_of(layer.digest) for layer in layers)

    async def _ensure_layer(self, layer: LayerRef) -> None:
        async def get_blob() -> Path:
            if self.images.has_blob(layer.digest):
                return self.images.blob(layer.digest)
            if not layer.url:  # Keep the blob while a local job needs it, because the source host may fail.
                return await self.fetch(layer, self.images)
            return await self._artifacts.fetch(layer.url, layer.digest, layer.size_bytes)

        try:
            limits = UnpackLimits.from_disk_space(layer.unpacked_max_bytes) if layer.unpacked_max_bytes else None
            await self.layers.ensure(layer.digest, get_blob, limits)
        finally:
            self._downloads.remove_blob(layer.digest)

    async def fetch(self, layer: LayerRef, into: ImageStore) -> Path:
        """Fetch a layer of an image from the first other host that has it. Raises `BlobMissing` or `OutOfSpace`."""
        lock = self._fetch_locks.setdefault(layer.digest, asyncio.Lock())
        async with lock:  # A new node's first jobs need the layers that it is already replicating.
            return into.blob(layer.digest) if into.has_blob(layer.digest) else await self._fetch(layer, into)

    async def _fetch(self, layer: LayerRef, into: ImageStore) -> Path:
        for address in self._peer_addresses():
            try:
                with ExitStack() as blob:
                    writer = blob.enter_context(into.new_blob(layer.digest, layer.size_bytes))
                    async with HostClient(address) as host, asyncio.timeout(FETCH_STALL_TIMEOUT_S) as deadline:
                        async for chunk in host.blob(layer.digest):
                            await asyncio.to_thread(writer.write, chunk)
                            deadline.reschedule(asyncio.get_running_loop().time() + FETCH_STALL_TIMEOUT_S)
                    await asyncio.to_thread(blob.pop_all().close)  # The commit syncs the whole blob to disk.
                return into.blob(layer.digest)
            except TimeoutError:
                _log.warning("fetching layer %s from %s stalled for %g s", layer.digest, address, FETCH_STALL_TIMEOUT_S)
            except (ServiceError, BlobMismatch) as error:
                _log.debug("cannot fetch layer %s from %s: %s", layer.digest, address, error)
        raise BlobMissing(
            f"layer {layer.digest} has no URL, and no reachable host has it",
            hint="list the images with `hostd image list`, or build them with `hostd image build`",
        )

    async def resolve_user(self, layers: tuple[LayerRef, ...], text: str) -> ImageUser:
        """Resolve `USER[:GROUP]` in an image, unpacking its layers first if necessary.

        Raises `InvalidSpec` for an unknown user or group, and the layer errors of `apply`.
        """
        with _translate_errors():
            user = await asyncio.to_thread(find_user, await self._prepare_lower_dirs(layers), text)
        return ImageUser(uid=user.uid, gid=user.gid, home=user.home, groups=user.groups)

    async def read_file(self, layers: tuple[LayerRef, ...], path: str) -> bytes:
        """Return a small file of an image, or b"" if there is none. Raises the layer errors of `apply`."""
        with _translate_errors():
            return await asyncio.to_thread(lookup.read, await self._prepare_lower_dirs(layers), path)

    async def fetch_blobs(self, layers: Iterable[LayerRef]) -> None:
        """Copy layers from other hosts into the image store. Raises the layer errors of `apply`."""
        with _translate_errors():
            for layer in layers:
                await self.fetch(layer, self.images)

    async def unpack_layers(self, layers: tuple[LayerRef, ...]) -> None:
        """Fetch and unpack the layers that are missing. Raises the layer errors of `apply`."""
        with _translate_errors():
            await self._prepare_lower_dirs(layers)

    async def unpack_images(self) -> None:
        """Unpack the layers of all current images, small images first, so that no first job has to wait for them."""
        try:
            with _translate_errors():
                images = [image for image in await asyncio.to_thread(self.images.images) if not image.is_replaced]
                for image in sorted(images, key=lambda image: sum(layer.size_bytes for layer in image.layers)):
                    for layer in image.layers:
                        await self._ensure_layer(LayerRef(digest=layer.digest, size_bytes=layer.size_bytes))
        except (ServiceError, OSError) as error:  # A job that needs the layer will report the error too.
            _log.warning("failed to unpack images in advance: %s", error)

    def _prepare(
        self,
        spec: JobSpec,
        lower: list[Path],
        images: Mapping[str, list[Path]],
        etc: dict[str, str],
        uid_base: int,
        cgroups: Mapping[str, str] | None,
    ) -> StorageState:
        job_dir = self._jobs_dir / spec.id
        if job_dir.exists():
            self._discard(spec.id)  # Left by a launch that a crash interrupted.
        secrets_dir = str(job_dir / SECRETS_MOUNT_DIR)
        volumes = self._mount_volumes(spec, lower[:-1])
        binds = [*self._binds(spec, volumes), *secret_files.binds(spec.secrets, secrets_dir)]
        disk = self._temp_disks.get(spec.id)
        attached = [] if disk is None else [(disk.source, str(job_dir), True)]
        attached += [(volume.source, str(job_dir / name), True) for name, volume in volumes.items()]
        if spec.secrets:
            fd = self._secret_fds[spec.id] = secret_files.create_tmpfs(spec.secrets, uid_base, user_of(spec))
            attached.append((f"/proc/{os.getpid()}/fd/{fd}", secrets_dir, False))
        steps = mounts.plan(
            lower=lower,
            upper=job_dir / UPPER_DIR,
            work=job_dir / WORK_DIR,
            kernel=self._kernel_paths,
            binds=binds,
            images=images,
            cgroups=cgroups,
            uid_base=uid_base,
            idmaps=self._idmaps(binds) if uid_base else (),
            shm_bytes=spec.resources.shm_bytes,
            attached=attached,
        )
        directories = [*spec.directories, *([spec.working_dir] if spec.working_dir != "/" else ())]
        steps += [("mkdir", path, 0o755) for path in directories]
        steps += mounts.read_only_steps(spec.read_only_paths)
        writable_dir = job_dir if disk is None else disk.path
        try:
            job_dir.mkdir(mode=0o700)  # The job never traverses this directory, `work` or `root`.
            if disk is None:
                create_public_dir(job_dir / UPPER_DIR)
                for name in (WORK_DIR, ROOT_DIR, SECRETS_MOUNT_DIR):
                    (job_dir / name).mkdir(mode=0o700)
            for name in volumes:
                (writable_dir / name).mkdir(mode=0o700)
            _write_etc(writable_dir / UPPER_DIR / "etc", etc)
            if has_own_init := _has_s6_overlay(tuple(lower)):
                # s6-overlay gives /run to the user with a setuid program, which no_new_privs disables.
                create_public_dir(writable_dir / UPPER_DIR / "run")
                os.chown(writable_dir / UPPER_DIR / "run", *user_of(spec))
        except BaseException:
            self._discard(spec.id)
            raise
        return StorageState(
            root=str(job_dir / ROOT_DIR),
            plan=tuple(steps),
            writable_dir=str(writable_dir),
            device="" if disk is None else disk.device,
            volume_devices=tuple(volume.device for volume in volumes.values()),
            has_own_init=has_own_init,
        )

    def _mount_volumes(self, spec: JobSpec, image: list[Path]) -> dict[str, VolumeDisk]:
        """Mount the volumes that have a size limit, and return them by the name of their mount point in `jobs/<id>`.

        A new volume is initialized with the image's content at its path.
        """
        copyup.check_mount_points(image, [volume.path for volume in spec.volumes])
        by_name = {}
        disks = self._volume_disks[spec.id] = []
        for index, volume in enumerate(spec.volumes):
            if self.volumes.path_of(volume.name).is_file() and self.volumes.size_bytes(volume.name) < volume.size_bytes:
                # A mounted volume does not grow here, so wait until the mounts of ended jobs are closed.
                wait([unmount for unmount, names in self._unmounts.items() if volume.name in names])
            if snapshot := self._snapshot_path(spec.id, volume.name):
                disk = mount_snapshot(snapshot) if snapshot.is_file() else None
            else:
                fill = copyup.volume_initializer(image, volume.path, spec.user)
                disk = self.volumes.mount(volume.name, 0 if self.disks.unavailable_reason else volume.size_bytes, fill)
            if disk is not None:
                disks.append(disk)
                by_name[f"volume-{index}"] = disk
        return by_name

    def _keep_disk(self, job_id: str, disk: TempDisk) -> None:
        """Keep the disk open until `undo`, so that the job's last process does not wait for the unmount."""
        self._release(job_id)
        self._temp_disks[job_id] = disk
        asyncio.get_running_loop().call_later(_DIRECT_IO_DELAY_S, self._enable_direct_io, job_id, disk)

    def _enable_direct_io(self, job_id: str, disk: TempDisk) -> None:
        if self._temp_disks.get(job_id) is disk:  # The job is still running.
            asyncio.get_running_loop().run_in_executor(None, disk.enable_direct_io)

    def _release(self, job_id: str) -> None:
        disks: list[TempDisk | VolumeDisk] = [*self._volume_disks.pop(job_id, ())]
        if (disk := self._temp_disks.pop(job_id, None)) is not None:
            disks.append(disk)  # For an adopted job this is its root, which can keep its volumes mounted.
        if disks and (names := self.volumes.used_by(job_id)):
            unfinished = {unmount: held for unmount, held in self._unmounts.items() if not unmount.done()}
            started = {self._unmount_executor.submit(self._unmount, item, names): names for item in disks}
            self._unmounts = unfinished | started
        elif disks:
            self._pending_close.extend(disks)
            # Deferred so that the thread does not compete with the caller for the GIL.
            asyncio.get_running_loop().call_soon(self._close_disks)
        if (secrets_fd := self._secret_fds.pop(job_id, -1)) >= 0:
            os.close(secrets_fd)

    def _unmount(self, disk: TempDisk | VolumeDisk, volume_names: set[str]) -> None:
        disk.close()
        self.volumes.shrink_idle_caches(volume_names)

    def _close_disks(self) -> None:
        while self._pending_close:
            self._removal_executor.submit(self._pending_close.popleft().close)

    def adopt(self, spec: JobSpec, pid: int, device: str = "") -> None:
        """Take over the temp disk and volumes of a job that survived a restart of hostd.

        `pid` is any process of the job, and `device` comes from its `StorageState`.
        """
        self.volumes.acquire(spec.id, spec.volumes, is_reader=spec.snapshot_pause_max_s is not msgspec.UNSET)
        try:
            root = os.open(f"/proc/{pid}/root", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        except OSError:  # The process has just exited.
            return
        overlay = TempDisk(root, spec.resources.temp_disk_bytes, device, is_overlay=True)
        if not overlay.is_dedicated():
            overlay.close()
            return
        # The upper directory cannot be reached through the overlay. While the overlay is open, its loop device stays
        # attached to this job's disk, so a second mount of that device is safe.
        try:
            disk = overlay.mount_again()
        except (OSError, ValueError) as error:
            _log.warning("the files of job %s cannot be listed or retained: %s", spec.id, error)
            self._keep_disk(spec.id, overlay)
            return
        self._keep_disk(spec.id, disk)
        self._removal_executor.submit(overlay.close)

    def open_upper(self, spec: JobSpec) -> UpperHandle | None:
        """Open the directory with the files that a job has written, or return `None` if it has none."""
        disk = self._temp_disks.get(spec.id)
        if disk is not None and disk.is_overlay:
            return None
        writable_dir = self._jobs_dir / spec.id if disk is None else disk.path
        try:
            fd = os.open(writable_dir / UPPER_DIR, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except FileNotFoundError:
            return None
        return UpperHandle(fd, [str(self.layers.path_of(layer.digest)) for layer in spec.layers])

    def take_upper(self, spec: JobSpec) -> UpperHandle | None:
        """Like `open_upper`, for a job that has ended. `undo` then leaves its files to the handle."""
        upper = self.open_upper(spec)
        if upper is not None and spec.id not in self._temp_disks:
            trash_path = self._jobs_dir / f"{_TRASH_PREFIX}{secrets.token_hex(6)}"
            with suppress(OSError):  # On a full disk, there would be no room to retain the files either.
                upper.trash_path = (self._jobs_dir / spec.id / UPPER_DIR).rename(trash_path)
        return upper

    def usage(self, job_id: str) -> DiskUsage | None:
        """Return the usage of the job's temp disk, or None if it has none or has exited."""
        disk = self._temp_disks.get(job_id)
        return None if disk is None else disk.usage()

    def _binds(self, spec: JobSpec, volumes: Mapping[str, VolumeDisk]) -> list[Bind]:
        binds = []
        for index, volume in enumerate(spec.volumes):
            name = f"volume-{index}"
            if name in volumes:
                source = self._jobs_dir / spec.id / name / DATA_DIR
            else:
                source = self._snapshot_path(spec.id, volume.name) or self.volumes.path_of(volume.name)
            binds.append(Bind(source=str(source), target=volume.path, is_read_only=volume.is_read_only))
        for mount in spec.mounts:
            source, volumes_dir = Path(mount.source), os.path.realpath(self.volumes.path)
            if not source.exists():
                raise InvalidSpec(f"mount source {mount.source} does not exist", hint="create it on the host first")
            if any(os.path.realpath(parent).startswith(f"{volumes_dir}/") for parent in source.parents):
                raise InvalidSpec(
                    f"mount source {mount.source} is inside a volume, where a job could replace it with a symlink",
                    hint="mount the whole volume by name",
                )
            is_file = not source.is_dir()
            # Resolve symlinks, because `_idmaps` decides by path whether a source is in the state directory.
            real_source = os.path.realpath(source)
            binds.append(Bind(source=real_source, target=mount.path, is_read_only=mount.is_read_only, is_file=is_file))
        return binds

    def _idmaps(self, binds: list[Bind]) -> list[str]:
        """Return the paths to idmap: the state directory, mounts inside it, and bind sources outside it."""
        if not binds:
            return self._state_mounts
        state_prefixes = (f"{self._state_dir}/", f"{os.path.realpath(self._state_dir)}/")
        bind_sources = {
            bind.source for bind in binds if not bind.source.startswith(state_prefixes) or os.path.ismount(bind.source)
        }
        return [*self._state_mounts, *sorted(bind_sources - {*self._state_mounts})]

    def write_record(self, job_id: str, content: bytes) -> str:
        """Write the launch record of a prepared job and return its path.

        The record lets hostd recover the job if it is killed during the launch, and is removed with the job's other
        files. It is not synced, because no job survives a power failure.
        """
        path = str(self._jobs_dir / job_id / _LAUNCH_RECORD)
        with closing(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)) as fd:
            os.write(fd, content)
        return path

    def read_record(self, job_id: str) -> bytes:
        """Return the job's launch record, or empty bytes if there is none."""
        try:
            return (self._jobs_dir / parse_job_id(job_id) / _LAUNCH_RECORD).read_bytes()
        except OSError:
            return b""

    async def undo(self, job_id: str) -> None:
        """Release the job's disks and volumes, and remove `jobs/<id>` if it exists."""
        self._layers_by_job.pop(parse_job_id(job_id), None)
        self._release(job_id)
        self.volumes.release(job_id)
        if job_id in self.volumes.snapshot_owners:
            await run_to_completion(self.volumes.remove_snapshots_of, job_id)
        if not self._move_to_trash(job_id):
            await asyncio.to_thread(remove_tree, self._jobs_dir / job_id, log_removal_failure)

    def _discard(self, job_id: str) -> None:
        if not self._move_to_trash(job_id):
            remove_tree(self._jobs_dir / job_id, log_removal_failure)

    def _move_to_trash(self, job_id: str) -> bool:
        """Rename the job's directory and delete it in the background. Return False if it cannot be renamed."""
        with suppress(OSError):
            (self._jobs_dir / job_id / _LAUNCH_RECORD).unlink(missing_ok=True)
            (self._jobs_dir / job_id).rmdir()  # Empty if the job had a temp disk.
            return True
        trash = self._jobs_dir / f"{_TRASH_PREFIX}{secrets.token_hex(6)}"
        try:
            (self._jobs_dir / job_id).rename(trash)
        except FileNotFoundError:
            return True
        except OSError:  # A full disk may have no space for the new directory entry.
            return False
        self._removal_executor.submit(remove_tree, trash, log_removal_failure)
        return True

    def orphaned_job_ids(self, active_ids: Iterable[str]) -> tuple[str, ...]:
        """Return the IDs of job directories that are not in `active_ids`."""
        ids = set(active_ids)
        names = (path.name for path in self._jobs_dir.iterdir() if not path.name.startswith("."))
        return tuple(sorted(name for name in names if name not in ids))

    def layers_in_use(self) -> set[str]:
        """Return the layer digests of all jobs that this process has launched and not yet undone."""
        return {digest for digests in self._layers_by_job.values() for digest in digests}

    async def remove_unused_layers(self, keep: Iterable[str]) -> int:
        """Remove unpacked layers that are neither in `keep` nor part of a stored image, and return their number.

        Age is ignored. `keep` must include the layers of all running jobs, including those from before a restart.
        """
        referenced = set(keep)
        for image in await asyncio.to_thread(self.images.images):
            referenced.update(layer.digest for layer in image.layers)
        referenced |= self.layers_in_use()
        await asyncio.to_thread(self._host_layers.remove_unused_layers, {digest_hex(digest) for digest in referenced})
        return await self.layers.remove_unused(referenced)

    async def close(self) -> None:
        """Release all disks and wait for background deletions to finish."""
        for job_id in {*self._temp_disks, *self._secret_fds, *self._volume_disks}:
            self._release(job_id)
        self._close_disks()
        await asyncio.to_thread(self._unmount_executor.shutdown)
        await asyncio.to_thread(self._removal_executor.shutdown)
        await asyncio.to_thread(self.disks.close)
        await asyncio.to_thread(self.layers.close)


async def run_to_completion(function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run a function in a thread. If the caller is cancelled, wait for the function before propagating that."""
    task = asyncio.ensure_future(asyncio.to_thread(function, *args, **kwargs))
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait({task})
        raise


@lru_cache(256)
def _has_s6_overlay(lower: tuple[Path, ...]) -> bool:
    """Return whether an image contains s6-overlay 3, which exits unless it is PID 1."""
    try:
        return find(lower, "/package/admin/s6-overlay").kind == stat.S_IFDIR
    except NameInvalid:
        return False


def _etc_files(hostname: str, nameserver: str, ip: str) -> dict[str, str]:
    """Return the content of the job-specific files in `/etc`, by name."""
    if not _HOSTNAME_PATTERN.fullmatch(hostname):
        raise InvalidSpec(f"invalid hostname {hostname[:80]!r}", hint="use 1 to 63 letters, digits, dots and dashes")
    job_ip = ipaddress.ip_address(ip) if ip else "127.0.1.1"
    hosts = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n"
    if nameserver:
        gateway = ipaddress.ip_address(nameserver)
        resolv_conf = f"nameserver {gateway}\n"
        hosts += f"{gateway}\t{INTERNAL_ROUTER_HOST}\n"
    else:
        path = Path("/etc/resolv.conf")
        resolv_conf = path.read_text() if path.exists() else ""
    hosts += f"{job_ip}\t{hostname}\n"
    return {"hostname": f"{hostname}\n", "hosts": hosts, "resolv.conf": resolv_conf}


def _write_etc(etc: Path, files: Mapping[str, str]) -> None:
    create_public_dir(etc)
    for name, content in files.items():  # Raw fds need fewer system calls, and each one delays the start.
        with closing(os.open(etc / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC)) as fd:
            os.fchmod(fd, 0o644)
            os.write(fd, content.encode())


@contextmanager
def _translate_errors() -> Iterator[None]:
    """Translate `rootfs` errors and a full disk into hostd's errors."""
    try:
        yield
    except NameInvalid as error:
        raise InvalidSpec(str(error), hint=error.hint) from error
    except (BlobMissing, ImageMissing) as error:
        raise ImageNotFound(str(error), hint=error.hint) from error
    except FetchFailed as error:
        raise Unavailable(str(error), hint=error.hint) from error
    except OutOfSpace as error:
        raise HostFull(str(error), hint=error.hint) from error
    except RootfsError as error:
        raise LaunchFailed(str(error), hint=error.hint, step="storage") from error
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        raise HostFull(f"no space left for the job's files: {error}", hint="free some disk space") from error
