"""Launch a job: the ordered list of steps, cgroup, network, files, process, each undone if a later one fails.

Called by `jobs`. It refuses a user or capability that it cannot read (`InvalidSpec`); what a step
refuses comes up as `LaunchFailed(step)`, or unchanged when the step already says what is wrong
(any other `ServiceError`, such as `PortTaken`).
"""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import msgspec

from discovery.wire.errors import Internal
from hostd.admission import STORE_FILES, capabilities_of, groups_of, user_of
from hostd.errors import InvalidSpec, JobNotFound, LaunchFailed, SpawnerUnavailable
from hostd.runtime.cgroup.tree import CgroupState, CgroupStep
from hostd.runtime.network.manager import NetworkState, NetworkStep
from hostd.runtime.security.idmap import UidAllocator
from hostd.runtime.security.seccomp import SeccompCache
from hostd.runtime.security.seccomp_overrides import BIND_MOUNTS
from hostd.runtime.spawner import adoption
from hostd.runtime.spawner.adoption import Living
from hostd.runtime.spawner.children import make_pipe
from hostd.runtime.spawner.client import ProcessStep
from hostd.runtime.spawner.connection import close_fds
from hostd.runtime.spawner.messages import JOB_NAMESPACES, Belongings, ExecRequest, Spawned, SpawnRequest
from hostd.runtime.storage.manager import FilesState, FilesStep
from hostd.types import ExecSpec, JobSpec, SecretFile

_NOTE = msgspec.json.Encoder()
_LOG = logging.getLogger(__name__)

NETWORK_CAPABILITIES = frozenset({"NET_ADMIN", "NET_RAW", "NET_BROADCAST", "SYS_ADMIN"})
"""With one of these the job's network namespace is its own, and the firewall holds it to its address."""

FORKS_AT_THE_LIMIT = 8
"""So many forks at a time get as far as being refused, and counted, by the pids limit."""
DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class Granting(Protocol):
    """What a job gets of the store, if its spec says so, before its files are made: `hostd.node.grants`."""

    @property
    def url(self) -> str: ...
    async def apply(self, spec: JobSpec) -> tuple[SecretFile, ...]: ...
    async def undo(self, job_id: str) -> None: ...


class NoStore:
    """For a host whose store jobs cannot be granted."""

    url = ""

    async def apply(self, spec: JobSpec) -> tuple[SecretFile, ...]:
        """Refuse whoever asks for some of it. Raises `InvalidSpec`: the spec does."""
        if spec.store_prefixes:
            raise InvalidSpec(
                "store_prefixes: no store listens for jobs here",
                hint="`discovery_listen` in its settings says where",
                field="store_prefixes",
            )
        return ()

    async def undo(self, job_id: str) -> None:
        return


class Note(msgspec.Struct, frozen=True, kw_only=True):
    """What is known of a job from just before its program may run until its record says so.

    The process that becomes the program adds a byte to it in the last moment, hence `has_begun`.
    """

    network: NetworkState
    uid_base: int
    device: str = ""
    has_begun: bool = False


@dataclass(frozen=True, kw_only=True)
class Launched:
    """A running job (or one that waits before exec, if the spec asks for a terminal or stdin).

    `fds` are the caller's to close. `network` is what `NetworkStep.reconcile` wants back after a restart, `uid_base`
    what `UidAllocator.reserve` does.
    """

    fds: Spawned
    network: NetworkState
    is_waiting: bool
    uid_base: int = 0


@dataclass(frozen=True, kw_only=True)
class Launcher:
    """The steps of this host, in order. `proxy_env` is for the jobs that ask for the host's proxy variables."""

    cgroups: CgroupStep
    network: NetworkStep
    files: FilesStep
    process: ProcessStep
    seccomp: SeccompCache
    users: UidAllocator = field(default_factory=UidAllocator)
    grants: Granting = field(default_factory=NoStore)
    nameserver: str = ""
    proxy_env: Mapping[str, str] = field(default_factory=dict)

    async def launch(self, spec: JobSpec) -> Launched:
        """Take every step; a failure undoes all. Raises `LaunchFailed` or `ServiceError`."""
        user_of(spec)  # what cannot be read is refused before anything is done
        capabilities, filtered_as = _rights(spec)
        seccomp_path = str(self.seccomp.path_for(filtered_as))
        async with contextlib.AsyncExitStack() as undo:
            undo.push_async_callback(_try_to, "cgroup", spec.id, self.cgroups.undo)
            with _step("cgroup"):
                cgroup = await self.cgroups.apply(spec.id, spec.resources)
            undo.callback(self.users.release, spec.id)
            uid_base = 0 if spec.user_namespace == "host" else self.users.allocate(spec.id)
            undo.push_async_callback(_try_to, "network", spec.id, self.network.undo)
            with _step("network"):
                network = await self.network.apply(
                    spec.id,
                    spec.ports,
                    spec.has_host_network,
                    reaches_metadata=spec.reaches_metadata,
                    reaches_store=bool(spec.store_prefixes),
                    has_network_capabilities=not NETWORK_CAPABILITIES.isdisjoint(filtered_as),
                    uid_base=uid_base,
                )
            undo.push_async_callback(_try_to, "grants", spec.id, self.grants.undo)
            with _step("grants"):
                granted = await self.grants.apply(spec)
            undo.push_async_callback(_try_to, "files", spec.id, self.files.undo)
            with _step("files"):
                hostname = spec.hostname or spec.id
                files = await self.files.apply(
                    msgspec.structs.replace(spec, secrets=spec.secrets + granted) if granted else spec,
                    hostname=hostname,
                    nameserver=self.nameserver,
                    ip=network.ip,
                    uid_base=uid_base,
                    cgroups=cgroup.view,
                )
                for device in filter(None, (files.device, *files.volume_devices)):
                    self.cgroups.limit_disk(spec.id, spec.resources, device)
            undo.push_async_callback(_try_to, "process", spec.id, self.process.discard)
            with _step("process"):
                env = environment(spec, network.host_ports, self.proxy_env, self.grants.url)
                request = request_for(spec, cgroup, network, files, capabilities, seccomp_path, env, uid_base)
                note = Note(network=network, uid_base=uid_base, device=files.device)
                request = msgspec.structs.replace(request, note_path=self.files.note(spec.id, _NOTE.encode(note)))
                fds = await self._run(request)
            undo.pop_all()
        return Launched(fds=fds, network=network, is_waiting=request.waits, uid_base=uid_base)

    async def _run(self, request: SpawnRequest) -> Spawned:
        """Have the program run; if the spawner is killed meanwhile, `SpawnerUnavailable` says that it never began.

        Raises:
            SpawnerUnavailable, LaunchFailed
        """
        # Ours from the start: a short job may have ended before we hear that the spawner has, with the only other ends.
        pipes: dict[str, int] = {}
        try:
            for name in ("stdout", "stderr"):
                pipes[name] = make_pipe()
            return await self.process.apply(request, list(pipes.values()))
        except JobNotFound as error:  # what was made for it went with a spawner that was killed
            raise SpawnerUnavailable(error.message) from error
        except SpawnerUnavailable:
            # One with a terminal or a stdin was held back, and has died with the spawner.
            if living := self.find(request.id):
                belongings = Belongings(request.netns, request.uid_base, 0, pipes)
                return await self.process.adopt(request.id, living, belongings)
            if (noted := self.noted(request.id)) is not None and noted.has_begun:
                return await self.process.adopt(request.id, None, Belongings(streams=pipes))
            raise
        finally:
            close_fds(pipes.values())

    def find(self, job_id: str) -> Living | None:
        """Return the job's first process if it lives, whether the spawner knows of it or not."""
        return adoption.find_job(self.cgroups.pids(job_id))

    async def adopt(
        self, job_id: str, living: Living, network: NetworkState, uid_base: int, names: Sequence[str]
    ) -> Spawned:
        """Tell the spawner of a job that another one started, and take it from there; `living` is ours from here on."""
        _LOG.info("job %s lives on: process %d is adopted", job_id, living.pid)
        streams = adoption.open_streams(living.pid, names)
        try:
            belongings = Belongings(network.netns_name or "", uid_base, 0, streams)
            return await self.process.adopt(job_id, living, belongings)
        finally:
            close_fds(streams.values())

    def noted(self, job_id: str) -> Note | None:
        """Return what a launch that came as far as the process step noted."""
        content = self.files.noted(job_id)
        try:
            note = msgspec.json.decode(content, type=Note)
        except msgspec.MsgspecError:
            return None
        return msgspec.structs.replace(note, has_begun=content.endswith(b"\n"))

    def exec_request(self, process_id: str, job: JobSpec, numbers: Sequence[int], spec: ExecSpec) -> ExecRequest:
        """Translate a program that is to run beside a job's own: what it does not say itself is as for the job."""
        capabilities, filtered_as = _rights(job)
        like = msgspec.structs.replace(job, user=spec.user or job.user, env=job.env | spec.env, has_tty=spec.has_tty)
        uid, gid = user_of(like)
        return ExecRequest(
            id=process_id,
            job_id=job.id,
            args=spec.args,
            env=environment(like, numbers, self.proxy_env, self.grants.url),
            working_dir=spec.working_dir or job.working_dir,
            uid=uid,
            gid=gid,
            groups=groups_of(like),
            cgroup_procs=self.cgroups.procs(job.id),
            rlimits=rlimits_of(job),
            capabilities=capabilities,
            seccomp_path=str(self.seccomp.path_for(filtered_as)),
            has_tty=spec.has_tty,
            rows=spec.rows,
            columns=spec.columns,
            has_stdin=spec.has_stdin,
        )

    async def undo(self, job_id: str) -> None:
        """Kill what lives of the job and remove all that it had; works from the id alone, any number of times.

        Every step is undone even if another fails; the first failure is raised at the end. How the process
        ended stays with the spawner until `Spawner.ack`.
        """
        failures = [
            await _try_to(name, job_id, act)
            for name, act in (
                ("process", self.process.undo),
                ("cgroup", self.cgroups.undo),  # kills what is left; before its files go: nothing may still use them
                ("files", self.files.undo),
                ("network", self.network.undo),
                ("grants", self.grants.undo),
            )
        ]
        if failures[:2] == [None, None]:  # else something of it may live
            self.users.release(job_id)
        for failure in failures:
            if failure is not None:
                raise failure


def _rights(spec: JobSpec) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return a job's capabilities, and those by which all else judges it: bind mounts alone need SYS_ADMIN, too."""
    capabilities = capabilities_of(spec)
    if not spec.has_own_mounts or "SYS_ADMIN" in capabilities:
        return capabilities, capabilities
    return (*capabilities, "SYS_ADMIN"), (*capabilities, BIND_MOUNTS)


@contextlib.contextmanager
def _step(name: str) -> Iterator[None]:
    """Say which step it was. Refusals of the spec stay what they are; bugs of ours do, too."""
    try:
        yield
    except LaunchFailed as error:
        detail = {key: value for key, value in error.detail.items() if key != "step"}
        raise LaunchFailed(
            error.message, hint=error.hint, step=name, at=error.detail.get("step", ""), **detail
        ) from error
    except (OSError, Internal) as error:
        number = getattr(error, "errno", None) or 0
        raise LaunchFailed(f"{name}: {error}", step=name, errno=number) from error


async def _try_to(step: str, job_id: str, act: Callable[[str], Awaitable[None]]) -> Exception | None:
    """Undo one step; a failure is logged and returned, for the others have to be undone as well."""
    try:
        await act(job_id)
    except Exception as error:  # noqa: BLE001 — every other undo has to run, whatever this one met
        _LOG.warning("undo %s of job %s: %s", step, job_id, error, exc_info=not isinstance(error, OSError))
        return error
    return None


def rlimits_of(spec: JobSpec) -> dict[str, int]:
    """Return the limits that each process, or (NPROC, where the job's users are its own) each user of a job has.

    The pids limit does the same, but so late in a fork that the parent's memory has been copied by then, under locks
    that it shares with every job that runs the same program. NPROC lets no more than a few get that far at a time.
    """
    limits = {"NOFILE": spec.resources.open_files_max}
    if spec.user_namespace != "host":
        limits["NPROC"] = spec.resources.pids_max + FORKS_AT_THE_LIMIT
    return limits


def proxy_variables(host_env: Mapping[str, str], *, has_credentials: bool) -> dict[str, str]:
    """Return the host's proxy variables for jobs, without `USER:PASSWORD@` unless `has_credentials` is set."""
    names = ("http_proxy", "https_proxy", "no_proxy", "all_proxy")
    found = {name: value for name, value in host_env.items() if name.lower() in names}
    if has_credentials:
        return found
    # Not `urlsplit`: the scheme is optional here, and passwords often contain an unescaped `/`, `#` or `@`.
    return {name: re.sub(r"(?s)^([A-Za-z0-9+]+://)?.*@", r"\1", value) for name, value in found.items()}


def environment(
    spec: JobSpec, numbers: Sequence[int], proxy_env: Mapping[str, str], store_url: str = ""
) -> dict[str, str]:
    """Return the job's whole environment: defaults, host's proxy and store if asked for, the spec's, then the ports."""
    env = {"PATH": DEFAULT_PATH, "HOME": "/root" if user_of(spec)[0] == 0 else "/"}
    env["HOSTNAME"] = spec.hostname or spec.id
    if spec.has_tty:
        env["TERM"] = "xterm"
    if spec.inherits_proxy:
        env.update(proxy_env)
    if spec.store_prefixes:
        env |= {"STORE_URL": store_url, **STORE_FILES}
    env.update(spec.env)
    for index, (port, number) in enumerate(zip(spec.ports, numbers, strict=True)):
        env[f"PORT_{index}"] = str(port.target or number)
    if numbers:
        env["PORT"] = env["PORT_0"]
    return env


def request_for(
    spec: JobSpec,
    cgroup: CgroupState,
    network: NetworkState,
    files: FilesState,
    capabilities: tuple[str, ...],
    seccomp_path: str,
    env: Mapping[str, str],
    uid_base: int,
) -> SpawnRequest:
    """Translate a job and what its steps prepared into what the spawner is told."""
    uid, gid = user_of(spec)
    return SpawnRequest(
        id=spec.id,
        args=spec.args,
        env=dict(env),
        working_dir=spec.working_dir,
        uid=uid,
        gid=gid,
        groups=groups_of(spec),
        uid_base=uid_base,
        hostname=spec.hostname or spec.id,
        netns=network.netns_name or "",
        namespaces=JOB_NAMESPACES,
        mounts=files.plan,
        root=files.root,
        cgroup_procs=cgroup.procs,
        rlimits=rlimits_of(spec),
        capabilities=capabilities,
        seccomp_path=seccomp_path,
        has_no_new_privs=True,
        has_init=True,
        has_tty=spec.has_tty,
        rows=spec.rows,
        columns=spec.columns,
        has_stdin=spec.has_stdin,
        waits=spec.has_tty or spec.has_stdin,
    )
