"""A `FakeHost` that can lose power or its lease, and whose volumes have contents."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import cast

from msgspec.structs import replace

from discovery import clock
from discovery.client import Services, Store
from discovery.errors import LeaseNotFound
from discovery.types import Instance
from discovery.wire.errors import NotFound, Unavailable
from discovery.wire.http.server import RequestContext, application
from hostd.errors import VolumeInUse
from hostd.fencing import Fence
from hostd.node.registry import FENCE_AFTER_S, LEASE_TTL_S
from hostd.types.jobs import Job, JobSpec
from hostd.types.platform import API_VERSION, HOST_SERVICE
from tests.controller.fake_host import FakeHost
from tests.controller.simulation.network import STORE_ADDRESS, SimulatedProcess

RENEW_INTERVAL_S = 3.0
COPY_DURATION_S = 2.0


class SimulatedHost(FakeHost):
    """`contents` has the ID of the last job that wrote to each volume. `on_event` sees every job event."""

    def __init__(self, id: str, peers: Mapping[str, SimulatedHost], on_event: Callable[[str, Job], None]) -> None:
        super().__init__(id, Path("/", id), STORE_ADDRESS)
        self.address = f"unix://{self.socket}"
        self.contents: dict[str, str] = {}
        self.stop_delay_s = 0.5
        self._peers = peers
        self._on_event = on_event
        self._fence_timer: asyncio.TimerHandle | None = None

    def boot(self) -> None:
        self.process = SimulatedProcess(self.id)
        self._group = cast(asyncio.TaskGroup, self.process)
        endpoints = Fence(self.id, STORE_ADDRESS).protect(self.endpoints())
        self.process.application = application("simulated", "0", endpoints, api_version=API_VERSION)
        self.process.create_task(self._stay_registered())

    def cut_power(self) -> None:
        """End all jobs. Clients notice nothing until the caller connects the dead process again."""
        self.process.is_connected.clear()
        self.process.kill()
        self._queues.clear()
        for job in self._active_jobs():
            self.emit("ended", replace(job, status="crashed", is_up=False, end_reason="lost", ended_at=clock.now_s()))

    def emit(self, kind: str, job: Job) -> None:
        super().emit(kind, job)
        self._on_event(kind, job)

    async def _stay_registered(self) -> None:
        """Follow `hostd.node.registry`: renew one lease, and kill the singletons before it can expire."""
        store, services = Store(STORE_ADDRESS), Services(STORE_ADDRESS)
        instance = Instance(id=self.id, service=HOST_SERVICE, host="127.0.0.1", port=1113, meta={"url": self.address})
        while True:
            with suppress(Unavailable, LeaseNotFound):
                sent_s = clock.monotonic_s()
                lease = self.lease = await store.lease_grant(LEASE_TTL_S)
                self._arm_fence(sent_s)
                await services.register(instance, lease=lease)
                while True:
                    await asyncio.sleep(RENEW_INTERVAL_S)
                    sent_s = clock.monotonic_s()
                    await store.lease_keep_alive(lease)
                    self._arm_fence(sent_s)
            await asyncio.sleep(0.25)

    def _arm_fence(self, renewed_s: float) -> None:
        if self._fence_timer:
            self._fence_timer.cancel()
        self._fence_timer = asyncio.get_running_loop().call_at(renewed_s + FENCE_AFTER_S, self._kill_singletons)

    def _kill_singletons(self) -> None:
        self._fence_timer = None
        for job in self._active_jobs():
            if job.spec.is_singleton:
                self.end(job.spec.id)

    def _launch(self, spec: JobSpec) -> tuple[int, ...]:
        if spec.is_singleton and self._fence_timer is None:
            raise Unavailable("this host cannot reach the cluster")
        mounted = {mount.name for job in self._active_jobs() if job.started_at for mount in job.spec.volumes}
        if any(mount.is_exclusive and mount.name in mounted for mount in spec.volumes):
            raise VolumeInUse("an exclusive volume is in use")
        return super()._launch(spec)

    # There is no router, so the jobs' instances are not registered.

    async def _register(self, spec: JobSpec) -> None: ...
    async def _deregister(self, job: Job) -> None: ...

    async def rename_volume(self, request: RequestContext) -> None:
        content = self.contents.get(request.path["name"])
        await super().rename_volume(request)
        if content:
            self.contents[request.query["to"]] = content

    async def remove_volume(self, request: RequestContext) -> None:
        await super().remove_volume(request)
        self.contents.pop(request.path["name"], None)

    async def pull_volume(self, request: RequestContext) -> None:
        name, source = request.path["name"], self._peers[request.body.host_id]
        if name in self.volumes:
            return
        content = source.contents.get(request.body.name, "")
        await asyncio.sleep(COPY_DURATION_S)
        if not (source.process.is_connected.is_set() and self.process.is_connected.is_set()):
            raise Unavailable(f"node {source.id} is unreachable")
        if request.body.name not in source.volumes:
            raise NotFound(f"no volume {request.body.name}")
        self.volumes.add(name)
        self.contents[name] = content
