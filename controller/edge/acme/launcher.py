"""Run one ACME job in the cluster while there are tasks.

The job has no `app` label, so the controller's API can neither list it, attach to it nor read its log.
"""

from __future__ import annotations

import logging
import secrets

import msgspec

from controller.scheduler import translate
from controller.scheduler.hosts import HostTracker
from controller.scheduler.placement import PlacementConstraints, place
from controller.state.store import ControllerStore
from discovery.wire import clock
from discovery.wire.errors import ServiceError, Unavailable
from hostd.types import MIB, TERMINAL_JOB_STATUSES, JobSpec, Resources, SecretFile
from router.client import ACME_JOB_KEY, ACME_REQUEST_PATH, ACME_WORK_PREFIX
from router.types import AcmeJobRequest, AcmeSettings

log = logging.getLogger(__name__)
HOSTS_TIMEOUT_S = 10.0
RESTART_DELAY_MAX_S = 300.0
REPORTED_FAILURES_MIN = 3
_SERIAL_LABEL = "acme_settings"
_JOB_UID = 65534


class AcmeLauncher:
    """Starts the job, and replaces one that has failed or has outdated settings."""

    def __init__(self, store: ControllerStore, hosts: HostTracker) -> None:
        self._store = store
        self._hosts = hosts
        self._started_id = ""
        self._failure_count = 0
        self._failure = ""
        self._host_id = ""
        self._next_start_s = 0.0

    @property
    def problem(self) -> str:
        """Why the job keeps failing, or ""."""
        return self._failure if self._failure_count >= REPORTED_FAILURES_MIN else ""

    def record_progress(self) -> None:
        """Reset the backoff, because a job has delivered a result."""
        self._failure_count, self._next_start_s = 0, 0.0

    async def ensure_running(self, settings: AcmeSettings, job_id: str) -> None:
        """Take the next step towards one running job. `job_id` is the stored one. Raises `ServiceError`."""
        active = [
            job
            for job in self._hosts.jobs()
            if _SERIAL_LABEL in job.spec.labels
            and "app" not in job.spec.labels
            and job.status not in TERMINAL_JOB_STATUSES
        ]
        for job in active:
            has_settings = job.spec.labels[_SERIAL_LABEL] == str(settings.serial)
            is_current = has_settings and job.spec.id in (job_id, self._started_id)  # `job_id` may lag behind.
            if not is_current and job.status != "stopping":
                await self._hosts.stop(job.spec.id)
        if active or self._hosts.singleton_delay_s() or not self._hosts.have_all_hosts_reported(HOSTS_TIMEOUT_S):
            return
        ended, self._started_id = self._hosts.job(self._started_id), ""
        if ended and ended.status != "done":
            reason = ended.error.message if ended.error else f"{ended.end_reason} with status {ended.exit_status}"
            self._record_failure(f"job {ended.spec.id} on node {ended.host_id}: {reason}")
        if clock.monotonic_s() >= self._next_start_s:
            try:
                await self._start(settings)
            except ServiceError as error:
                self._record_failure(error.message)

    def _record_failure(self, reason: str) -> None:
        log.warning("the ACME job failed: %s", reason)
        self._failure, self._failure_count = reason, self._failure_count + 1
        self._next_start_s = clock.monotonic_s() + min(2 ** min(self._failure_count, 10), RESTART_DELAY_MAX_S)

    async def _start(self, settings: AcmeSettings) -> None:
        # Prefer another node than last time, so that one node's clock or firewall does not fail every attempt.
        constraints = PlacementConstraints(("", ""), failures={self._host_id: 1})
        if not (host_id := place(constraints, self._hosts.fleet.hosts_by_load())):
            raise Unavailable("no node can run it")
        request = AcmeJobRequest(job_id=f"acme-{secrets.token_hex(5)}", settings=settings)
        spec = await self._spec(request)
        await self._store.raw.put(ACME_JOB_KEY, request.job_id.encode())
        self._host_id = host_id
        await self._hosts.start(host_id, spec)
        self._started_id = spec.id

    async def _spec(self, request: AcmeJobRequest) -> JobSpec:
        controller = await self._store.app("controller")
        release = await self._store.release(controller.id, controller.release_id)
        artifacts = await self._store.artifacts(release.artifact_ids)
        content = msgspec.json.encode(request).decode()
        return JobSpec(
            id=request.job_id,
            layers=translate.layers_of(artifacts),
            args=("python3", "-m", "router.certs.acme.job"),
            env={"PATH": translate.DEFAULT_PATH, "TZ": "UTC"} | translate.config_of(artifacts).env,
            user=f"{_JOB_UID}:{_JOB_UID}",
            secrets=(SecretFile(path=ACME_REQUEST_PATH, content=content, uid=_JOB_UID, gid=_JOB_UID),),
            store_prefixes=(ACME_WORK_PREFIX,),
            has_host_network=True,  # Other jobs have no IPv6, which the check of AAAA records needs.
            inherits_proxy=True,
            read_only_paths=("/",),
            resources=Resources(memory_bytes=512 * MIB),
            is_singleton=True,
            labels={_SERIAL_LABEL: str(request.settings.serial)},
        )
