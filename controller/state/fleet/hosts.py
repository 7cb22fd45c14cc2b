"""Track all hosts and their jobs, so that the controller has the observed state without polling.

Hosts are the instances of the `hostd` service. Each host has an event stream (a snapshot, a `current` marker, then
changes) that is reopened whenever it breaks. Only hosts store jobs. The last known jobs of an unreachable host still
count until its registration disappears from discovery.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from controller.model.errors import AppJobNotFound
from controller.model.volumes import NodeState
from controller.state.fleet.diff import JobGroup, ObservedJob
from controller.state.fleet.observed import Fleet, HostInfo, Workload, claim_of, workload_of
from controller.state.fleet.translate import ORIGIN_BOOTSTRAP, TargetHost, health_problem_of, state_of, target_host_of
from controller.state.leader import fencing_token
from discovery import clock
from discovery.client import Services, Store
from discovery.kit.backoff import Backoff
from discovery.kit.informer import Informers, InstanceInformer
from discovery.kit.notifier import ChangeNotifier, Subscribers
from discovery.kit.supervisor import Supervisor
from discovery.types import Instance, InstanceEvent
from discovery.wire.errors import NotFound, ServiceError, Unavailable
from hostd.client import HostClient
from hostd.tables import NODES
from hostd.types.cluster import Node
from hostd.types.conditions import Condition, serious_conditions
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job, JobSpec
from hostd.types.platform import HOST_SERVICE

log = logging.getLogger(__name__)
_RECONNECT_BACKOFF = Backoff(min_s=0.1, max_s=2.0)
UNKNOWN_HOST_TIMEOUT_S = 30.0
"""How long the leader waits for a registered host that does not report its jobs."""
_REJECTED_JOBS_MAX = 100
CONCURRENT_STARTS_MAX = 8
FENCE_TIMEOUT_S = 8.0
"""How long a new leader waits for a slow host. It stops waiting as soon as the host is lost."""
SINGLETON_GRACE_S = 4.0
"""How long a lost host may still run a singleton. hostd stops singletons shortly before its lease can expire."""


FAILURE_PENALTY_S, FAILURE_PENALTY_MAX_S = 45.0, 600.0
"""How long a failed start or an OOM kill counts against a host, for that app and process type only.

The time doubles with each further failure, so an isolated one, such as during a reboot, does not keep a node idle.
"""
_FAILURES_MAX = 1000


class JobTimes(NamedTuple):
    """The times of a job's creation and last change, on this controller's monotonic clock.

    `is_change_observed` is true if this controller saw the last change as it happened, and false if the job is known
    only from a host's first snapshot. The times are then derived from the job's age on the host's clock, and are never
    in the future.
    """

    created_s: float = 0.0
    changed_s: float = 0.0
    is_change_observed: bool = False


def may_be_node_fault(job: Job) -> bool:
    """Return whether a job ended in a way that another node might avoid."""
    return job.status == "failed" or job.end_reason in ("oom", "evicted")


class TrackedHost:
    """The last known state of one host.

    `is_current` is set while the event stream is connected and past its snapshot.
    """

    def __init__(self, instance: Instance, client: HostClient) -> None:
        self.instance = instance
        self.target: TargetHost = target_host_of(instance)
        self.client = client
        self.jobs: dict[str, Job] = {}
        self.jobs_by_app: dict[str, dict[str, Job]] = {}
        self.times: dict[str, JobTimes] = {}
        self.is_current = False
        self.has_reported_jobs = False
        self.start_slots = asyncio.Semaphore(CONCURRENT_STARTS_MAX)

    @property
    def id(self) -> str:
        return self.instance.id

    @property
    def conditions(self) -> tuple[Condition, ...]:
        """The conditions that block placement or report a wrong clock."""
        return serious_conditions(self.instance.meta)

    def info(self, node: Node | None, *, is_member: bool) -> HostInfo:
        """Return the host's scheduling attributes. A host without a node record has no tags."""
        meta = self.instance.meta
        return HostInfo(
            memory_bytes=int(meta.get("memory_bytes", "0")),
            cpus=int(meta.get("cpus", "1")),
            tags=node.tags if node else {},
            is_draining=node is not None and node.is_draining,
            is_reachable=self.is_current,
            is_unhealthy=any(condition.blocks_placement for condition in self.conditions),
            has_unknown_tags=is_member and node is None,
        )


def group_of(job: Job) -> JobGroup:
    """Return a job's group. All fields are empty for a job that was started directly through hostd."""
    labels = job.spec.labels
    return JobGroup(*(labels.get(name, "") if "app" in labels else "" for name in ("app", "release", "type")))


def observed_job(job: Job, host_id: str, created_s: float) -> ObservedJob:
    """Convert a host's job to the scheduler's representation."""
    spec = job.spec
    return ObservedJob(
        spec.id,
        group_of(job),
        host_id,
        state_of(job),
        created_s,
        spec.labels.get("origin") == ORIGIN_BOOTSTRAP,
        spec.is_singleton,
        claim_of(spec.ports, spec.volumes, spec.resources, is_platform=bool(spec.mounts)),
        health_problem_of(job),
    )


def _unindex(index: dict[str, list[TrackedHost]], key: str, host: TrackedHost) -> None:
    index[key].remove(host)
    if not index[key]:
        del index[key]


class HostTracker:
    """All hosts of the cluster and their jobs."""

    def __init__(self, services: Services, store: Store, *, socket_dir: str = "") -> None:
        """Create a tracker, which is idle until `watch` is called.

        `socket_dir` holds a socket `HOST_ID.sock` for each host. If it is empty, each host's registered URL is used.
        """
        self.fleet = Fleet()
        self._services = services
        self._store = store
        self._node_records: Mapping[str, Node] = {}
        self._member_ids: Collection[str] = ()
        """The nodes that have a record, readable or not."""
        self._event_streams: dict[str, asyncio.Task[None]] = {}
        self._last_loss_s = clock.monotonic_s()
        self._unseen_registrations: dict[str, int] = {}
        """By host ID, the `created_index` of each host that has not reported its jobs since this term began."""
        self._fenced_s = 0.0
        self._socket_dir = socket_dir
        self.by_id: dict[str, TrackedHost] = {}
        self._hosts_by_job: dict[str, list[TrackedHost]] = {}
        """Root can start jobs with the same ID on several hosts."""
        self._hosts_by_app: dict[str, list[TrackedHost]] = {}
        self._awaited_since_s: dict[str, float] = {}
        """By ID, the hosts that may run jobs which they have not reported yet, with the time they were first seen."""
        self._last_jobs: dict[str, list[Job]] = {}
        self._has_host_list = False
        self._rejected_jobs: list[Job] = []
        self._rejected_times: dict[str, JobTimes] = {}
        self._failures: deque[tuple[float, Workload, str]] = deque(maxlen=_FAILURES_MAX)
        self._stop_requested_ids: set[str] = set()
        self.notifier = ChangeNotifier()
        self._host_changes: Subscribers[[str]] = Subscribers()
        self._job_changes: Subscribers[[Job | None, Job]] = Subscribers(lambda _, job: job.spec.id)

    # Subscriptions. Each reports later changes only, and ends with its supervisor.

    def subscribe_apps(self, supervisor: Supervisor, handler: Callable[[str], object]) -> None:
        """Call `handler` with an app's ID after a change to one of its jobs, or to the host of one.

        The ID is empty for jobs that were started directly through hostd.
        """
        self.fleet.app_changes.add(supervisor, handler)

    def subscribe_hosts(self, supervisor: Supervisor, handler: Callable[[str], object]) -> None:
        """Call `handler` with a host's ID after a change to its registration, reachability or node record."""
        self._host_changes.add(supervisor, handler)

    def subscribe_jobs(self, supervisor: Supervisor, handler: Callable[[Job | None, Job], object]) -> None:
        """Call `handler` with the previous and the current state of each job that a host reports or rejects."""
        self._job_changes.add(supervisor, handler)

    # Queries

    async def wait_reported(self) -> None:
        """Wait until `have_all_hosts_reported`, so that an unseen job is not mistaken for one that has ended."""
        while not self.have_all_hosts_reported(UNKNOWN_HOST_TIMEOUT_S):
            await self.notifier.wait(self.notifier.version, 1.0)

    def have_all_hosts_reported(self, timeout_s: float) -> bool:
        """Return whether every host has reported its jobs, so that no job would be started twice.

        A registered host that never responds delays this for at most `timeout_s`. A host that joined after the first
        listing does not delay it.
        """
        now_s = clock.monotonic_s()
        return self._has_host_list and all(now_s - since_s >= timeout_s for since_s in self._awaited_since_s.values())

    def node_state(self, host_id: str) -> NodeState:
        """Return `up` for a reachable node, `down` for an unreachable member and `removed` for a non-member."""
        if host_id in self.by_id and self.by_id[host_id].is_current:
            return "up"
        node = self._node_records.get(host_id)
        is_member = host_id in self._member_ids and not (node and node.is_superseded)
        return "removed" if self._member_ids and not is_member else "down"

    def node_address(self, host_id: str) -> str:
        """Return the address at which jobs reach a node, even if it is down. It is empty for an unknown node."""
        if host := self.by_id.get(host_id):
            return host.target.host_ip
        return node.address if (node := self._node_records.get(host_id)) else ""

    def singleton_delay_s(self) -> float:
        """Return how long to wait before asking again whether a lost or unseen host may run a singleton, or 0."""
        if self._unseen_registrations and clock.monotonic_s() < self._fenced_s + UNKNOWN_HOST_TIMEOUT_S:
            return SINGLETON_GRACE_S
        return max(0.0, self._last_loss_s + SINGLETON_GRACE_S - clock.monotonic_s())

    def jobs(self) -> Iterator[Job]:
        """Yield every job that a host has a record of, then the most recently rejected jobs."""
        for host in self.by_id.values():
            yield from host.jobs.values()
        yield from self._rejected_jobs

    def jobs_of(self, app_id: str) -> list[Job]:
        """Return one app's part of `jobs`."""
        jobs = [job for host in self._hosts_by_app.get(app_id, ()) for job in host.jobs_by_app[app_id].values()]
        return jobs + [job for job in self._rejected_jobs if job.spec.labels.get("app", "") == app_id]

    def job(self, job_id: str) -> Job | None:
        if job_id in self._hosts_by_job:
            return self.host_of(job_id).jobs[job_id]
        return next((job for job in self._rejected_jobs if job.spec.id == job_id), None)

    def host_of(self, job_id: str) -> TrackedHost:
        """Return the host of a job. Raises `AppJobNotFound`."""
        if job_id in self._hosts_by_job:
            return self._hosts_by_job[job_id][0]
        raise AppJobNotFound(f"job {job_id[:80]!r} not found", hint="run `flynn ps` to list the app's jobs")

    def times(self, job: Job) -> JobTimes:
        """Return a job's local times. Its own timestamps use the host's wall clock and must not drive decisions."""
        host = self.by_id.get(job.host_id)
        return (host.times.get(job.spec.id) if host else None) or self._rejected_times.get(job.spec.id, JobTimes())

    def failures(self, workload: Workload) -> Counter[str]:
        """Count a workload's recent failed starts and OOM kills by host ID."""
        now_s = clock.monotonic_s()
        recent_failures = sorted(
            (failure_time_s, host_id)
            for failure_time_s, failed_workload, host_id in self._failures
            if failed_workload == workload and now_s - failure_time_s < FAILURE_PENALTY_MAX_S
        )
        counts = Counter(host_id for _, host_id in recent_failures)
        for host_id, last_s in {host_id: failure_time_s for failure_time_s, host_id in recent_failures}.items():
            if now_s - last_s >= FAILURE_PENALTY_S * 2 ** (counts[host_id] - 1):
                del counts[host_id]
        return counts

    def down_nodes(self) -> list[str]:
        """Return the nodes that belong to the cluster but are not registered."""
        return sorted(set(self._member_ids) - self.by_id.keys())

    def draining_nodes(self) -> list[str]:
        """Return the nodes that are being drained, whether they are up or not."""
        return sorted(id for id, node in self._node_records.items() if node.is_draining)

    def jobs_on_down_nodes(self) -> list[Job]:
        """Return the last known jobs of the nodes that are down."""
        return [job for id in self.down_nodes() for job in self._last_jobs.get(id, ())]

    def was_stop_requested(self, job_id: str) -> bool:
        """Return whether the job was observed in the `stopping` state."""
        return job_id in self._stop_requested_ids

    def drop_unconfirmed_jobs(self) -> None:
        """Remove the fleet's jobs that were requested but that no host has confirmed."""
        for job in list(self.fleet.jobs.values()):
            if job.id not in self.by_id[job.host_id].jobs:
                self.fleet.remove(job.id)

    # Commands

    async def fence(self) -> None:
        """Begin a leader term, and record every job that an earlier leader started on a reachable host.

        An unreachable host still rejects earlier leaders (see `hostd.fencing`).
        """

        async def fence_host(host: TrackedHost) -> None:
            try:
                jobs = await host.client.fence(timeout_s=FENCE_TIMEOUT_S)
            except ServiceError as error:
                log.warning("host %s did not confirm the new leader: %s", host.id, error.message)
                return
            for job in jobs:
                if job.spec.id not in host.jobs and self.by_id.get(host.id) is host:
                    self._record_job(host, job)

        async def fence_unless_lost(host: TrackedHost) -> None:
            def is_lost() -> bool:
                return self.by_id.get(host.id) is not host or not host.is_current

            async with asyncio.TaskGroup() as group:
                tasks = [
                    group.create_task(fence_host(host)),
                    group.create_task(self.notifier.wait_until(is_lost, None)),
                ]
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in tasks:
                    task.cancel()

        # The watch may lag behind that of the previous leader, which may have started a singleton on any of these.
        registered = await self._services.instances(HOST_SERVICE)
        self._unseen_registrations = {instance.id: instance.created_index for instance in registered}
        for host in self.by_id.values():
            if host.is_current:
                self._mark_seen(host.instance)
        self._last_loss_s = self._fenced_s = clock.monotonic_s()  # A host may have been lost just before this term.
        await asyncio.gather(*(fence_unless_lost(host) for host in self.by_id.values() if host.is_current))

    def _mark_seen(self, instance: Instance) -> None:
        if instance.created_index >= self._unseen_registrations.get(instance.id, 0):
            self._unseen_registrations.pop(instance.id, None)

    async def start(self, host_id: str, spec: JobSpec) -> Job:
        """Start a job on a host and record it immediately. Propagates hostd's errors."""
        host = self.by_id.get(host_id)
        if host is None:
            raise NotFound(f"host {host_id} is no longer registered", retry=True)
        registration = host.instance.created_index if spec.is_singleton else 0
        async with host.start_slots:
            job = await host.client.start(spec, registration=registration)
        if spec.id not in host.jobs:
            self._record_job(host, job)
        return self.job(spec.id) or job

    async def stop(self, job_id: str) -> None:
        """Stop a job. Raises `AppJobNotFound` and propagates hostd's errors."""
        host = self.host_of(job_id)
        job = await host.client.stop(job_id)
        tracked_job = host.jobs.get(job_id)
        if (
            tracked_job is not None
            and tracked_job.status not in TERMINAL_JOB_STATUSES
            and tracked_job.status != "stopping"
        ):
            self._record_job(host, job)

    def record_rejection(self, job: Job) -> None:
        """Record a job that its host rejected, so that users and rollouts can see the reason.

        Most of its spec is dropped, because no budget counts it.
        """
        spec = JobSpec(id=job.spec.id, layers=(), args=(), labels=job.spec.labels, resources=job.spec.resources)
        job = replace(job, spec=spec)
        if len(self._rejected_jobs) == _REJECTED_JOBS_MAX:
            # The app with the most rejections loses its oldest, so that it cannot hide those of other apps.
            app_ids = [group_of(rejected).app_id for rejected in self._rejected_jobs]
            ((app_id, _),) = Counter(app_ids).most_common(1)
            self._rejected_times.pop(self._rejected_jobs.pop(app_ids.index(app_id)).spec.id, None)
        self._rejected_jobs.append(job)
        self._rejected_times[job.spec.id] = JobTimes(clock.monotonic_s(), clock.monotonic_s(), True)
        self._publish_change(None, job)

    # Watches

    def watch(self, supervisor: Supervisor) -> None:
        """Start following the nodes, the hosts and their jobs."""
        nodes = Informers(self._store, supervisor).of(NODES)
        self._node_records, self._member_ids = nodes.last_known, nodes.revisions
        nodes.subscribe(self._host_changed)
        instances = InstanceInformer(
            self._services, HOST_SERVICE, lambda event: self._registration_changed(supervisor, event)
        )

        async def follow_instances() -> None:
            await nodes.synced.wait()  # Without its tags, a host's global jobs would be surplus.
            await instances.run()

        supervisor.start("hosts", follow_instances, backoff=_RECONNECT_BACKOFF)

    async def aclose(self) -> None:
        """Close the connections to the hosts."""
        for host in list(self.by_id.values()):
            await host.client.close()

    def _host_changed(self, host_id: str) -> None:
        if host := self.by_id.get(host_id):
            self._update_host_info(host)
            if host.is_current:
                self._mark_seen(host.instance)
        self._host_changes.notify(host_id)
        self.notifier.notify()

    def _update_host_info(self, host: TrackedHost) -> None:
        before = self.fleet.hosts.get(host.id)
        info = host.info(self._node_records.get(host.id), is_member=host.id in self._member_ids)
        # Clear the failures of a host that has recovered, because their cause has been fixed.
        if before is not None and before.info.is_unhealthy and not info.is_unhealthy:
            self._failures = deque(
                (failure for failure in self._failures if failure[2] != host.id), maxlen=_FAILURES_MAX
            )
        self.fleet.set_host(host.id, info)

    def _registration_changed(self, supervisor: Supervisor, event: InstanceEvent) -> None:
        instance = event.instance
        if instance is None:
            self._has_host_list, self._last_loss_s = True, clock.monotonic_s()
            self.notifier.notify()
            return
        existing_host = self.by_id.get(instance.id)
        url = f"unix://{self._socket_dir}/{instance.id}.sock" if self._socket_dir else instance.meta.get("url", "")
        if event.kind != "down" and existing_host is not None and existing_host.client.address == url:
            existing_host.instance, existing_host.target = instance, target_host_of(instance)
            self._host_changed(instance.id)
            return
        if existing_host is not None:
            log.info("host %s left", instance.id)
            self._mark_seen(existing_host.instance)
            self._last_loss_s = clock.monotonic_s()
            self._event_streams.pop(instance.id).cancel()
            self._forget_host(existing_host)
            self._last_jobs[instance.id] = list(existing_host.jobs.values())
            self.fleet.remove_host(instance.id)
            supervisor.start("host events", existing_host.client.close, key=instance.id)
        if event.kind != "down" and url:
            log.info("host %s registered at %s", instance.id, url)
            host = self.by_id[instance.id] = TrackedHost(instance, HostClient(url, fencing_token=fencing_token))
            if not self._has_host_list or existing_host is not None:
                self._awaited_since_s[host.id] = clock.monotonic_s()
            self._event_streams[host.id] = supervisor.start(
                "host events", lambda: self._follow_events(host), key=host.id, backoff=_RECONNECT_BACKOFF
            )
        self._host_changed(instance.id)

    def _forget_host(self, host: TrackedHost) -> None:
        del self.by_id[host.id]
        self._awaited_since_s.pop(host.id, None)
        for job_id in host.jobs:
            _unindex(self._hosts_by_job, job_id, host)
        for app_id in host.jobs_by_app:
            _unindex(self._hosts_by_app, app_id, host)

    async def _follow_events(self, host: TrackedHost) -> None:
        unreported_job_ids = set(host.jobs)  # jobs absent from the snapshot were removed while disconnected
        try:
            async for event in host.client.events():
                if event.kind == "current":
                    for job_id in sorted(unreported_job_ids):
                        self._remove_job(host, job_id)
                    unreported_job_ids.clear()
                    host.is_current = host.has_reported_jobs = True
                    self._awaited_since_s.pop(host.id, None)
                    self._host_changed(host.id)
                elif event.job is not None and event.kind == "removed":
                    self._remove_job(host, event.job.spec.id)
                elif event.job is not None:
                    unreported_job_ids.discard(event.job.spec.id)
                    self._record_job(
                        host, event.job, is_change_observed=host.has_reported_jobs, host_now_s=event.timestamp
                    )
        finally:
            if host.is_current:
                host.is_current = False
                self._host_changed(host.id)
        raise Unavailable(f"host {host.id} closed its event stream")

    def _remove_job(self, host: TrackedHost, job_id: str) -> None:
        if job := host.jobs.pop(job_id, None):
            app_id = group_of(job).app_id
            del host.jobs_by_app[app_id][job_id]
            _unindex(self._hosts_by_job, job_id, host)
            if not host.jobs_by_app[app_id]:
                del host.jobs_by_app[app_id]
                _unindex(self._hosts_by_app, app_id, host)
        host.times.pop(job_id, None)
        self.fleet.remove(job_id)
        self._stop_requested_ids.discard(job_id)
        self.notifier.notify()

    def _record_job(
        self, host: TrackedHost, job: Job, *, is_change_observed: bool = True, host_now_s: float = 0.0
    ) -> None:
        if self.by_id.get(host.id) is not host:
            return  # the host left the cluster while a request to it was in flight
        before = host.jobs.get(job.spec.id)
        if before == job or (
            before is not None and before.status in TERMINAL_JOB_STATUSES and job.status not in TERMINAL_JOB_STATUSES
        ):
            return  # unchanged, or a response that is older than the event stream
        app_id = group_of(job).app_id
        if before is None:
            self._hosts_by_job.setdefault(job.spec.id, []).append(host)
        if app_id not in host.jobs_by_app:
            self._hosts_by_app.setdefault(app_id, []).append(host)
        host.jobs[job.spec.id] = job
        host.jobs_by_app.setdefault(app_id, {})[job.spec.id] = job
        now_s = clock.monotonic_s()
        created_s = host.times[job.spec.id].created_s if before else now_s - max(0.0, host_now_s - job.created_at)
        age_s = 0.0 if is_change_observed else max(0.0, host_now_s - (job.ended_at or job.started_at or job.created_at))
        host.times[job.spec.id] = JobTimes(created_s, now_s - age_s, is_change_observed)
        if job.status in TERMINAL_JOB_STATUSES:
            self.fleet.remove(job.spec.id)
        else:
            self.fleet.put(observed_job(job, host.id, created_s))
        if job.status == "stopping":
            self._stop_requested_ids.add(job.spec.id)
        self._publish_change(before, job)

    def _publish_change(self, before: Job | None, job: Job) -> None:
        if may_be_node_fault(job) and (before is None or before.status not in TERMINAL_JOB_STATUSES):
            self._failures.append((self.times(job).changed_s, workload_of(group_of(job)), job.host_id))
        self._job_changes.notify(before, job)
        self.fleet.app_changes.notify(group_of(job).app_id)  # The fleet has no ended jobs.
        self.notifier.notify()


def reachable_host(hosts: HostTracker, preferred_job_id: str = "") -> TrackedHost:
    """Return a connected host, if possible the one that runs the given job. Raises `Unavailable`."""
    if connected := [host for host in hosts.by_id.values() if host.is_current]:
        return max(connected, key=lambda host: preferred_job_id in host.jobs)
    raise Unavailable("the controller is not connected to any node", hint="run `hostd doctor` on a node")
