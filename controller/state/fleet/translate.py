"""Translate process types to hostd's `JobSpec`, and hostd's `Job` to `AppJob`. All functions are pure.

A job's environment is merged in this order, with later values taking precedence: images (bottom first), the release,
the app's resources, the process type, and the platform's FLYNN_APP_ID, FLYNN_APP_NAME, FLYNN_RELEASE_ID and
FLYNN_PROCESS_TYPE. hostd adds PORT unless the app sets it. FLYNN_COMMIT is set if the release has a commit.

Grants are bind-mounted at their host paths, so that a socket address is valid both inside and outside the job.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import PurePosixPath
from urllib.parse import urlsplit

import msgspec

from controller.model.apps import COMPOSE_PROJECT_META_KEY, App, is_confined, is_system
from controller.model.builds import (
    BUILD_COMMAND,
    COMPOSE_ARGS_VARIABLE,
    COMPOSE_DOCKERFILE_VARIABLE,
    IMAGE_PORT_LABEL,
    PULL_COMMAND,
)
from controller.model.jobs import DEPLOY_PURPOSES, FAILURE_CAUSES, REQUEST_ID_LABEL, AppJob, JobState, NewJob
from controller.model.names import USUAL_HTTP_PORTS, is_port, is_web, service_name
from controller.model.releases import (
    DETECTED_PORT_META_KEY,
    Artifact,
    ProcessType,
    Release,
    check_expansion,
    expand_references,
)
from controller.state.fleet import kept_paths
from controller.state.fleet.observed import fixed_ports
from discovery.types import Instance
from discovery.wire.tls.services import SERVICES_DIR
from hostd.types.images import ImageDefaults, LayerRef
from hostd.types.jobs import (
    CONFINED_BUILD,
    CONFINED_JOB,
    CONFINEMENT_LABEL,
    GUESSED_PORT_LABEL,
    OWN_PORT_LABEL,
    ROUTED_URLS_MAX,
    SHORT_JOB_LABEL,
    TASK_TYPE_LABEL,
    TEAM_LABEL,
    Job,
    JobSpec,
    SecretFile,
)
from hostd.types.limits import MEMORY_SCALED_APPS, platform_memory_bytes
from hostd.types.network import INTERNAL_ROUTER_HOST, ROUTE_PORTS, JobLink, Port, RoutedUrl
from hostd.types.platform import DEFAULT_DRAIN_TIMEOUT_S
from hostd.types.volumes import BindMount
from router.names import host_names
from router.types import EdgeSettings, Route

DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
DEFAULT_RUN_DIR = "/run/hostd"
ORIGIN_BOOTSTRAP = "bootstrap"
SLUG_RUNNER = ("/bin/sh", "/app/.hostd/start")
"""The launcher in every slug. It runs a process type (`TYPE`) or a command (`-- COMMAND`) in the app's environment."""
_GRANT_PATHS = {"discovery": "discovery", "hostd": "api", "tls": f"tls/{SERVICES_DIR}/{{app}}"}
PLATFORM_CODE_DIR = "/opt/hostd"
_RESERVED_LABELS = frozenset(
    {"app", "app_name", "release", "type", "origin", TASK_TYPE_LABEL, TEAM_LABEL, CONFINEMENT_LABEL, SHORT_JOB_LABEL}
)
_PROBLEM_CHARS_MAX = 300
_OWN_URLS_MAX, _URL_CHARS_MAX = 8, 512
_JOB_STATE_BY_STATUS: Mapping[str, JobState] = {
    "pending": "pending",
    "starting": "starting",
    "running": "starting",
    "stopping": "stopping",
    "done": "down",
    "crashed": "crashed",
    "failed": "failed",
}


@dataclass(frozen=True, kw_only=True)
class TargetHost:
    """The host that a job spec is built for."""

    host_id: str
    host_ip: str
    run_dir: str = DEFAULT_RUN_DIR
    memory_bytes: int = 0


def target_host_of(instance: Instance) -> TargetHost:
    """Describe a registered host. Its run directory is taken from `run_dir`, or else from a Unix socket `url`."""
    run_dir = instance.meta.get("run_dir", "")
    parts = urlsplit(instance.meta.get("url", ""))
    if not run_dir and parts.scheme == "unix":
        run_dir = str(PurePosixPath(parts.path).parent.parent)
    return TargetHost(
        host_id=instance.id,
        host_ip=instance.host,
        run_dir=run_dir or DEFAULT_RUN_DIR,
        memory_bytes=int(instance.meta.get("memory_bytes", "0")),
    )


def ports_of(app_name: str, type: str, process: ProcessType, *, tcp_services: Collection[str] = ()) -> tuple[Port, ...]:
    """Return the ports of a process type. A web type that declares none gets one default port.

    By default, a web job's first port is up once it responds to an HTTP request. This does not apply if the release
    configures another check, or if the service is in `tcp_services`, because a TCP route may carry any protocol.
    """
    if not is_web(type):
        return process.ports
    first, *others = process.ports or (Port(service=service_name(app_name, type)),)
    if first.check.is_default and first.protocol == "tcp" and first.service not in tcp_services:
        first = msgspec.structs.replace(first, check=msgspec.structs.replace(first.check, kind="http-any"))
    return (first, *others)


def _is_behind_router(port: Port, tcp_services: Collection[str]) -> bool:
    """Return whether visitors can reach a port only through HTTP routes, which replace the headers that they forge."""
    return not port.is_public and port.service not in tcp_services


def _with_target(ports: tuple[Port, ...], port_variable: str) -> tuple[Port, ...]:
    """Forward the first port to the number in the app's own `PORT` variable, unless the port has its own number."""
    if not ports or ports[0].number or ports[0].target or not is_port(port_variable):
        return ports
    return (msgspec.structs.replace(ports[0], target=int(port_variable)), *ports[1:])


def _without_connections(port: Port) -> Port:
    """Make a TCP check passive. Docker never connects to a port, and a game server may count that as a player."""
    if port.check.kind != "tcp":
        return port
    return msgspec.structs.replace(port, check=msgspec.structs.replace(port.check, requires_connection=False))


def is_healed(app: App, type: str) -> bool:
    """Return whether the controller replaces the unhealthy jobs of a process type."""
    return is_web(type) and not is_system(app)


def _without_down_timeout(port: Port) -> Port:
    return msgspec.structs.replace(port, check=msgspec.structs.replace(port.check, down_timeout_s=0))


def routed_urls(routes: Iterable[Route], settings: EdgeSettings) -> tuple[RoutedUrl, ...]:
    """Return the URLs for a job's health checks: the first of the app's own domains, and then the cluster's names.

    They use HTTPS, which every route serves and no app redirects away from.
    """
    own_urls, aliases = list[RoutedUrl](), list[RoutedUrl]()
    for route in sorted(routes, key=lambda route: (route.path != "/", route.created_at, route.id)):
        if route.kind != "http" or route.redirect_host or route.backend_protocol != "http1":
            continue
        names = host_names(route, settings)
        is_alias = len(names) > 1 or route.domain.startswith("*.")
        urls = (f"https://{name.replace('*', 'www')}{route.path}" for name in names)
        routed = [
            RoutedUrl(service=route.service, url=url, is_alias=is_alias) for url in urls if len(url) < _URL_CHARS_MAX
        ]
        (aliases if is_alias else own_urls).extend(routed)
    return (*own_urls[:_OWN_URLS_MAX], *aliases)[:ROUTED_URLS_MAX]


def _docker_port_variable(env: Mapping[str, str], artifacts: Sequence[Artifact]) -> str | None:
    """Return the `PORT` that Docker would give a service, which may be empty, or None if that is not known.

    An image from release 0.3.0 does not record whether the builder has added its `PORT`.
    """
    return env.get("PORT", artifacts[-1].config.labels.get(IMAGE_PORT_LABEL) if artifacts else None)


def with_image_check(process: ProcessType, config: ImageDefaults) -> ProcessType:
    """Apply the image's HEALTHCHECK to the first port of a process type, unless the release configures a check."""
    if not process.ports:
        return process
    first = msgspec.structs.replace(process.ports[0], check=config.check_for(process.ports[0]))
    return msgspec.structs.replace(process, ports=(first, *process.ports[1:]))


def layers_of(artifacts: Sequence[Artifact]) -> tuple[LayerRef, ...]:
    return tuple(layer for artifact in artifacts for layer in artifact.layers)


def config_of(artifacts: Sequence[Artifact]) -> ImageDefaults:
    """Merge the artifacts' image configurations. Values that an upper artifact sets take precedence."""
    merged = ImageDefaults()
    for artifact in artifacts:
        config = artifact.config
        merged = ImageDefaults(
            entrypoint=config.entrypoint or merged.entrypoint,
            cmd=config.cmd or merged.cmd,
            env={**merged.env, **config.env},
            working_dir=config.working_dir if config.working_dir not in ("", "/") else merged.working_dir,
            user=config.user or merged.user,
            volumes=config.volumes or merged.volumes,
            stop_signal=config.stop_signal or merged.stop_signal,
            health_check=config.health_check or merged.health_check,
        )
    return merged


def process_user(process: ProcessType, config: ImageDefaults) -> str:
    """Return the `JobSpec.user` of a process type: its own, or else that of its image."""
    return process.user if process.user != "0" else config.user or "0"


def has_runner(artifacts: Sequence[Artifact]) -> bool:
    """Return whether a slug contains `SLUG_RUNNER`. Slugs built from a Dockerfile do not, and always set a user."""
    return any(artifact.kind == "slug" and not artifact.config.user for artifact in artifacts)


def _process_args(type: str, process: ProcessType, artifacts: Sequence[Artifact]) -> tuple[str, ...]:
    if process.entrypoint is not msgspec.UNSET:
        return process.entrypoint + (process.command or ())
    if process.command:
        return _one_off_args(NewJob(args=process.command), artifacts)
    if process.args and not process.image:  # They come from the build of the release's own code.
        return process.args
    config = config_of(artifacts)
    return config.entrypoint + config.cmd or ((*SLUG_RUNNER, type) if has_runner(artifacts) else ())


def _one_off_args(new: NewJob, artifacts: Sequence[Artifact]) -> tuple[str, ...]:
    config = config_of(artifacts)
    entrypoint = config.entrypoint or ((*SLUG_RUNNER, "--") if has_runner(artifacts) else ())
    return entrypoint + (new.args or config.cmd)


def _label_part(text: str, limit: int) -> str:
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")[:limit].strip("-")


def job_id(app_name: str, type: str, random_hex: str) -> str:
    """Build a readable job ID, which is also the job's hostname."""
    return f"{_label_part(app_name, 28)}-{_label_part(type or 'run', 16) or 'job'}-{random_hex}"


def job_labels(app: App, release_id: str, type: str) -> dict[str, str]:
    return {"app": app.id, "app_name": app.name, "release": release_id, "type": type}


def _platform_env(app: App, release_id: str, type: str, host: TargetHost, process: ProcessType) -> dict[str, str]:
    env = {
        "FLYNN_APP_ID": app.id,
        "FLYNN_APP_NAME": app.name,
        "FLYNN_RELEASE_ID": release_id,
        "FLYNN_PROCESS_TYPE": type,
    }
    if "discovery" in process.grants:
        env["DISCOVERD"] = f"unix://{host.run_dir}/discovery/discovery.sock"
    if "hostd" in process.grants:
        env["HOSTD_NODES"] = f"{host.run_dir}/api/nodes"
    if "tls" in process.grants:
        env["TLS_DIR"] = _granted_path("tls", app, host)
    if process.has_host_network:
        env["HOST_IP"] = host.host_ip
    return env


def _commit_env(release: Release) -> dict[str, str]:
    commit = release.meta.get("git.commit", "")
    return {"FLYNN_COMMIT": commit} if commit.isalnum() else {}


def _granted_path(grant: str, app: App, host: TargetHost) -> str:
    return f"{host.run_dir}/{_GRANT_PATHS[grant].format(app=app.name)}"


def _mounts(app: App, process: ProcessType, host: TargetHost) -> tuple[BindMount, ...]:
    paths = [_granted_path(grant, app, host) for grant in process.grants]
    return tuple(BindMount(source=path, path=path) for path in paths)


def with_resource_env(release: Release, resource_env: Mapping[str, str]) -> Release:
    """Return a release with the variables of the app's resources, and with its references expanded.

    Those variables are not stored in it, to survive a rollback. Raises `Invalid` before it expands too much.
    """
    values = {**resource_env, **(release.referenced_values or {})}
    check_expansion(release.all_envs, values)
    processes = {
        type: msgspec.structs.replace(process, env=expand_references(process.env, values))
        for type, process in release.processes.items()
    }
    env = {**expand_references(release.env, values), **resource_env}
    return msgspec.structs.replace(release, env=env, processes=processes)


def _links(app: App, env: Mapping[str, str]) -> tuple[JobLink, ...] | msgspec.UnsetType:
    """Return an app's links for hostd. A link to a resource is omitted unless `env` has the resource's URL."""
    links = []
    for link in app.links or ():
        if link.service:
            links.append(JobLink(hostname=link.hostname, port=link.port, service=link.service))
            continue
        with suppress(ValueError):
            url = urlsplit(env.get(link.variable, ""))
            if url.hostname == INTERNAL_ROUTER_HOST and url.port and url.port in ROUTE_PORTS:
                links.append(JobLink(hostname=link.hostname, port=link.port, internal_port=url.port))
    return tuple(links) or msgspec.UNSET


def _sized_for_host(app: App, process: ProcessType, host: TargetHost) -> ProcessType:
    """Raise the memory limit of the controller and the router to their share of the host."""
    memory_bytes = platform_memory_bytes(host.memory_bytes)
    if not is_system(app) or app.name not in MEMORY_SCALED_APPS or memory_bytes <= process.resources.memory_bytes:
        return process
    resources = msgspec.structs.replace(process.resources, memory_bytes=memory_bytes)
    env = process.env | {"MEMORY_LIMIT_BYTES": str(memory_bytes)}
    return msgspec.structs.replace(process, resources=resources, env=env)


def job_spec(
    *,
    app: App,
    release: Release,
    type: str,
    artifacts: Sequence[Artifact],
    host: TargetHost,
    id: str,
    origin: str = "",
    tcp_services: Collection[str] = (),
) -> JobSpec:
    """Build the spec of one job of a formation. The release must define the process type."""
    process = _sized_for_host(app, release.processes[type], host)
    config = config_of(artifacts)
    labels = job_labels(app, release.id, type)
    if app.team_id:
        labels[TEAM_LABEL] = app.team_id
    if is_confined(app):
        labels[CONFINEMENT_LABEL] = CONFINED_JOB
    if process.is_global:
        labels["scope"] = "global"
    env = {"PATH": DEFAULT_PATH} | config.env | _commit_env(release) | release.env | process.env
    env.pop(COMPOSE_ARGS_VARIABLE, None)
    env.pop(COMPOSE_DOCKERFILE_VARIABLE, None)
    checked = with_image_check(process, release.with_declared_check(type, config))
    ports = ports_of(app.name, type, checked, tcp_services=tcp_services)
    if is_web(type) and not is_system(app) and all(_is_behind_router(port, tcp_services) for port in ports):
        # gunicorn and uvicorn accept the router's X-Forwarded-* headers only from these addresses. Without them, an app
        # takes HTTPS for HTTP, and Django then refuses every form because of its origin.
        env.setdefault("FORWARDED_ALLOW_IPS", "*")
    if is_healed(app, type):  # hostd would kill all jobs at once if their database is down.
        ports = tuple(map(_without_down_timeout, ports))
    is_compose_server = COMPOSE_PROJECT_META_KEY in app.meta and ports and ports[0].target
    ports = tuple(map(_without_connections, ports)) if is_compose_server else ports
    if is_compose_server and (own_port := _docker_port_variable(release.env | process.env, artifacts)) is not None:
        labels[OWN_PORT_LABEL] = "true"  # A backend behind a proxy in the same image may read PORT.
        if not own_port:
            env.pop("PORT", None)
    detected_port = release.meta.get(DETECTED_PORT_META_KEY, "") if type == "web" else ""
    if detected_port and "PORT" not in env and not ports[0].target:
        labels[GUESSED_PORT_LABEL] = "true"
    spec = JobSpec(
        id=id,
        layers=layers_of(artifacts),
        args=_process_args(type, process, artifacts),
        env=env | _platform_env(app, release.id, type, host, process),
        working_dir=process.working_dir or config.working_dir or "/",
        user=process_user(process, config),
        ports=ports if process.has_host_network else _with_target(ports, env.get("PORT", detected_port)),
        links=_links(app, release.env),
        volumes=process.volumes,
        secrets=process.files or (),
        hostname=process.hostname or "",
        directories=config.unmounted_volumes([volume.path for volume in process.volumes]),
        mounts=_mounts(app, process, host),
        read_only_paths=("/",) if is_system(app) else (),
        store_prefixes=process.store_prefixes,
        resources=process.job_resources,
        capabilities_add=process.capabilities_add,
        has_host_network=process.has_host_network,
        user_namespace=process.user_namespace,
        restart=process.restart,
        is_singleton=process.is_singleton,
        stop_signal=ImageDefaults(stop_signal=process.stop_signal or config.stop_signal).stop_signal_number(),
        stop_grace_s=process.stop_grace_s,
        drain_timeout_s=_drain_timeout_s(app, process),
        labels=labels | ({"origin": origin} if origin else {}),
    )
    return kept_paths.with_links(spec)


def _drain_timeout_s(app: App, process: ProcessType) -> float:
    """Return how long a job's connections may stay open before it gets its stop signal.

    Many servers drop their requests on that signal, so they get the stop timeout to finish them first. The wait stays
    short if the replacement cannot start meanwhile, and for system apps, whose clients keep idle connections open.
    """
    if is_system(app) or process.is_singleton or fixed_ports(process.ports):
        return DEFAULT_DRAIN_TIMEOUT_S
    return max(DEFAULT_DRAIN_TIMEOUT_S, process.stop_grace_s)


def one_off_spec(
    *, app: App, release: Release | None, new: NewJob, artifacts: Sequence[Artifact], host: TargetHost, id: str
) -> JobSpec:
    """Build the spec of a one-off job. The command is appended to the image's entrypoint or the slug's runner."""
    config = config_of(artifacts)
    release_id = release.id if release else ""
    inherited_env = _commit_env(release) | release.env if release and new.inherits_env else {}
    inherited_env.pop(COMPOSE_ARGS_VARIABLE, None)
    inherited_env.pop(COMPOSE_DOCKERFILE_VARIABLE, None)
    terminal_env = {"TERM": "xterm-256color"} if new.has_tty else {}
    labels = {key: value for key, value in new.labels.items() if key not in _RESERVED_LABELS}
    if new.request_id:
        labels[REQUEST_ID_LABEL] = new.request_id
    if is_confined(app):  # Only the platform and cluster admins name artifacts.
        is_build = new.args in (BUILD_COMMAND, PULL_COMMAND) and new.artifact_ids
        labels[CONFINEMENT_LABEL] = CONFINED_BUILD if is_build else CONFINED_JOB
    if new.args == BUILD_COMMAND and "DEPENDENCY_LAYERS" in new.env:  # It need not install anything.
        labels[SHORT_JOB_LABEL] = "true"
    if release and new.process_type:
        spec = job_spec(app=app, release=release, type=new.process_type, artifacts=artifacts, host=host, id=id)
        return _as_one_off(spec, new, labels | {TASK_TYPE_LABEL: new.process_type})
    args = _one_off_args(new, artifacts)
    if release and (type := _named_type(app, release, new)):
        args = _process_args(type, release.processes[type], artifacts)
        inherited_env |= release.processes[type].env
    spec = JobSpec(
        id=id,
        layers=layers_of(artifacts),
        secrets=_common_files(release) if release and new.inherits_env and not new.artifact_ids else (),
        args=args,
        env={"PATH": DEFAULT_PATH}
        | config.env
        | inherited_env
        | terminal_env
        | new.env
        | _platform_env(app, release_id, "", host, ProcessType()),
        working_dir=new.working_dir or config.working_dir or "/",
        user=new.user or config.user or "0",
        has_tty=new.has_tty,
        rows=new.rows,
        columns=new.columns,
        has_stdin=not new.is_detached,
        has_log=new.has_log,
        links=_links(app, inherited_env) if new.inherits_env else msgspec.UNSET,
        volumes=new.volumes,
        image_mounts=new.image_mounts,
        resources=new.resources,
        read_only_paths=(PLATFORM_CODE_DIR,) if new.args == BUILD_COMMAND else (),  # builds install packages elsewhere
        can_bind_mount=new.can_bind_mount,
        can_mount_overlay=True if new.can_bind_mount and new.args == BUILD_COMMAND else msgspec.UNSET,
        inherits_proxy=new.inherits_proxy,
        labels=labels | job_labels(app, release_id, ""),
    )
    return kept_paths.with_links(spec)


def _named_type(app: App, release: Release, new: NewJob) -> str:
    """Return the process type that is the job's whole command, as in `flynn run console`, or an empty string."""
    if COMPOSE_PROJECT_META_KEY in app.meta:  # Services are often named after a program, such as php or node.
        return ""
    is_app_job = new.inherits_env and not new.artifact_ids
    types = (type for type, process in release.processes.items() if not process.image)
    return next((type for type in types if is_app_job and new.args == (type,)), "")


def _as_one_off(spec: JobSpec, new: NewJob, labels: dict[str, str]) -> JobSpec:
    """Turn the spec of a formation's job into one that the scheduler ignores and that receives no traffic."""
    return msgspec.structs.replace(
        spec,
        env=spec.env | new.env,
        user=new.user or spec.user,
        ports=(),
        restart="never",
        is_singleton=False,
        has_stdin=not new.is_detached,
        labels=labels | {key: spec.labels[key] for key in ("app", "app_name", "release")} | {"type": ""},
    )


def _common_files(release: Release) -> tuple[SecretFile, ...]:
    first, *others = [process.files or () for process in release.processes.values()] or [()]
    return tuple(file for file in first if all(file in files for files in others))


def state_of(job: Job) -> JobState:
    """Map hostd's job status to the controller's job state. A job is `up` once it is running and healthy."""
    return "up" if job.status == "running" and job.is_up else _JOB_STATE_BY_STATUS[job.status]


def port_to_adopt(job: Job, app_jobs: Iterable[Job], *, is_first_web: bool) -> int:
    """Return the port that a `web` job seems to use instead of its `PORT`, or 0.

    A job that is slow or broken may have opened only its port for metrics or a debugger. Visitors must not be sent
    there. Unless this is the app's first `web` release, a working one would be replaced, so we need more evidence:

    - The app must be known to ignore `PORT`, because its current port was detected too.
    - The new port must be a usual one for websites.
    - No job of the app may have had that port in addition to the one that served.
    """
    if is_first_web:
        return job.detected_port
    ignores_port_variable = GUESSED_PORT_LABEL in job.spec.labels
    extra_ports = {number for other in app_jobs for number in other.extra_ports or ()}
    has_moved = ignores_port_variable and job.detected_port in USUAL_HTTP_PORTS - extra_ports
    return job.detected_port if has_moved else 0


def health_problem_of(job: Job) -> str:
    """Return why a running job fails, as one line. The app can influence the text."""
    problem = job.health_problem if job.status == "running" and job.health_problem else ""
    return "".join(char if char.isprintable() else " " for char in problem[:_PROBLEM_CHARS_MAX])


def app_job_of(job: Job) -> AppJob:
    """Convert a host's job to its representation in the controller's API."""
    labels = job.spec.labels
    return AppJob(
        id=job.spec.id,
        app_id=labels.get("app", ""),
        release_id=labels.get("release", ""),
        type=labels.get("type", ""),
        host_id=job.host_id,
        state=state_of(job),
        args=kept_paths.own_args(job.spec.args),
        host_ip=job.host_ip,
        ports=job.ports,
        created_at=job.created_at,
        started_at=job.started_at,
        ended_at=job.ended_at,
        exit_status=job.exit_status,
        detected_port=job.detected_port or msgspec.UNSET,
        health_problem=health_problem_of(job) or msgspec.UNSET,
        failure_cause=FAILURE_CAUSES.get(job.end_reason, msgspec.UNSET),
        deploy_purpose=labels["purpose"] if labels.get("purpose") in DEPLOY_PURPOSES else msgspec.UNSET,
        request_id=labels.get(REQUEST_ID_LABEL, msgspec.UNSET),
        error=job.error.message if job.error else "",
        error_code=job.error.code if job.error else msgspec.UNSET,
    )
