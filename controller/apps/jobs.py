"""Starts one-off jobs and shows, stops, attaches to and waits for the jobs of an app.

Jobs are not stored here: hosts own them, and `scheduler.hosts` knows what they say. Called by `api` and `cron`.
"""

from __future__ import annotations

import asyncio
import secrets
import signal
from collections.abc import AsyncIterator
from contextlib import suppress

import msgspec
from starlette.websockets import WebSocketDisconnect

from controller.errors import JobNotFound, NoHosts, NoRelease, VolumeUnavailable
from controller.scheduler import translate
from controller.scheduler.hosts import Hosts
from controller.scheduler.observed import claim_of
from controller.scheduler.placement import Need, is_suspect, place, why_none
from controller.scheduler.volumes import Volumes, homes_of
from controller.state import ownership, validation
from controller.state.store import ControllerStore
from controller.types import ActualJob, App, NewJob, Release
from discovery.wire import clock
from discovery.wire.attach import frames as attach
from discovery.wire.errors import NotFound, ServiceError, Unavailable
from discovery.wire.http.server import MessageSocket, iter_messages
from hostd.errors import HostFull
from hostd.types import BUILD_CACHE, ENDED, Job, JobSpec, VolumeMount

HOSTS_KNOWN_S = 10.0
_LOOK_AGAIN_S = 30.0
_START_AGAIN_S = 0.25
_GONE, _RESTARTING = 1006, 1012


class Jobs:
    """The jobs of the cluster's apps."""

    def __init__(self, store: ControllerStore, hosts: Hosts) -> None:
        self._store = store
        self._hosts = hosts
        self._volumes = Volumes(store, hosts)

    async def ready(self) -> None:
        """Wait until the hosts are known, as they are a moment after the controller started.

        Raises:
            NoHosts: they still are not.
        """

        def is_known() -> bool:
            return bool(self._hosts.all) and self._hosts.is_known(HOSTS_KNOWN_S)

        if not await self._hosts.bell.until(is_known, HOSTS_KNOWN_S):
            raise NoHosts("the cluster has no host that answers", hint="hostd status, on each host")

    async def _reachable(self) -> None:
        """Wait a while for a host that takes jobs: one that just restarted is followed again in a second or two."""
        await self.ready()
        await self._hosts.bell.until(lambda: any(h.is_current for h in self._hosts.all.values()), HOSTS_KNOWN_S)

    async def of_app(self, app: App, *, is_all: bool) -> list[ActualJob]:
        """List an app's jobs, oldest first."""
        await self.ready()
        jobs = [job for job in self._hosts.jobs() if job.spec.labels.get("app") == app.id]
        jobs = [job for job in jobs if is_all or job.status not in ENDED]
        shown = [translate.actual_job(job) for job in jobs]
        for job in self._hosts.jobs_on_down_nodes() if is_all else ():
            if job.spec.labels.get("app") == app.id:
                actual = translate.actual_job(job)
                shown.append(actual if job.status in ENDED else msgspec.structs.replace(actual, state="lost"))
        return sorted(shown, key=lambda job: (job.created_at, job.id))

    async def find(self, app: App, job_id: str) -> Job:
        """Return a job of the app; one that another controller started a moment ago is asked for.

        Raises:
            JobNotFound: the app has none such.
        """
        await self.ready()
        job = self._hosts.job(job_id) or await self._asked(job_id)
        if job is None and (down := self._hosts.down_nodes()):
            message = f"{app.name} has no job {job_id[:80]!r} on the nodes that are up; node {', '.join(down)} is down"
            raise JobNotFound(message, hint="a job and its log stay on their node; flynn ps -a shows which one")
        if job is None or job.spec.labels.get("app") != app.id:
            raise JobNotFound(f"{app.name} has no job {job_id[:80]!r}", hint="flynn ps lists the jobs of an app")
        return job

    async def _asked(self, job_id: str) -> Job | None:
        for host in list(self._hosts.all.values()):
            with suppress(ServiceError):
                return await host.client.job(job_id)
        return None

    async def run(self, app: App, new: NewJob) -> ActualJob:
        """Start a one-off job; without artifacts of its own it has the volumes of the app's processes.

        Raises:
            NoRelease: the app has none, and no artifacts were given. NoHosts: none can take it. Unavailable: the host
            that was to run it does not answer.
        """
        for _ in range(len(self._hosts.all) - 1):
            with suppress(HostFull):  # it has not started, and the next placement avoids that host
                return translate.actual_job(await self.start(*await self.place(app, new)))
        return translate.actual_job(await self.start(*await self.place(app, new)))

    async def place(self, app: App, new: NewJob, *, name: str = "run") -> tuple[str, JobSpec]:
        """Return the host and the spec of a one-off job, with `name` in its id. Raises `NoRelease`, `NoHosts`."""
        validation.job(new)
        release_id = new.release_id or app.release_id
        release = await self._store.release(app.id, release_id) if release_id else None
        volumes = new.volumes or (_shared_volumes(release) if release and not new.artifact_ids else ())
        new = msgspec.structs.replace(new, volumes=self._store.own_volumes(app.id, volumes))
        ids = new.artifact_ids or (release.artifact_ids if release else ())
        if not ids:
            raise NoRelease(f"{app.name} has no release to run", hint="git push flynn main makes one")
        artifacts = await self._store.artifacts(ids)
        await self._reachable()
        names = [each.name for each in new.volumes if each.name not in ownership.per_node_volumes(release)]
        records = [record for name, record in (await self._store.volumes(app.id)).items() if name in names]
        if problem := self._volumes.problem(records):
            raise VolumeUnavailable(problem)
        pins = homes_of(records)
        need = Need(
            (app.id, ""),
            claim_of((), new.volumes, new.resources),
            homes=pins,
            failures=self._hosts.failures((app.id, "")),
        )
        home = self._hosts.fleet.hosts.get(pins.get(f"{app.id}.{BUILD_CACHE}", ""))
        avoids_cache = home is not None and (home.facts.is_draining or is_suspect(need, home))
        host_id = place(need, self._hosts.fleet.by_load())
        if (host_id is None or avoids_cache) and pins.pop(f"{app.id}.{BUILD_CACHE}", ""):
            host_id = place(need, self._hosts.fleet.by_load()) or host_id  # `need` shares `pins`; a cache is optional
        if host_id is None:
            raise NoHosts(why_none(need, self._hosts.fleet.by_load()), hint="hostd status, on each node")
        spec = translate.one_off_spec(
            app=app,
            release=release,
            new=new,
            artifacts=artifacts,
            place=self._hosts.all[host_id].place,
            id=translate.job_id(app.name, name, secrets.token_hex(5)),
        )
        return host_id, await self._volumes.attach(app, host_id, spec, names)

    async def start(self, host_id: str, spec: JobSpec) -> Job:
        """Start a job; ask a host that restarts again for a while, as a start is idempotent by its id."""
        until_s = clock.monotonic_s() + HOSTS_KNOWN_S
        while True:
            try:
                return await self._hosts.start(host_id, spec)
            except HostFull as error:
                now = clock.now_s()
                body = error.to_body()
                self._hosts.refuse(
                    Job(spec=spec, host_id=host_id, status="failed", created_at=now, ended_at=now, error=body)
                )
                raise HostFull(f"node {host_id}: {error.message}", hint=error.hint) from error
            except Unavailable:
                if clock.monotonic_s() >= until_s:
                    raise
                await asyncio.sleep(_START_AGAIN_S)

    async def stop(self, app: App, job_id: str) -> None:
        job = await self.find(app, job_id)
        try:
            await self._hosts.stop(job.spec.id)
        except JobNotFound:
            await self._hosts.all[job.host_id].client.stop(job.spec.id)

    async def wait(self, app: App, job_id: str) -> AsyncIterator[ActualJob]:
        """Yield the job now and after each change; ends once it has ended or is forgotten."""
        job: Job | None = await self.find(app, job_id)
        shown: ActualJob | None = None
        while job is not None:
            seen = self._hosts.bell.count
            actual = translate.actual_job(job)
            if actual != shown:
                shown = actual
                yield actual
            if job.status in ENDED:
                return
            await self._hosts.bell.wait(seen, _LOOK_AGAIN_S)
            job = self._hosts.job(job_id) or await self._asked(job_id)

    async def attach(self, app: App, job: Job, client: MessageSocket, *, has_logs: bool) -> None:
        """Relay an attach connection to the job's host, both ways, until either side ends it.

        A one-off job whose client has gone is hung up and stopped, unless it is us who go.
        """
        host = self._hosts.all.get(job.host_id)
        if host is None:
            raise NotFound(f"host {job.host_id} is gone")
        async with host.client.attach(job.spec.id, has_logs=has_logs) as upstream:
            left_with = await _relay_both(client, upstream)
            if left_with in (None, _RESTARTING) or not job.spec.has_stdin:
                return
            with suppress(OSError, ServiceError):  # it has just ended
                await upstream.send_bytes(attach.encode(attach.Signal(signal.SIGHUP)))
                await self.stop(app, job.spec.id)


def _shared_volumes(release: Release) -> tuple[VolumeMount, ...]:
    mounts = [mount for process in release.processes.values() for mount in process.volumes if not mount.is_exclusive]
    return tuple({mount.path: mount for mount in mounts}.values())


async def _relay_both(client: MessageSocket, host: MessageSocket) -> int | None:
    """Carry messages both ways until the host has said its last, the exit status, or the client has gone.

    Returns the code that a client's connection ended with (RFC 6455, 7.4.1) if it ended first.
    """

    async def to_client() -> None:
        with suppress(OSError, WebSocketDisconnect):  # the other direction notices too
            async for message in iter_messages(host):
                await client.send_bytes(message)

    async def to_host() -> int:
        while (message := await client.receive())["type"] == "websocket.receive":
            with suppress(OSError):  # the host has closed, but `to_client` may still have its last frames to deliver
                await host.send_bytes(message["bytes"])
        return int(message.get("code", _GONE))

    async with asyncio.TaskGroup() as group:
        sending, receiving = group.create_task(to_client()), group.create_task(to_host())
        await asyncio.wait({sending, receiving}, return_when=asyncio.FIRST_COMPLETED)
        if sending.done():
            receiving.cancel()
            return None
        sending.cancel()
        return await receiving
