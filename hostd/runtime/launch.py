"""Launch a job in ordered steps: cgroup, network, grants, storage, process.

If a step fails, it and all earlier steps are undone. An invalid user or capability raises `InvalidSpec` before the
first step. A failing step raises `LaunchFailed` with the step's name, unless it raised a more specific `ServiceError`
such as `PortTaken`.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import signal
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

import msgspec

from discovery.wire.errors import Internal
from hostd.admission import STORE_FILES, capabilities_of, groups_of, user_of
from hostd.errors import InvalidSpec, JobNotFound, LaunchFailed, SpawnerUnavailable
from hostd.runtime.cgroup.classes import oom_score_adj_of, priority_of
from hostd.runtime.cgroup.tree import CgroupState, CgroupStep
from hostd.runtime.network.isolation import is_confined, network_app_id
from hostd.runtime.network.manager import NetworkState, NetworkStep
from hostd.runtime.security.idmap import UidAllocator
from hostd.runtime.security.seccomp import SeccompCache
from hostd.runtime.security.seccomp_overrides import BIND_MOUNTS, OVERLAY_MOUNTS
from hostd.runtime.spawner import adoption
from hostd.runtime.spawner.adoption import PidHandle
from hostd.runtime.spawner.children import create_output_pipe
from hostd.runtime.spawner.client import ProcessStep
from hostd.runtime.spawner.connection import close_fds
from hostd.runtime.spawner.messages import JOB_NAMESPACES, AdoptionInfo, ExecRequest, SpawnedProcess, SpawnRequest
from hostd.runtime.storage.manager import StorageState, StorageStep
from hostd.types.jobs import OWN_PORT_LABEL, ExecSpec, JobSpec, SecretFile
from hostd.types.limits import open_files_limit
from netns.syscalls import closing

_RECORD_ENCODER = msgspec.json.Encoder()
_LOG = logging.getLogger(__name__)

NETWORK_CAPABILITIES = frozenset({"NET_ADMIN", "NET_RAW", "NET_BROADCAST", "SYS_ADMIN"})
"""A job with any of these owns its network namespace, and the firewall restricts it to its own address."""

NPROC_HEADROOM = 8
"""The number of concurrent forks that pass RLIMIT_NPROC and reach the pids limit, which rejects and counts them."""
DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class GrantIssuer(Protocol):
    """The launch step that gives a job access to the store prefixes in its spec. It runs before the storage step."""

    @property
    def url(self) -> str: ...
    async def apply(self, spec: JobSpec) -> tuple[SecretFile, ...]: ...
    async def undo(self, job_id: str) -> None: ...


class NullGrantIssuer:
    """The `GrantIssuer` of a host that offers jobs no access to the store."""

    url = ""

    async def apply(self, spec: JobSpec) -> tuple[SecretFile, ...]:
        """Raise `InvalidSpec` if the spec requests store access."""
        if spec.store_prefixes:
            raise InvalidSpec(
                "store_prefixes: this host does not offer jobs access to the store",
                hint="set `discovery_listen` in the host's settings",
                field="store_prefixes",
            )
        return ()

    async def undo(self, job_id: str) -> None:
        return


class LaunchRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The state needed to recover a job between its spawn and the update of its job record.

    The child appends a newline to the file just before execve. `has_started` reports whether that newline is present.
    """

    network: NetworkState
    uid_base: int
    device: str = ""
    has_started: bool = False


@dataclass(frozen=True, kw_only=True)
class LaunchedJob:
    """A running job, or one that is paused before execve because its spec requests a terminal or stdin.

    The caller must close `fds`. After a restart of hostd, pass `network` to `NetworkStep.reconcile` and `uid_base` to
    `UidAllocator.reserve`.
    """

    fds: SpawnedProcess
    network: NetworkState
    is_waiting: bool
    uid_base: int = 0


@dataclass(frozen=True, kw_only=True)
class Launcher:
    """The launch steps of this host. `proxy_env` is passed to jobs that request the host's proxy variables."""

    cgroups: CgroupStep
    network: NetworkStep
    storage: StorageStep
    process: ProcessStep
    seccomp: SeccompCache
    uid_allocator: UidAllocator = field(default_factory=UidAllocator)
    grants: GrantIssuer = field(default_factory=NullGrantIssuer)
    nameserver: str = ""
    proxy_env: Mapping[str, str] = field(default_factory=dict)

    async def launch(self, spec: JobSpec) -> LaunchedJob:
        """Run all steps, undoing them on failure. Raises `LaunchFailed` or another `ServiceError`."""
        user_of(spec)  # Reject an invalid user before the first step.
        capabilities, policy_capabilities = _resolve_capabilities(spec)
        seccomp_path = str(self.seccomp.path_for(policy_capabilities))
        async with contextlib.AsyncExitStack() as undo_stack:
            undo_stack.push_async_callback(_undo_step, "cgroup", spec.id, self.cgroups.undo)
            with _step("cgroup"):
                cgroup = await self.cgroups.apply(spec.id, spec.resources)
                self.cgroups.set_priority(spec.id, priority_of(spec))
            undo_stack.callback(self.uid_allocator.release, spec.id)
            uid_base = 0 if spec.user_namespace == "host" else self.uid_allocator.allocate(spec.id)
            undo_stack.push_async_callback(_undo_step, "network", spec.id, self.network.undo)
            with _step("network"):
                network = await self.network.apply(
                    spec.id,
                    spec.ports,
                    spec.has_host_network,
                    app_id=network_app_id(spec.labels),
                    is_confined=is_confined(spec.labels),
                    job_links=spec.links or (),
                    allow_metadata_access=spec.allow_metadata_access,
                    allow_store_access=bool(spec.store_prefixes),
                    has_network_capabilities=not NETWORK_CAPABILITIES.isdisjoint(policy_capabilities),
                    uid_base=uid_base,
                )
            undo_stack.push_async_callback(_undo_step, "grants", spec.id, self.grants.undo)
            with _step("grants"):
                grant_files = await self.grants.apply(spec)
            undo_stack.push_async_callback(_undo_step, "storage", spec.id, self.storage.undo)
            with _step("storage"):
                hostname = spec.hostname or spec.id
                storage = await self.storage.apply(
                    msgspec.structs.replace(spec, secrets=spec.secrets + grant_files) if grant_files else spec,
                    hostname=hostname,
                    nameserver=self.nameserver,
                    ip=network.ip,
                    uid_base=uid_base,
                    cgroups=cgroup.visible_dirs,
                )
                for device in filter(None, (storage.device, *storage.volume_devices)):
                    self.cgroups.limit_disk(spec.id, spec.resources, device)
            undo_stack.push_async_callback(_undo_step, "process", spec.id, self.process.discard)
            with _step("process"):
                env = environment(spec, network.host_ports, self.proxy_env, self.grants.url)
                request = spawn_request(spec, cgroup, network, storage, capabilities, seccomp_path, env, uid_base)
                record = LaunchRecord(network=network, uid_base=uid_base, device=storage.device)
                request = msgspec.structs.replace(
                    request, record_path=self.storage.write_record(spec.id, _RECORD_ENCODER.encode(record))
                )
                fds = await self._spawn(request)
            undo_stack.pop_all()
        return LaunchedJob(fds=fds, network=network, is_waiting=request.starts_paused, uid_base=uid_base)

    async def _spawn(self, request: SpawnRequest) -> SpawnedProcess:
        """Spawn the job's process, and adopt it if the spawner dies after starting it.

        Raises:
            SpawnerUnavailable: The spawner died, and the job's command never started.
            LaunchFailed: The child failed before execve.
        """
        # Create the pipes here. If the spawner held the only read ends and died, a short job's output would be lost.
        pipes: dict[str, int] = {}
        try:
            for name in ("stdout", "stderr"):
                pipes[name] = create_output_pipe()
            return await self.process.apply(request, list(pipes.values()))
        except JobNotFound as error:  # The job's network namespace was lost with a killed spawner.
            raise SpawnerUnavailable(error.message) from error
        except SpawnerUnavailable:
            # A job with a terminal or stdin was paused before execve, so it died with the spawner.
            if handle := self.find(request.id):
                info = AdoptionInfo(request.netns, request.uid_base, 0, pipes)
                return await self.process.adopt(request.id, handle, info)
            if (record := self.read_record(request.id)) is not None and record.has_started:
                return await self.process.adopt(request.id, None, AdoptionInfo(streams=pipes))
            raise
        finally:
            close_fds(pipes.values())

    def find(self, job_id: str) -> PidHandle | None:
        """Return a handle to the job's init process if it is running, even if the spawner does not track it."""
        return adoption.find_job(self.cgroups.pids(job_id))

    async def adopt(
        self, job_id: str, handle: PidHandle, network: NetworkState, uid_base: int, stream_names: Sequence[str]
    ) -> SpawnedProcess:
        """Register a job that an earlier spawner started, and return its streams. Takes ownership of `handle`."""
        _LOG.info("job %s is still running: adopting process %d", job_id, handle.pid)
        streams = adoption.open_streams(handle.pid, stream_names)
        try:
            info = AdoptionInfo(network.netns_name or "", uid_base, 0, streams)
            return await self.process.adopt(job_id, handle, info)
        finally:
            close_fds(streams.values())

    def adopt_links(self, spec: JobSpec) -> None:
        """Resume maintaining the links of a job that an earlier hostd started, unless the job has exited."""
        if spec.links:
            with self.network_namespace(spec.id) as netns_fd:
                if netns_fd is not None:
                    self.network.link_forwarder.adopt(spec.id, spec.links, netns_fd)

    @contextlib.contextmanager
    def network_namespace(self, job_id: str) -> Iterator[int | None]:
        """Yield a descriptor of the job's own network namespace, or None unless the job is running in one."""
        with contextlib.ExitStack() as cleanup:
            netns_fd = None
            if handle := self.find(job_id):
                cleanup.callback(os.close, handle.pidfd)
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                    fd = cleanup.enter_context(closing(os.open(f"/proc/{handle.pid}/ns/net", os.O_RDONLY)))
                    is_on_host = os.path.samestat(os.fstat(fd), Path("/proc/self/ns/net").stat())  # as during a launch
                    if not is_on_host and not handle.has_exited:  # The PID of an exited job may have been reused.
                        netns_fd = fd
            yield netns_fd

    def read_record(self, job_id: str) -> LaunchRecord | None:
        """Return the job's launch record, or None if the launch did not reach the process step."""
        content = self.storage.read_record(job_id)
        try:
            record = msgspec.json.decode(content, type=LaunchRecord)
        except msgspec.MsgspecError:
            return None
        return msgspec.structs.replace(record, has_started=content.endswith(b"\n"))

    def exec_request(self, process_id: str, job: JobSpec, port_numbers: Sequence[int], spec: ExecSpec) -> ExecRequest:
        """Build the request for an extra process in a job. Fields that `spec` leaves empty come from the job."""
        capabilities, policy_capabilities = _resolve_capabilities(job)
        merged_spec = msgspec.structs.replace(
            job, user=spec.user or job.user, env=job.env | spec.env, has_tty=spec.has_tty
        )
        uid, gid = user_of(merged_spec)
        return ExecRequest(
            id=process_id,
            job_id=job.id,
            args=spec.args,
            env=environment(merged_spec, port_numbers, self.proxy_env, self.grants.url),
            working_dir=spec.working_dir or job.working_dir,
            uid=uid,
            gid=gid,
            groups=groups_of(merged_spec),
            cgroup_procs=self.cgroups.procs(job.id),
            oom_score_adj=oom_score_adj_of(job),
            rlimits=rlimits_of(job),
            capabilities=capabilities,
            seccomp_path=str(self.seccomp.path_for(policy_capabilities)),
            has_tty=spec.has_tty,
            rows=spec.rows,
            columns=spec.columns,
            has_stdin=spec.has_stdin,
        )

    async def undo(self, job_id: str) -> None:
        """Kill the job's processes and release its resources. Idempotent, and needs only the job ID.

        Every step is undone even if another fails, and the first failure is raised at the end. The spawner keeps the
        exit status until `Spawner.ack`.
        """
        failures = [
            await _undo_step(name, job_id, undo)
            for name, undo in (
                ("process", self.process.undo),
                ("cgroup", self.cgroups.undo),  # Kills remaining processes, which may still use the files.
                ("storage", self.storage.undo),
                ("network", self.network.undo),
                ("grants", self.grants.undo),
            )
        ]
        if failures[:2] == [None, None]:  # Otherwise a process may still be running with these UIDs.
            self.uid_allocator.release(job_id)
        for failure in failures:
            if failure is not None:
                raise failure


def _resolve_capabilities(spec: JobSpec) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the job's actual capabilities, and the set that selects its seccomp filter and network policy.

    The two differ for a job that may create only bind mounts, because the kernel requires SYS_ADMIN for those too.
    """
    capabilities = capabilities_of(spec)
    if not spec.can_bind_mount or "SYS_ADMIN" in capabilities:
        return capabilities, capabilities
    mounts = (BIND_MOUNTS, OVERLAY_MOUNTS) if spec.can_mount_overlay is True else (BIND_MOUNTS,)
    return (*capabilities, "SYS_ADMIN"), (*capabilities, *mounts)


@contextlib.contextmanager
def _step(name: str) -> Iterator[None]:
    """Add the step's name to a failure. Spec errors and programming errors pass through unchanged."""
    try:
        yield
    except LaunchFailed as error:
        detail = {key: value for key, value in error.detail.items() if key != "step"}
        raise type(error)(
            error.message, hint=error.hint, step=name, substep=error.detail.get("step", ""), **detail
        ) from error
    except (OSError, Internal) as error:
        error_number = getattr(error, "errno", None) or 0
        raise LaunchFailed(f"{name}: {error}", step=name, errno=error_number) from error


async def _undo_step(step: str, job_id: str, undo: Callable[[str], Awaitable[None]]) -> Exception | None:
    """Undo one step. Log and return a failure instead of raising it, so that the other steps are undone too."""
    try:
        await undo(job_id)
    except Exception as error:  # noqa: BLE001 — the remaining steps must be undone regardless
        _LOG.warning(
            "failed to undo step %s of job %s: %s", step, job_id, error, exc_info=not isinstance(error, OSError)
        )
        return error
    return None


def rlimits_of(spec: JobSpec) -> dict[str, int]:
    """Return the job's resource limits. NPROC is per user, so it is set only for a job with its own UID range.

    The pids cgroup also limits processes, but it rejects a fork only after the parent's memory has been copied. That
    copy takes locks shared with every job that runs the same executable. NPROC limits the concurrent forks that
    reach it.
    """
    limits = {"NOFILE": open_files_limit(spec.resources)}
    if spec.user_namespace != "host":
        limits["NPROC"] = spec.resources.pids_max + NPROC_HEADROOM
    return limits


def proxy_variables(host_env: Mapping[str, str], *, include_credentials: bool) -> dict[str, str]:
    """Return the host's proxy variables for jobs, without `USER:PASSWORD@` unless `include_credentials`."""
    names = ("http_proxy", "https_proxy", "no_proxy", "all_proxy")
    variables = {name: value for name, value in host_env.items() if name.lower() in names}
    if include_credentials:
        return variables
    # Not `urlsplit`: the scheme is optional here, and passwords often contain an unescaped `/`, `#` or `@`.
    return {name: re.sub(r"(?s)^([A-Za-z0-9+]+://)?.*@", r"\1", value) for name, value in variables.items()}


def environment(
    spec: JobSpec, port_numbers: Sequence[int], proxy_env: Mapping[str, str], store_url: str = ""
) -> dict[str, str]:
    """Return the job's environment. In increasing precedence: defaults, proxy and store, spec, ports."""
    env = {"PATH": DEFAULT_PATH, "HOME": "/root" if user_of(spec)[0] == 0 else "/"}
    env["HOSTNAME"] = spec.hostname or spec.id
    env["TINI_SUBREAPER"] = "1"  # Our init is PID 1. Without this, an image's own tini warns about that at each start.
    if spec.has_tty:
        env["TERM"] = "xterm"
    if spec.inherits_proxy:
        env.update(proxy_env)
    if spec.store_prefixes:
        env |= {"STORE_URL": store_url, **STORE_FILES}
    env.update(spec.env)
    for index, (port, number) in enumerate(zip(spec.ports, port_numbers, strict=True)):
        env[f"PORT_{index}"] = str(port.target or number)
    if port_numbers and OWN_PORT_LABEL not in spec.labels:
        env["PORT"] = env["PORT_0"]
    return env


def spawn_request(
    spec: JobSpec,
    cgroup: CgroupState,
    network: NetworkState,
    storage: StorageState,
    capabilities: tuple[str, ...],
    seccomp_path: str,
    env: Mapping[str, str],
    uid_base: int,
) -> SpawnRequest:
    """Build the spawn request from the job's spec and the results of the earlier steps."""
    uid, gid = user_of(spec)
    # The init removes this variable. It is not an argument, because an older spawner may build the init's arguments.
    needs_stop_signal = spec.stop_signal != signal.SIGTERM and not storage.has_own_init
    return SpawnRequest(
        id=spec.id,
        args=spec.args,
        env={**env, "HOSTD_STOP_SIGNAL": str(spec.stop_signal)} if needs_stop_signal else dict(env),
        working_dir=spec.working_dir,
        uid=uid,
        gid=gid,
        groups=groups_of(spec),
        uid_base=uid_base,
        hostname=spec.hostname or spec.id,
        netns=network.netns_name or "",
        namespaces=JOB_NAMESPACES,
        mounts=storage.plan,
        root=storage.root,
        cgroup_procs=cgroup.procs,
        oom_score_adj=oom_score_adj_of(spec),
        rlimits=rlimits_of(spec),
        capabilities=capabilities,
        seccomp_path=seccomp_path,
        has_no_new_privs=True,
        has_init=not storage.has_own_init,
        has_tty=spec.has_tty,
        rows=spec.rows,
        columns=spec.columns,
        has_stdin=spec.has_stdin,
        starts_paused=spec.has_tty or spec.has_stdin,
    )
