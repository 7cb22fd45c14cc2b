"""Find the job that shows why a release does not serve, and read its log."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from urllib.parse import urlsplit

from msgspec.structs import replace

from controller.model.apps import COMPOSE_PROJECT_META_KEY, COMPOSE_SERVICE_META_KEY, App
from controller.model.builds import SOURCE_META_KEY
from controller.model.deployments import ReleaseDiagnosis
from controller.model.jobs import POSTDEPLOY_PURPOSE
from controller.model.log_excerpts import last_exception, without_library_frames
from controller.model.masking import shorten_output
from controller.model.releases import IMAGE_REFERENCE_META_KEY, RELEASE_PROCESS, RESOURCE_REFERENCE, Release
from controller.model.routes import RouteUrl
from controller.model.survey import CodeSurvey, survey_of
from controller.server import job_files
from controller.server.diagnosis.pages import PageFindings, inspect_pages
from controller.server.diagnosis.remedies import (
    STANDARD_PORTS,
    FailureEvidence,
    PortlessHost,
    diagnose,
    fails_at_standard_port,
)
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.log_tail import LINE_CHARS_MAX, mask_lines, read_tail
from controller.state.fleet.translate import state_of
from controller.state.store import ControllerStore
from discovery import clock
from hostd.types.jobs import Job

READ_LINES, SHOWN_LINES = 200, 20


def failing_job(hosts: HostTracker, release: Release, *, has_answered: bool, age_max_s: float) -> Job | None:
    """Return the job that a probe requests if it `has_answered`, or else preferably the latest one that failed."""
    jobs = [
        job
        for job in hosts.jobs_of(release.app_id)
        if job.spec.labels.get("release") == release.id
        and (job.spec.labels.get("type") or _is_failed_script(job))
        and clock.monotonic_s() - hosts.times(job).created_s <= age_max_s
    ]

    def relevance(job: Job) -> tuple[bool, ...]:
        is_up, has_crashed = state_of(job) == "up", bool(job.exit_status) and not job.is_stop_requested
        is_web, has_finished = job.spec.labels.get("type") == "web", not has_answered and _has_finished(job)
        return is_up if has_answered else has_crashed, has_finished, is_web, bool(job.spec.ports), is_up

    return max(reversed(jobs), key=relevance, default=None)


def _has_finished(job: Job) -> bool:
    return job.exit_status == 0 and not job.is_stop_requested


async def _lacks_command(store: ControllerStore, release: Release, type: str) -> bool:
    artifact_ids = release.artifact_ids_of(type)
    if type not in release.processes or release.command_line(type) or not artifact_ids:
        return False
    image = (await store.artifact(artifact_ids[-1])).config
    return bool(image.entrypoint) and not image.cmd


def _debian_packages(release: Release) -> tuple[str, ...] | None:
    has_stack = len(release.artifact_ids) > 1
    return tuple(release.env.get("APTFILE_PACKAGES", "").split()) if has_stack else None


def _without_refusal_noise(lines: Sequence[str]) -> list[str]:
    """Omit the traceback of a refused host name, and the refusals of the health check's name."""
    if not any("DisallowedHost" in line for line in lines[-SHOWN_LINES:]):
        return list(lines)
    return [line for line in lines[-SHOWN_LINES:] if not re.match(r"  |Traceback |.*header: 'localhost'", line)]


def _is_failed_script(job: Job) -> bool:
    return job.spec.labels.get("purpose") in (RELEASE_PROCESS, POSTDEPLOY_PURPOSE) and bool(job.exit_status)


def _portless_hosts(release: Release, job: Job, resource_env: Mapping[str, str], log: str) -> Iterator[PortlessHost]:
    """A job that has the port in a variable counts only if its log shows that it ignores it, as some do with PGPORT."""
    for name, value in release.env.items():
        reference = RESOURCE_REFERENCE.fullmatch(value)
        if reference and reference[2] == "host" and name.isidentifier():
            url = urlsplit(resource_env.get(reference[1], ""))
            if url.scheme in STANDARD_PORTS and (
                str(url.port) not in job.spec.env.values() or fails_at_standard_port(log, url.scheme)
            ):
                yield PortlessHost(name, reference[1], url.scheme)


def _pushed_branch(release: Release) -> str:
    has_stack = len(release.artifact_ids) > 1  # A Dockerfile may move the files.
    is_pushed_root = has_stack and SOURCE_META_KEY not in release.meta and not release.env.get("APP_BASE")
    return release.meta.get("git.branch", "") if is_pushed_root else ""


async def diagnose_job(
    store: ControllerStore,
    hosts: HostTracker,
    app: App,
    job: Job,
    *,
    urls: Sequence[RouteUrl],
    status: int,
    has_schema: bool = False,
) -> ReleaseDiagnosis:
    """Explain a job's failure, and quote its masked log."""
    release, resource_env = await store.release(app.id, job.spec.labels["release"]), await store.resource_env(app.id)
    type = job.spec.labels.get("type") or RELEASE_PROCESS
    history = await store.history(app.id, skips_unreadable=True)
    is_first = all(item.outcome != "served" or item.artifact_ids in ((), release.artifact_ids) for item in history)
    lines = await read_tail(hosts, job, READ_LINES)
    is_running, local_data, pages = release.id == app.release_id and state_of(job) == "up", list[str](), PageFindings()
    if is_running and status and not app.fork:
        files = await job_files.summarize(hosts, job, release, is_advice=True)
        local_data = job_files.keepable_paths(files) if files.has_shell else []
        if url := next((url for url in urls if not url.is_wildcard), None):
            pages = await inspect_pages(job, url)
    mounts = release.processes[type].volumes if type in release.processes else ()
    exception = await mask_lines(store, job, [*filter(None, [last_exception(lines)])])
    evidence = FailureEvidence(
        app=app.name,
        output="\n".join(shorten_output(line, LINE_CHARS_MAX) for line in lines),
        process_type=type,
        survey=survey_of(release) if release.artifact_ids_of(type) == release.artifact_ids else CodeSurvey(),
        variables=frozenset(name for name, value in (job.spec.env | resource_env).items() if value),
        resource_variables=frozenset(resource_env),
        portless_hosts=tuple(_portless_hosts(release, job, resource_env, "\n".join(lines))),
        host_names=tuple(urlsplit(url.url).hostname or "" for url in urls if not url.is_wildcard),
        status=status,
        is_running=is_running,
        is_current=release.id == app.release_id,
        local_data=tuple(local_data),
        persistent_paths=tuple(path for mount in mounts for path in (mount.path, *(mount.kept_paths or ()))),
        pages=pages,
        exception="".join(exception),
        has_schema=has_schema,
        is_loopback_only=bool(job.loopback_ports) and job.is_stop_requested,
        is_first=is_first,
        is_compose_app=COMPOSE_PROJECT_META_KEY in app.meta,
        has_release_command=RELEASE_PROCESS in release.processes,
        pushed_branch=_pushed_branch(release),
        compose_service=app.meta.get(COMPOSE_SERVICE_META_KEY, "") if len(release.processes) == 1 else "",
        debian_packages=_debian_packages(release),
        has_finished=_has_finished(job),
        lacks_command=await _lacks_command(store, release, type),
        is_pulled=IMAGE_REFERENCE_META_KEY in release.meta,
        exhausted_memory_bytes=job.spec.resources.memory_bytes if job.end_reason == "oom" else 0,
    )
    relevant_lines = _without_refusal_noise(lines) if status == 400 else without_library_frames(lines)
    relevant_lines = list(dict.fromkeys(reversed(relevant_lines)))[::-1]  # Each check has caused the same error.
    shown_lines = await mask_lines(store, job, relevant_lines[-SHOWN_LINES:])
    return replace(diagnose(evidence), lines=shown_lines, can_roll_back=not is_first)
