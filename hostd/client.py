"""The front door of hostd for other rooms: one method for each endpoint of its API that one of them calls.

`address` is `unix:///run/hostd/api/hostd.sock` or, from another host, an `https://` one. Every
method raises what hostd raised (`hostd.errors`), or `Unavailable` when hostd cannot be reached.
"""

from __future__ import annotations

import secrets
import ssl
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING
from urllib.parse import quote, urlencode

import msgspec

from discovery.errors import TransactionFailed
from discovery.types import Compare, Delete, Operation, Put
from discovery.wire.errors import Conflict, NotFound, Unavailable
from discovery.wire.http.client import HttpClient
from hostd.errors import NodeHasVolumes
from hostd.types import (
    API_VERSION,
    APP_VOLUMES,
    NODES,
    ROSTER,
    ClusterRecord,
    Condition,
    HostStatus,
    Image,
    Job,
    JobEvent,
    JobSpec,
    LogLine,
    NewAuthority,
    Node,
    NodeReport,
    NodeStatus,
    Roster,
    Volume,
    VolumeRecord,
    VolumeSource,
)

_AUTHORITY_S = 150.0
UPLOAD_S = 24 * 3600.0

if TYPE_CHECKING:
    from discovery.client import Store
    from discovery.wire.attach.websocket import WebSocket


def labels_query(labels: Mapping[str, str] | None) -> str:
    """Write labels as the repeated `label=KEY=VALUE` of a query string (without `?`)."""
    return urlencode([("label", f"{key}={value}") for key, value in sorted((labels or {}).items())])


def _path(base: str, *parts: str) -> str:
    query = "&".join(part for part in parts if part)
    return base + ("?" + query if query else "")


def _tail(is_following: bool, lines: int | None) -> str:
    words = ["follow"] if is_following else []
    return "&".join(words if lines is None else [*words, f"lines={lines}"])


def _job(job_id: str) -> str:
    return "/jobs/" + quote(job_id, safe="")


def _volume(name: str) -> str:
    return "/volumes/" + quote(name, safe="")


class HostClient:
    """Speaks to the hostd of one host."""

    def __init__(
        self,
        address: str,
        *,
        timeout_s: float = 30.0,
        tls: ssl.SSLContext | None = None,
        fencing_token: Callable[[], int] = lambda: 0,
    ) -> None:
        """Take an address and, for an `https://` one, the context with our certificate (`wire.tls.contexts`).

        `fencing_token` is called for each command. It returns the leader's token, or 0 to send none.
        """
        self._fencing_token = fencing_token
        self._caller = HttpClient(address, timeout_s=timeout_s, tls=tls, prefix=f"/v{API_VERSION}")
        self.address = address

    async def close(self) -> None:
        """Close all connections."""
        await self._caller.close()

    async def __aenter__(self) -> HostClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _fence(self) -> dict[str, str] | None:
        token = self._fencing_token()
        return {"fencing_token": str(token)} if token else None

    async def fence(self, *, timeout_s: float) -> list[Job]:
        """Wait until the host has applied or rejected the commands of earlier leaders, and return its active jobs."""
        return await self._caller.request("POST", "/fence", into=list[Job], query=self._fence(), timeout_s=timeout_s)

    # jobs

    async def jobs(self, labels: Mapping[str, str] | None = None, *, is_active: bool = False) -> list[Job]:
        """Return the jobs that have all `labels`, oldest first; with `is_active` only those not ended."""
        path = _path("/jobs", labels_query(labels), "active" if is_active else "")
        return await self._caller.request("GET", path, into=list[Job])

    async def job(self, job_id: str) -> Job:
        """Return one job."""
        return await self._caller.request("GET", _job(job_id), into=Job)

    async def wait(self, job_id: str, *, timeout_s: float = 3600.0) -> Job:
        """Return the job once it has ended."""
        return await self._caller.request("GET", _job(job_id) + "?wait", into=Job, timeout_s=timeout_s)

    async def start(self, spec: JobSpec) -> Job:
        """Have the job recorded and started; answers when it is recorded. The same spec again is the same job."""
        return await self._caller.request("PUT", _job(spec.id), into=Job, body=spec, query=self._fence())

    async def stop(self, job_id: str, *, is_waiting: bool = False, timeout_s: float = 120.0) -> Job:
        """Have the job stopped (deregister, drain, signal, kill); with `is_waiting` answers when it has ended."""
        path = _path(_job(job_id) + "/stop", "wait" if is_waiting else "")
        return await self._caller.request("POST", path, into=Job, query=self._fence(), timeout_s=timeout_s)

    def attach(self, job_id: str, *, has_logs: bool = False) -> AbstractAsyncContextManager[WebSocket]:
        """Open an attach connection (`wire.attach` frames); releases a job that waits for its first client."""
        return self._caller.websocket(_job(job_id) + "/attach", {"logs": "true"} if has_logs else None)

    # logs and events

    def log(self, job_id: str, *, is_following: bool = False, lines: int | None = None) -> AsyncIterator[LogLine]:
        """Read one job's log: the last `lines` (all if `None`), then live if `is_following`."""
        return self._caller.events(_path(_job(job_id) + "/log", _tail(is_following, lines)), LogLine)

    def logs(
        self, labels: Mapping[str, str] | None = None, *, is_following: bool = False, lines: int | None = None
    ) -> AsyncIterator[LogLine]:
        """Read the logs of all jobs that have all `labels`, merged by time; new jobs join while following."""
        return self._caller.events(_path("/log", labels_query(labels), _tail(is_following, lines)), LogLine)

    def events(self, labels: Mapping[str, str] | None = None) -> AsyncIterator[JobEvent]:
        """Watch jobs: a `snapshot` of each, `current`, then every change."""
        return self._caller.events(_path("/events", labels_query(labels)), JobEvent)

    # the host

    async def status(self) -> HostStatus:
        """Return the state of the host."""
        return await self._caller.request("GET", "/status", into=HostStatus)

    async def conditions(self, *, timeout_s: float = 3.0) -> list[Condition]:
        """Return what is wrong with the host. It answers from memory, so this is cheap enough to poll."""
        return await self._caller.request("GET", "/conditions", into=list[Condition], timeout_s=timeout_s)

    async def time_s(self, *, timeout_s: float) -> float:
        """Return the host's wall clock, in seconds since the epoch."""
        return await self._caller.request("GET", "/time", into=float, timeout_s=timeout_s)

    async def forget(self, job_id: str) -> None:
        """Remove an ended job and its log. Raises `Conflict` if it has not ended."""
        await self._caller.request("DELETE", _job(job_id), timeout_s=5.0)

    async def report(self, *, timeout_s: float) -> NodeReport:
        """Return the host's description of itself and of the store."""
        return await self._caller.request("GET", "/report", into=NodeReport, timeout_s=timeout_s)

    async def generate_authority(self) -> NewAuthority:
        """Return a new CA with its key. The host stores neither."""
        return await self._caller.request("POST", "/authority", into=NewAuthority, timeout_s=_AUTHORITY_S)

    async def change_authority(self, step: str, new: NewAuthority) -> None:
        """Run one step of replacing the CA: `trust`, `switch`, `drop` or `verify`.

        Raises `Conflict` if the host has not run the previous step, or fails the verification.
        """
        await self._caller.request("POST", f"/authority/{step}", body=new, timeout_s=_AUTHORITY_S)

    async def configure_cli(self) -> None:
        """Write the cluster's current key and pin to root's `flynn` configuration on the host."""
        await self._caller.request("POST", "/cli-config", timeout_s=_AUTHORITY_S)

    async def nodes(self) -> list[NodeStatus]:
        """Return all nodes of the host's cluster."""
        return await self._caller.request("GET", "/nodes", into=list[NodeStatus])

    async def image(self, name: str) -> Image:
        """Return one image."""
        return await self._caller.request("GET", "/images/" + quote(name, safe=""), into=Image)

    async def remove_volume(self, name: str) -> None:
        """Delete a volume that no job uses, with its content."""
        await self._caller.request("DELETE", "/volumes/" + quote(name, safe=""), query=self._fence(), timeout_s=600.0)

    async def volumes(self) -> list[Volume]:
        """Return all volumes of the host."""
        return await self._caller.request("GET", "/volumes", into=list[Volume])

    async def get_volume(self, name: str) -> Volume:
        """Return one volume. Raises `NotFound`."""
        return await self._caller.request("GET", _volume(name), into=Volume)

    async def reserve_volume(self, name: str) -> None:
        """Durably create an empty volume, unless it exists."""
        await self._caller.request("PUT", _volume(name), query=self._fence())

    async def rename_volume(self, name: str, new_name: str) -> None:
        """Durably rename an unused volume; may be repeated. Raises `NotFound`, `VolumeInUse`."""
        await self._caller.request("POST", _volume(name) + "/rename", query={"to": new_name, **(self._fence() or {})})

    async def pull_volume(self, name: str, source: VolumeSource) -> None:
        """Have the host copy an unused volume from another node; returns when the copy is verified and on disk."""
        await self._caller.request(
            "POST", _volume(name) + "/pull", body=source, query=self._fence(), timeout_s=UPLOAD_S
        )

    async def volume_digest(self, name: str) -> str:
        """Return a SHA-256 (hex) of an unused volume's content."""
        return await self._caller.request("POST", _volume(name) + "/digest", into=str, timeout_s=UPLOAD_S)

    def volume(self, name: str, *, is_unused: bool = False) -> AbstractAsyncContextManager[AsyncIterator[bytes]]:
        """Open a volume's content as it is now, a tar; jobs that use it are held still while it is copied.

        With `is_unused` it is read in place, and refused with `VolumeInUse` if a job has it.
        """
        return self._caller.stream("POST", _volume(name) + "/content", query={"unused": "1"} if is_unused else None)

    async def put_volume(self, name: str, content: AsyncIterator[bytes]) -> None:
        """Make a volume that no job uses what `volume` has read."""
        path = f"/volumes/{quote(name, safe='')}/content"
        await self._caller.request("PUT", path, data=content, query=self._fence(), timeout_s=UPLOAD_S)

    async def images(self) -> list[Image]:
        """Return the images of the host's store."""
        return await self._caller.request("GET", "/images", into=list[Image])

    async def blob(self, digest: str) -> AsyncIterator[bytes]:
        """Yield a layer of one of the host's images; resume it while each try brings more. Raises `ImageNotFound`."""
        size_bytes = 0
        while True:
            offset_bytes = size_bytes
            headers = {"Range": f"bytes={offset_bytes}-"} if offset_bytes else {}
            try:
                async with self._caller.stream("GET", "/blobs/" + quote(digest, safe=""), headers=headers) as parts:
                    async for part in parts:
                        size_bytes += len(part)
                        yield part
                return
            except Unavailable:
                if size_bytes == offset_bytes:
                    raise


class Nodes:
    """The nodes of the cluster, as the store keeps them. Every method raises `Unavailable` when the store is away."""

    def __init__(self, store: Store) -> None:
        self._store = store

    async def list(self) -> list[Node]:
        """Return all nodes by id."""
        return [_node(item.value) for item in (await self._store.range(NODES)).items]

    async def roster(self) -> Roster:
        """Return the cluster's record and all nodes, as of one revision."""
        return (await self._read_roster())[0]

    async def _read_roster(self) -> tuple[Roster, dict[str, int]]:
        found = await self._store.range(ROSTER)
        values = {item.key: item.value for item in found.items}
        cluster = msgspec.json.decode(values.get(ROSTER, b"{}"), type=ClusterRecord)
        nodes = {key.removeprefix(NODES): _node(value) for key, value in values.items() if key.startswith(NODES)}
        revisions = {item.key: item.mod_revision for item in found.items}
        return Roster(cluster=cluster, nodes=nodes, revision=found.revision), revisions

    async def update(self, changed: Callable[[Roster], Roster]) -> Roster:
        """Replace the roster with `changed(roster)` in one transaction, retrying after conflicts; return the result."""
        while True:
            before, revisions = await self._read_roster()
            after = changed(before)
            writes: dict[str, Operation] = {NODES + id: Delete(NODES + id) for id in before.nodes.keys() - after.nodes}
            for id, node in after.nodes.items():
                if node != before.nodes.get(id):
                    writes[NODES + id] = Put(NODES + id, msgspec.json.encode(node))
            if after.cluster != before.cluster:
                writes[ROSTER] = Put(ROSTER, msgspec.json.encode(after.cluster))
            unchanged = [Compare(key, "MOD", "EQUAL", revisions.get(key, 0)) for key in {ROSTER, *writes}]
            result = await self._store.txn(unchanged, [*writes.values()])
            if result.succeeded:
                return msgspec.structs.replace(after, revision=result.revision)

    async def new_generation(self) -> None:
        """Begin a new generation of the cluster with the same nodes."""
        await self.update(lambda roster: msgspec.structs.replace(roster, cluster=next_generation(roster.cluster)))

    async def add(self, node: Node) -> None:
        """Add a node. Raises `Conflict`: the cluster has one of this name."""
        try:
            await self._store.create(NODES + node.id, msgspec.json.encode(node))
        except TransactionFailed:
            raise Conflict(f"the cluster has a node {node.id}", hint=f"hostd remove {node.id}, if it is gone") from None

    async def change(self, id: str, changed: Callable[[Node], Node]) -> Node:
        """Replace a node by what `changed` makes of it, and return that. Raises `NotFound`."""
        while True:
            kept = await self._store.get(NODES + id)
            if kept is None:
                raise NotFound(f"no node {id[:80]!r}", hint="hostd nodes lists them")
            node = changed(_node(kept.value))
            try:
                await self._store.replace(NODES + id, msgspec.json.encode(node), mod_revision=kept.mod_revision)
            except TransactionFailed:
                continue
            return node

    async def volumes(self, id: str) -> Sequence[VolumeRecord]:
        """Return the app volumes whose data is on a node, whether it is up or not."""
        items = (await self._store.range(APP_VOLUMES)).items
        records = (msgspec.json.decode(item.value, type=VolumeRecord) for item in items)
        return [each for each in records if each.host_id == id and each.has_data and each.state != "missing"]

    async def check_no_volumes(self, id: str) -> None:
        """Raise `NodeHasVolumes`, naming each volume and its app, if a node holds the data of apps."""
        if volumes := await self.volumes(id):
            names = ", ".join(sorted(f"{each.name} of app {each.app_name}" for each in volumes))
            raise NodeHasVolumes(
                f"node {id} has volumes that would be lost: {names}",
                hint="while it is up, move each with `flynn -a APP volume move NAME NODE`; "
                f"`hostd remove --force {id}` removes it anyway, and these apps wait for `hostd restore --app` "
                "or `flynn volume reset`",
            )

    async def remove(self, id: str) -> None:
        """Remove a node; gone already is fine."""
        await self._store.delete(NODES + id)

    async def watch(self) -> AsyncIterator[dict[str, Node]]:
        """Yield all nodes by id, at once and after every change; never ends, and does not raise."""
        nodes: dict[str, Node] = {}
        is_current = False
        async for event in self._store.watch(NODES):
            is_current = is_current or event.is_current
            if event.value is not None:
                nodes[event.key.removeprefix(NODES)] = _node(event.value)
            elif not event.is_current:
                nodes.pop(event.key.removeprefix(NODES), None)
            if is_current:
                yield dict(nodes)


def next_generation(cluster: ClusterRecord) -> ClusterRecord:
    """Return the record with a new generation. Its random part differs even if two survivors are both forced."""
    number = int(cluster.generation.partition("-")[0] or 0) + 1
    return msgspec.structs.replace(cluster, generation=f"{number}-{secrets.token_hex(6)}")


def _node(value: bytes) -> Node:
    return msgspec.json.decode(value, type=Node)
