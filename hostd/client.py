"""Clients for hostd's API and for the cluster's node records.

Every `HostClient` method raises the error that hostd raised (`hostd.errors`), or `Unavailable` if hostd is unreachable.
"""

from __future__ import annotations

import secrets
import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING
from urllib.parse import quote, urlencode

import msgspec

from discovery.client import Store, compare_revision
from discovery.errors import TransactionFailed
from discovery.kit.table import Transaction, transact
from discovery.types import Range
from discovery.wire.errors import Conflict, NotFound, Unavailable
from discovery.wire.http.client import HttpClient
from hostd.errors import NodeHasVolumes
from hostd.tables import NODES, REDUNDANT_VOLUMES, ROSTER, VOLUMES
from hostd.types.cluster import (
    ClusterRecord,
    ClusterReport,
    HostStatus,
    JoinToken,
    JoinTokenRequest,
    NewCa,
    Node,
    NodeReport,
    NodeStatus,
    Roster,
)
from hostd.types.conditions import Condition
from hostd.types.files import FileScan, FileSelection, FileSummary, RetainedFiles
from hostd.types.images import (
    HostImage,
    ImageContent,
    ImageSet,
    LayerList,
    LayerRef,
    RuntimeLocation,
    RuntimeUse,
    StackRuntime,
)
from hostd.types.jobs import ExecSpec, Job, JobEvent, JobSpec, SignalRequest
from hostd.types.logs import ALL_TIME, LogDrainProgress, LogLine, LogPeriod, LogSearch
from hostd.types.network import PortWithdrawal
from hostd.types.platform import API_VERSION
from hostd.types.stats import Stats, UsageReport, UsageSums
from hostd.types.volumes import (
    SNAPSHOT_OUTCOME_HEADER,
    CloneSpace,
    NewVolumeClone,
    SnapshotOutcome,
    Volume,
    VolumeRecord,
    VolumeSource,
)

_ROTATION_TIMEOUT_S = 150.0
TRANSFER_TIMEOUT_S = 24 * 3600.0

if TYPE_CHECKING:
    from discovery.wire.attach.websocket import ClientWebSocket


def labels_query(labels: Mapping[str, str] | None) -> str:
    """Encode labels as repeated `label=KEY=VALUE` query parameters, without the leading `?`."""
    return urlencode([("label", f"{key}={value}") for key, value in sorted((labels or {}).items())])


def _path(base: str, *parts: str) -> str:
    query = "&".join(part for part in parts if part)
    return base + ("?" + query if query else "")


def _buffer_query(buffer_bytes: int) -> str:
    return f"buffer_bytes={buffer_bytes}" if buffer_bytes else ""


def _log_query(follow: bool, lines: int | None, period: LogPeriod) -> str:
    parameters = ["follow"] if follow else []
    parameters += map("=".join, period.query().items())
    return "&".join(parameters if lines is None else [*parameters, f"lines={lines}"])


def _job_path(job_id: str) -> str:
    return "/jobs/" + quote(job_id, safe="")


def _retained_path(app_id: str) -> str:
    return f"/apps/{quote(app_id, safe='')}/retained-files"


def _volume_path(name: str) -> str:
    return "/volumes/" + quote(name, safe="")


class HostClient:
    """A client for the hostd API of one host."""

    def __init__(
        self,
        address: str,
        *,
        timeout_s: float = 30.0,
        tls: ssl.SSLContext | None = None,
        fencing_token: Callable[[], int] = lambda: 0,
    ) -> None:
        """Create a client for a `unix://` or `https://` address. The latter needs `tls` with a client certificate.

        `fencing_token` is called for each command. It returns the leader's token, or 0 to send none.
        """
        self._fencing_token = fencing_token
        self._http = HttpClient(address, timeout_s=timeout_s, tls=tls, prefix=f"/v{API_VERSION}")
        self.address = address

    async def close(self) -> None:
        """Close all connections."""
        await self._http.close()

    async def __aenter__(self) -> HostClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _fencing_query(self) -> dict[str, str] | None:
        token = self._fencing_token()
        return {"fencing_token": str(token)} if token else None

    async def fence(self, *, timeout_s: float) -> list[Job]:
        """Wait until the host has applied or rejected the commands of earlier leaders, and return its active jobs."""
        return await self._http.request(
            "POST", "/fence", into=list[Job], query=self._fencing_query(), timeout_s=timeout_s
        )

    # jobs

    async def jobs(self, labels: Mapping[str, str] | None = None, *, active_only: bool = False) -> list[Job]:
        """Return the jobs that have all `labels`, oldest first. `active_only` excludes ended jobs."""
        path = _path("/jobs", labels_query(labels), "active" if active_only else "")
        return await self._http.request("GET", path, into=list[Job])

    async def job(self, job_id: str) -> Job:
        """Return one job."""
        return await self._http.request("GET", _job_path(job_id), into=Job)

    async def wait(self, job_id: str, *, timeout_s: float = 3600.0) -> Job:
        """Return the job once it has ended."""
        return await self._http.request("GET", _job_path(job_id) + "?wait", into=Job, timeout_s=timeout_s)

    async def start(self, spec: JobSpec, *, registration: int = 0) -> Job:
        """Submit a job, and return once it is recorded. Submitting the same spec again returns the same job.

        `registration` is the `created_index` of the host's service instance. If it is given and the host has lost its
        lease since, the host raises `Unavailable`.
        """
        query = (self._fencing_query() or {}) | ({"registration": str(registration)} if registration else {})
        return await self._http.request("PUT", _job_path(spec.id), into=Job, body=spec, query=query)

    async def stop(self, job_id: str, *, wait: bool = False, timeout_s: float = 120.0) -> Job:
        """Stop a job: deregister, drain, signal, then kill. With `wait`, return only once it has ended."""
        path = _path(_job_path(job_id) + "/stop", "wait" if wait else "")
        return await self._http.request("POST", path, into=Job, query=self._fencing_query(), timeout_s=timeout_s)

    async def signal(self, job_id: str, number: int) -> None:
        """Send a signal to a job's first process. Raises `JobNotFound` or `JobNotRunning`."""
        await self._http.request("POST", _job_path(job_id) + "/signal", body=SignalRequest(number=int(number)))

    def attach(self, job_id: str, *, replay_log: bool = False) -> AbstractAsyncContextManager[ClientWebSocket]:
        """Open a WebSocket that carries `wire.attach` frames. This starts a job that waits for its first client."""
        return self._http.websocket(_job_path(job_id) + "/attach", {"logs": "true"} if replay_log else None)

    def tunnel(self, job_id: str, port: int | None) -> AbstractAsyncContextManager[ClientWebSocket]:
        """Connect to a loopback port of a job (`wire.attach.tunnel`). Without a port, only check that it is allowed."""
        return self._http.websocket(_job_path(job_id) + "/tunnel", {"port": str(port)} if port else None)

    @asynccontextmanager
    async def exec(self, job_id: str, spec: ExecSpec) -> AsyncIterator[ClientWebSocket]:
        """Run a command inside a job, and attach to it. Leaving the block terminates the command."""
        async with self._http.websocket(_job_path(job_id) + "/exec") as websocket:
            await websocket.send_text(msgspec.json.encode(spec).decode())
            yield websocket

    # the files of jobs. A host of release 1.1 lacks these endpoints, and raises a plain `NotFound`.

    async def scan_files(self, job_id: str, scan: FileScan) -> FileSummary:
        """Summarize the files that a job has written. Raises `JobNotFound` or `JobNotRunning`."""
        return await self._http.request("POST", _job_path(job_id) + "/files/scan", body=scan, into=FileSummary)

    def export_files(self, job_id: str, selection: FileSelection) -> AbstractAsyncContextManager[AsyncIterator[bytes]]:
        """Stream files that a job has written as a tar archive. Raises `JobNotFound` or `JobNotRunning`."""
        return self._http.stream("POST", _job_path(job_id) + "/files/content", body=selection)

    async def runtime_use(self, job_id: str, location: RuntimeLocation) -> RuntimeUse:
        """Return which copies of a runtime a job's processes run. Raises `JobNotFound` or `JobNotRunning`."""
        return await self._http.request("POST", _job_path(job_id) + "/runtime-use", body=location, into=RuntimeUse)

    async def pause(self, job_id: str) -> None:
        """Stop all processes of a job until `resume`. Raises `JobNotFound` or `JobNotRunning`."""
        await self._http.request("POST", _job_path(job_id) + "/pause", query=self._fencing_query())

    async def resume(self, job_id: str) -> None:
        """Continue the processes of a job, which need not be paused or running. Raises `JobNotFound`."""
        await self._http.request("POST", _job_path(job_id) + "/resume", query=self._fencing_query())

    async def retained_files(self, app_id: str) -> list[RetainedFiles]:
        """Return what the host has retained of an app's ended jobs, newest first."""
        return await self._http.request("GET", _retained_path(app_id), into=list[RetainedFiles])

    def export_retained_files(
        self, job_id: str, selection: FileSelection
    ) -> AbstractAsyncContextManager[AsyncIterator[bytes]]:
        """Stream retained files of an ended job as a tar archive. Raises `FilesNotFound` if a path is absent."""
        return self._http.stream("POST", _job_path(job_id) + "/retained-files/content", body=selection)

    async def remove_retained_files(self, app_id: str) -> None:
        """Delete what the host has retained of an app's ended jobs."""
        await self._http.request("DELETE", _retained_path(app_id))

    # logs and events

    def log(
        self,
        job_id: str,
        *,
        follow: bool = False,
        lines: int | None = None,
        buffer_bytes: int = 0,
        period: LogPeriod = ALL_TIME,
    ) -> AsyncIterator[LogLine]:
        """Yield the last `lines` of a job's log (all if `None`), then new lines if `follow`."""
        path = _path(_job_path(job_id) + "/log", _log_query(follow, lines, period), _buffer_query(buffer_bytes))
        return self._http.events(path, LogLine)

    def logs(
        self,
        labels: Mapping[str, str] | None = None,
        *,
        follow: bool = False,
        lines: int | None = None,
        prefix: str = "",
        buffer_bytes: int = 0,
        period: LogPeriod = ALL_TIME,
    ) -> AsyncGenerator[LogLine, None]:
        """Yield the logs of all jobs that have all `labels`, merged by time. Following includes new jobs.

        Lines that do not start with `prefix` are skipped. With `buffer_bytes`, lines are split
        so that one of each job fits into that size.
        """
        prefix_query = urlencode({"prefix": prefix}) if prefix else ""
        path = _path(
            "/log", labels_query(labels), _log_query(follow, lines, period), prefix_query, _buffer_query(buffer_bytes)
        )
        return self._http.events(path, LogLine)

    def search_logs(self, labels: Mapping[str, str], search: LogSearch) -> AsyncIterator[LogLine]:
        """Yield one page of the stored lines of all jobs that have all `labels`. Long lines are shortened."""
        path = _path("/log/search", labels_query(labels), urlencode({"search": search.to_json()}))
        return self._http.events(path, LogLine)

    def events(self, labels: Mapping[str, str] | None = None) -> AsyncIterator[JobEvent]:
        """Yield a `snapshot` event for each job, then `current`, then every change."""
        return self._http.events(_path("/events", labels_query(labels)), JobEvent)

    # the host

    async def status(self) -> HostStatus:
        """Return the state of the host."""
        return await self._http.request("GET", "/status", into=HostStatus)

    async def conditions(self, *, timeout_s: float = 3.0) -> list[Condition]:
        """Return the host's conditions. They are served from memory, so this is cheap enough to poll."""
        return await self._http.request("GET", "/conditions", into=list[Condition], timeout_s=timeout_s)

    async def stats(self, *, timeout_s: float) -> Stats:
        """Measure the resource usage of the host and of each active job."""
        return await self._http.request("GET", "/stats", into=Stats, timeout_s=timeout_s)

    async def usage(self) -> UsageReport:
        """Return the latest recorded usage of the host and of each app."""
        return await self._http.request("GET", "/usage", into=UsageReport)

    async def usage_history(self, series: str, *, step_s: int, count: int, now_s: float) -> list[UsageSums | None]:
        """Return the last `count` periods of a series, oldest first, with `None` where nothing was recorded."""
        query = {"app": series, "step_s": str(step_s), "count": str(count), "now_ms": str(int(now_s * 1000))}
        return await self._http.request("GET", "/usage/history", query=query, into=list[UsageSums | None])

    async def time_s(self, *, timeout_s: float) -> float:
        """Return the host's wall-clock time, in seconds since the epoch."""
        return await self._http.request("GET", "/time", into=float, timeout_s=timeout_s)

    async def remove_job(self, job_id: str) -> None:
        """Remove an ended job and its log. Raises `Conflict` if it has not ended."""
        await self._http.request("DELETE", _job_path(job_id), timeout_s=5.0)

    async def report(self, *, timeout_s: float) -> NodeReport:
        """Return the host's report on its own state and on the store."""
        return await self._http.request("GET", "/report", into=NodeReport, timeout_s=timeout_s)

    async def confirm_withdrawal(self, withdrawal: PortWithdrawal) -> None:
        """Return once the host's routers send no new requests to these ports."""
        await self._http.request("POST", "/router/withdrawals", body=withdrawal)

    async def remove_node(self, node_id: str) -> None:
        """Remove another node from the cluster, even if it holds data. Raises `NotFound` or `Conflict`."""
        await self._http.request("DELETE", "/nodes/" + quote(node_id, safe=""), query={"force": "1"})

    async def cluster_report(self, *, timeout_s: float) -> ClusterReport:
        """Return the reports of all nodes that respond to this host."""
        return await self._http.request("GET", "/cluster/report", into=ClusterReport, timeout_s=timeout_s)

    async def create_join_token(self, ttl_s: int) -> JoinToken:
        """Create a token that lets one machine join through this host. It is equivalent to root on every node."""
        return await self._http.request("POST", "/tokens", into=JoinToken, body=JoinTokenRequest(ttl_s=ttl_s))

    async def generate_ca(self) -> NewCa:
        """Return a new CA with its key. The host does not store the CA or the key."""
        return await self._http.request("POST", "/authority", into=NewCa, timeout_s=_ROTATION_TIMEOUT_S)

    async def change_ca(self, step: str, new_ca: NewCa) -> None:
        """Run one step of replacing the CA: `trust`, `switch`, `drop` or `verify`.

        Raises `Conflict` if the host has not run the previous step, or fails the verification.
        """
        await self._http.request("POST", f"/authority/{step}", body=new_ca, timeout_s=_ROTATION_TIMEOUT_S)

    async def rotate_encryption_key(self) -> None:
        """Rewrite the host's store and job database with a new key."""
        await self._http.request("POST", "/encryption-key", timeout_s=_ROTATION_TIMEOUT_S)

    async def configure_cli(self) -> None:
        """Write the cluster's current key and pin to root's `flynn` configuration on the host."""
        await self._http.request("POST", "/cli-config", timeout_s=_ROTATION_TIMEOUT_S)

    async def log_drain_progress(self, *, timeout_s: float) -> dict[str, LogDrainProgress]:
        """Return the host's progress by log drain ID."""
        return await self._http.request("GET", "/log-drains", into=dict[str, LogDrainProgress], timeout_s=timeout_s)

    async def nodes(self) -> list[NodeStatus]:
        """Return all nodes of the host's cluster."""
        return await self._http.request("GET", "/nodes", into=list[NodeStatus])

    async def image(self, name: str) -> HostImage:
        """Return one image."""
        return await self._http.request("GET", "/images/" + quote(name, safe=""), into=HostImage)

    def build_image(self, name: str, *, is_fresh: bool = False) -> AsyncIterator[str]:
        """Build an on-demand image on the host's `base` image. Yield progress lines, and end once it is stored.

        There is no timeout. Closing the iterator cancels the build. `is_fresh` ignores the build cache, so that the
        image's own layer gets the newest Debian packages.

        Raises:
            ImageNotFound: `name` is not an on-demand image.
            ImageBuildError: The build failed. The message ends with its last lines of output.
            HostFull: The host has too little disk space.
            Unavailable: The host has no `base` image yet, or hostd stopped during the build.
        """
        path = f"/images/{quote(name, safe='')}/build"
        return self._http.events(path, str, {"fresh": "1"} if is_fresh else None, method="POST")

    async def adopt_images(self, images: dict[str, ImageContent]) -> None:
        """Replace the host's images of these names, fetching their layers from other hosts."""
        await self._http.request("PUT", "/images", body=ImageSet(images=images), timeout_s=3600.0)

    def patch_images(self, names: Iterable[str]) -> AsyncIterator[str]:
        """Rebuild those of the images for which Debian has newer packages. Otherwise like `build_image`."""
        return self._http.events("/images/patch", str, {"names": ",".join(names)}, method="POST")

    async def replaced_images(self) -> list[HostImage]:
        """Return the earlier versions of platform and on-demand images that the host has preserved."""
        return await self._http.request("GET", "/images", query={"replaced": "1"}, into=list[HostImage])

    async def remove_image(self, name: str) -> None:
        """Delete an image. Raises `ImageNotFound`, or `Conflict` if a job uses it."""
        await self._http.request("DELETE", "/images/" + quote(name, safe=""))

    async def stack_runtime(self, layers: tuple[LayerRef, ...]) -> StackRuntime:
        """Return the Debian release and the version of Node.js in a stack. Raises `ImageNotFound`."""
        body = LayerList(layers=layers)
        return await self._http.request("POST", "/layers/runtime", body=body, into=StackRuntime, timeout_s=600.0)

    async def unpack_layers(self, layers: tuple[LayerRef, ...], *, is_optional: bool = False) -> None:
        """Fetch and unpack layers, so that a job that needs them starts at once. `LayerList` explains the option."""
        # A node with release 1.1.0 refuses `is_optional`, so the request has that field only if it is true.
        body = LayerList(layers=layers, is_optional=is_optional or msgspec.UNSET)
        await self._http.request("POST", "/layers", body=body, timeout_s=240.0)

    async def remove_volume(self, name: str) -> None:
        """Delete a volume that no job uses, with its content."""
        await self._http.request("DELETE", _volume_path(name), query=self._fencing_query(), timeout_s=600.0)

    async def volumes(self) -> list[Volume]:
        """Return all volumes of the host."""
        return await self._http.request("GET", "/volumes", into=list[Volume])

    async def get_volume(self, name: str) -> Volume:
        """Return one volume. Raises `NotFound`."""
        return await self._http.request("GET", _volume_path(name), into=Volume)

    async def measure_volumes(self, *, timeout_s: float) -> list[Volume]:
        """Return all volumes with their usage, which a host of release 1.0.0 omits."""
        return await self._http.request("GET", "/volumes", query={"usage": "1"}, into=list[Volume], timeout_s=timeout_s)

    async def measure_volume(self, name: str, *, timeout_s: float) -> Volume:
        """Like `measure_volumes`, for one volume. Raises `NotFound`."""
        return await self._http.request(
            "GET", _volume_path(name), query={"usage": "1"}, into=Volume, timeout_s=timeout_s
        )

    async def resize_volume(self, name: str, size_bytes: int) -> None:
        """Enlarge a volume. Raises `VolumeInUse` if it is mounted and the host cannot enlarge it that way."""
        query = {"size_bytes": str(size_bytes), **(self._fencing_query() or {})}
        await self._http.request("POST", _volume_path(name) + "/resize", query=query, timeout_s=TRANSFER_TIMEOUT_S)

    async def reserve_volume(self, name: str) -> None:
        """Durably create an empty volume, unless it exists."""
        await self._http.request("PUT", _volume_path(name), query=self._fencing_query())

    async def rename_volume(self, name: str, new_name: str) -> None:
        """Durably rename an unused volume. This is idempotent. Raises `NotFound`, `VolumeInUse`."""
        await self._http.request(
            "POST", _volume_path(name) + "/rename", query={"to": new_name, **(self._fencing_query() or {})}
        )

    async def pull_volume(self, name: str, source: VolumeSource) -> None:
        """Copy an unused volume from another node to this host. Return once the copy is verified and durable."""
        await self._http.request(
            "POST", _volume_path(name) + "/pull", body=source, query=self._fencing_query(), timeout_s=TRANSFER_TIMEOUT_S
        )

    async def clone_volume(
        self, name: str, new_name: str, *, pause_max_s: float, requires_reflink: bool = False
    ) -> SnapshotOutcome:
        """Copy one instant of a volume, which may be in use, to a new volume. Return once the copy is durable.

        `new_name` is listed as a placeholder until then. The call does nothing if that volume already has content.
        Raises `NotFound`, `VolumeInUse`, `PauseTooLong`, and before any pause `HostFull` or `ReflinkUnsupported`.
        """
        return await self._http.request(
            "POST",
            _volume_path(name) + "/clone",
            body=NewVolumeClone(name=new_name, pause_max_s=pause_max_s, requires_reflink=requires_reflink),
            query=self._fencing_query(),
            into=SnapshotOutcome,
            timeout_s=TRANSFER_TIMEOUT_S,
        )

    async def clone_space(self, name: str) -> CloneSpace:
        """Return the disk space that `clone_volume` needs and may use. Raises `NotFound`."""
        return await self._http.request("GET", _volume_path(name) + "/clone-space", into=CloneSpace)

    async def volume_digest(self, name: str) -> str:
        """Return a SHA-256 (hex) of an unused volume's content."""
        return await self._http.request("POST", _volume_path(name) + "/digest", into=str, timeout_s=TRANSFER_TIMEOUT_S)

    def export_volume(
        self, name: str, *, require_unused: bool = False
    ) -> AbstractAsyncContextManager[AsyncIterator[bytes]]:
        """Stream a volume's content as a tar archive. Writes to the volume are paused for a snapshot.

        With `require_unused` the volume is read in place, and `VolumeInUse` is raised if a job has it mounted.
        """
        return self._http.stream(
            "POST", _volume_path(name) + "/content", query={"unused": "1"} if require_unused else None
        )

    @asynccontextmanager
    async def back_up_volume(
        self, name: str, pause_max_s: int
    ) -> AsyncIterator[tuple[SnapshotOutcome | None, AsyncIterator[bytes]]]:
        """Like `export_volume`, but read the files in use if no snapshot is possible within the limit."""
        headers: dict[bytes, bytes] = {}
        path, query = _volume_path(name) + "/content", {"pause_max_s": str(pause_max_s)}
        async with self._http.stream("POST", path, query=query, on_headers=headers.update) as content:
            header = headers.get(SNAPSHOT_OUTCOME_HEADER.encode())
            yield msgspec.json.decode(header, type=SnapshotOutcome) if header else None, content

    async def import_volume(self, name: str, content: AsyncIterator[bytes]) -> None:
        """Replace the content of an unused volume with a tar archive from `export_volume`."""
        path = _volume_path(name) + "/content"
        await self._http.request("PUT", path, data=content, query=self._fencing_query(), timeout_s=TRANSFER_TIMEOUT_S)

    async def images(self) -> list[HostImage]:
        """Return the images of the host's store."""
        return await self._http.request("GET", "/images", into=list[HostImage])

    async def blob(self, digest: str) -> AsyncIterator[bytes]:
        """Yield a layer's content. An interrupted download resumes as long as each attempt receives data.

        Raises `ImageNotFound`.
        """
        size_bytes = 0
        while True:
            offset_bytes = size_bytes
            headers = {"Range": f"bytes={offset_bytes}-"} if offset_bytes else {}
            try:
                async with self._http.stream("GET", "/blobs/" + quote(digest, safe=""), headers=headers) as chunks:
                    async for chunk in chunks:
                        size_bytes += len(chunk)
                        yield chunk
                return
            except Unavailable:
                if size_bytes == offset_bytes:
                    raise


class NodeRecords:
    """The cluster's node records in the store. Methods raise `Unavailable` if the store is unreachable.

    Except for `list`, they raise `RecordUnreadable` if a record that they need is unreadable.
    """

    def __init__(self, store: Store) -> None:
        self._store = store

    async def list_complete(self) -> list[Node]:
        """Return all nodes, sorted by name."""
        return list((await NODES.list(self._store)).complete().values())

    async def list(self) -> list[Node]:
        """Return the readable nodes, sorted by name. This cannot prove that a node is absent."""
        return list((await NODES.list(self._store)).readable.values())

    async def roster(self) -> Roster:
        """Return the cluster's record and all nodes, as of one revision."""
        return _decode_roster(await self._store.range(ROSTER.prefix))

    async def update(self, transform: Callable[[Roster], Roster]) -> Roster:
        """Atomically replace the roster with `transform(roster)`. Return the roster as it is stored afterwards."""

        async def apply(transaction: Transaction) -> None:
            stored = await self._store.range(ROSTER.prefix)
            before = _decode_roster(stored)
            after = transform(before)
            if after == before:
                return
            changed_ids = [id for id in before.nodes | after.nodes if before.nodes.get(id) != after.nodes.get(id)]
            revisions = {item.key: item.mod_revision for item in stored.items}
            for key in (ROSTER.key(), *map(NODES.key, changed_ids)):
                transaction.require(compare_revision(key, revisions.get(key, 0)))
            for id in changed_ids:
                if id in after.nodes:
                    await transaction.put(NODES, id, after.nodes[id])
                else:
                    transaction.delete(NODES, id)
            if after.cluster != before.cluster:
                await transaction.put(ROSTER, "", after.cluster)

        await transact(self._store, apply)
        return await self.roster()

    async def new_generation(self) -> None:
        """Begin a new generation of the cluster with the same nodes."""
        await self.update(lambda roster: msgspec.structs.replace(roster, cluster=next_generation(roster.cluster)))

    async def add(self, node: Node) -> None:
        """Add a node. Raises `Conflict` if its name is taken."""
        try:
            await self._store.create(NODES.key(node.id), NODES.encode(node))
        except TransactionFailed:
            raise Conflict(
                f"the cluster already has a node named {node.id}", hint=f"if it is lost, run `hostd remove {node.id}`"
            ) from None

    async def change(self, id: str, transform: Callable[[Node], Node]) -> Node:
        """Atomically replace a node with `transform(node)`, and return the result. Raises `NotFound`."""
        node = await NODES.update(self._store, id, lambda stored: None if stored is None else transform(stored))
        if node is None:
            raise NotFound(f"node {id[:80]!r} not found", hint="run `hostd nodes` to list the nodes")
        return node

    async def set_draining(self, id: str, is_draining: bool) -> None:
        """Start or stop draining a node. Failed moves of its database servers may be retried. Raises `NotFound`."""

        def without_error(volume: VolumeRecord | None) -> VolumeRecord | None:
            return None if volume is None else msgspec.structs.replace(volume, error="")

        await self.change(id, lambda node: msgspec.structs.replace(node, is_draining=is_draining))
        for name, volume in (await VOLUMES.list(self._store)).readable.items():
            if volume.host_id == id and volume.is_database_member and volume.error:
                await VOLUMES.update(self._store, name, without_error)

    async def all_volumes(self) -> Sequence[VolumeRecord]:
        """Return the records of all app volumes."""
        return list((await VOLUMES.list(self._store)).complete().values())

    async def volumes(self, id: str) -> Sequence[VolumeRecord]:
        """Return the app volumes whose data is on a node, whether it is up or not, except those of standbys."""
        lists = await REDUNDANT_VOLUMES.list(self._store)
        redundant_ids = {volume_id for ids in lists.readable.values() for volume_id in ids}
        return [
            volume
            for volume in await self.all_volumes()
            if volume.host_id == id and volume.has_data and volume.state != "missing" and volume.id not in redundant_ids
        ]

    async def check_no_volumes(self, id: str) -> None:
        """Raise `NodeHasVolumes`, naming each volume and its app, if a node holds the data of apps."""
        if volumes := await self.volumes(id):
            names = ", ".join(sorted(f"{volume.name} of app {volume.app_name}" for volume in volumes))
            members = [volume for volume in volumes if volume.is_database_member]
            hint = (
                "while it is up, move each with `flynn -a APP volume move NAME NODE`. "
                f"If it is lost for good, run `hostd recover {id}`. `hostd remove --force {id}` only removes it"
            )
            if len(members) < len(volumes):
                hint += ". An app then needs `flynn volume restore`, `hostd restore --app` or `flynn volume reset`"
            if members:
                hint += (
                    ". A backup store without a standby is then replaced, but its backups are lost. "
                    f"For a server with a standby, run `hostd drain {id}` first, so that its primary hands over. "
                    "A database without a primary needs `flynn pg promote` or `flynn redis promote` "
                    "if one member is left, "
                    "or `flynn pg restore --at latest` or `flynn redis|mysql recover` if none is"
                )
            hint += ". The data of a fork has no backups, and goes away with `flynn fork delete NAME`"
            raise NodeHasVolumes(f"node {id} has volumes that would be lost: {names}", hint=hint)

    async def remove(self, id: str) -> None:
        """Remove a node, if it exists."""
        await NODES.delete(self._store, id)


def next_generation(cluster: ClusterRecord) -> ClusterRecord:
    """Return the record with a new generation. A random suffix keeps it unique if recovery is forced on two nodes."""
    number = int(cluster.generation.partition("-")[0] or 0) + 1
    return msgspec.structs.replace(cluster, generation=f"{number}-{secrets.token_hex(6)}")


def _decode_roster(stored: Range) -> Roster:
    cluster = ROSTER.decode_all(stored.items).complete().get("", ClusterRecord())
    return Roster(cluster=cluster, nodes=NODES.decode_all(stored.items).complete(), revision=stored.revision)
