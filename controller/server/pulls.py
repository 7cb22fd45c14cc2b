"""Pass the registry settings to the jobs that download images.

A build job runs an app's code, so it gets the settings without passwords. Only a *pull job* gets the passwords. That
job runs nothing but `PULL_COMMAND` from a platform image, and its creator cannot set variables such as PYTHONPATH.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import suppress

from msgspec.json import decode, encode
from msgspec.structs import replace

from controller.model.builds import (
    BUILD_COMMAND,
    DEFAULT_REGISTRY,
    PULL_COMMAND,
    PULL_VARIABLES,
    REGISTRY_LOGIN_TIMEOUT_S,
    ImageRegistry,
)
from controller.model.cluster import StoredRegistry
from controller.model.jobs import AppJob, NewJob
from controller.server.registries import parse_host, registries_of
from controller.state.fleet.hosts import HostTracker
from controller.state.jobs.service import AppJobs
from controller.state.store import ControllerStore
from discovery.wire.errors import DeadlineExceeded, Invalid, Unavailable
from discovery.wire.fields import DECODE_ERRORS
from hostd.types.jobs import SecretFile
from hostd.types.logs import LogLine
from hostd.types.volumes import BUILD_CACHE_VOLUME, VolumeMount
from rootfs.errors import NameInvalid
from rootfs.oci.reference import parse

_PULL_JOB = NewJob(
    args=PULL_COMMAND, inherits_env=False, is_detached=True, inherits_proxy=True, labels={"purpose": "build"}
)
SETTINGS_PATH = "/run/registries.json"
_OUTPUT_LINES_MAX, _OUTPUT_CHARS_MAX = 500, 256 * 1024


def _settings_file(registries: Iterable[ImageRegistry]) -> SecretFile:
    return SecretFile(path=SETTINGS_PATH, content=encode(list(registries)).decode())


async def is_pull_job(store: ControllerStore, new: NewJob) -> bool:
    """Return whether a request differs from a plain pull job only in its task, its limits and the build cache.

    Only git-receive of release 1.1.0 gives it that cache, while the cluster is being updated.
    """
    cache = VolumeMount(name=BUILD_CACHE_VOLUME, path="/cache")
    return (
        replace(new, artifact_ids=(), env={}, volumes=(), resources=_PULL_JOB.resources) == _PULL_JOB
        and new.env.keys() <= PULL_VARIABLES
        and all(replace(volume, size_bytes=0) == cache for volume in new.volumes)
        and [artifact.kind for artifact in await store.artifacts(new.artifact_ids)] == ["image"]
    )


def _pulled_hosts(env: Mapping[str, str], registries: Mapping[str, StoredRegistry]) -> set[str]:
    """Return the registries of a pull job's images, and their mirrors. The job itself reports invalid references."""
    references, hosts = [env.get("PULL_IMAGE") or env.get("PULL_BASE", "")], set()
    with suppress(*DECODE_ERRORS):
        references = decode(env.get("PULL_BASES", ""), type=list[str])
    for text in references:
        with suppress(NameInvalid, Invalid):
            host = parse_host(parse(text, DEFAULT_REGISTRY).registry)
            hosts.add(host)
            if host in registries and registries[host].mirror:
                hosts.add(parse_host(registries[host].mirror.partition("/")[0]))
    return hosts


async def _pull_settings(store: ControllerStore, team_id: str, env: Mapping[str, str]) -> list[ImageRegistry]:
    registries = await registries_of(store, team_id)
    hosts = _pulled_hosts(env, registries)
    return [item if item.host in hosts else item.without_password() for item in registries.values()]


async def registry_files(store: ControllerStore, team_id: str, new: NewJob) -> tuple[SecretFile, ...]:
    """Return the file with the registry settings that a one-off job of a team may see, if any."""
    if await is_pull_job(store, new):
        return (_settings_file(await _pull_settings(store, team_id, new.env)),)
    if new.args == BUILD_COMMAND and (registries := await registries_of(store, team_id)):
        return (_settings_file(registry.without_password() for registry in registries.values()),)
    return ()


async def check_login(store: ControllerStore, hosts: HostTracker, jobs: AppJobs, registry: StoredRegistry) -> None:
    """Log in from a pull job of git-receive, which reaches the registry in the same way as later pulls.

    Raises `Invalid` if the login fails, and `Unavailable` or `DeadlineExceeded` if the outcome is unknown.
    """
    try:
        job, lines = await _run_pull_job(store, hosts, jobs, {"PULL_LOGIN": registry.host}, [registry])
    except TimeoutError:
        raise DeadlineExceeded(f"the login to {registry.host} timed out", hint="try again") from None
    if job.exit_status == 0:
        return
    if not lines:
        reason = job.error or f"job {job.id} ended without a result"
        raise Unavailable(f"failed to verify the login to {registry.host}: {reason}", hint="try again")
    raise Invalid(lines[0], hint=" ".join(lines[1:]))


async def current_digests(
    store: ControllerStore, hosts: HostTracker, jobs: AppJobs, team_id: str, references: Sequence[str]
) -> dict[str, str]:
    """Return the digest that each reference has now, for those whose registry answers. Raises `ServiceError`."""
    env = {"PULL_BASES": encode(references).decode()}
    with suppress(TimeoutError):
        _, lines = await _run_pull_job(store, hosts, jobs, env, await _pull_settings(store, team_id, env))
        digests = dict(line.split(" ") for line in lines if line.count(" ") == 1)
        return {reference: digests[reference] for reference in references if reference in digests}
    return {}


async def _run_pull_job(
    store: ControllerStore, hosts: HostTracker, jobs: AppJobs, env: dict[str, str], registries: Iterable[ImageRegistry]
) -> tuple[AppJob, list[str]]:
    """Run a short pull job of git-receive, and return it with its output. Raises `TimeoutError` or `ServiceError`."""
    app = await store.app("gitreceive")
    build_artifact = (await store.release(app.id, app.release_id)).env["BUILD_ARTIFACT"]
    new = replace(_PULL_JOB, artifact_ids=(build_artifact,), env=env)
    job = await jobs.run(app, new, (_settings_file(registries),), timeout_s=REGISTRY_LOGIN_TIMEOUT_S)
    try:
        async with asyncio.timeout(REGISTRY_LOGIN_TIMEOUT_S):
            job = [state async for state in jobs.wait(app, job.id)][-1]
    except TimeoutError:
        await jobs.stop(app, job.id)
        raise
    host = hosts.by_id.get(job.host_id)
    return job, await _read_output(host.client.log(job.id, lines=_OUTPUT_LINES_MAX)) if host else []


async def _read_output(log: AsyncIterator[LogLine]) -> list[str]:
    """Return the standard output within the first `_OUTPUT_CHARS_MAX` of a log, which can quote a registry."""
    lines, remaining_chars = [], _OUTPUT_CHARS_MAX
    async for line in log:
        if line.stream == 1:
            lines.append(line.text[:remaining_chars].lstrip(" !"))
        remaining_chars -= len(line.text)
        if remaining_chars <= 0:
            break
    return lines
