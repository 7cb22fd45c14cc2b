"""The part of Compose's model that is translated, the deployed state of a project, and the translation's result.

Source: the Compose Specification, in the canonical form that `docker compose config` prints. A key without a field
here is listed in `ComposeProject.other_keys`, so add a field only together with its translation.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import Annotated, Any, Generic, Literal, TypeVar

from msgspec import UNSET, Meta, Struct, UnsetType

from controller.model.app_config import AppConfig
from controller.model.apps import ProcessNetworks
from controller.model.builds import COMPOSE_ARGS_VARIABLE, COMPOSE_DOCKERFILE_VARIABLE, UploadInfo
from controller.model.compose import (
    PATHS_MAX,
    ComposeInputs,
    LocalPath,
    ResolvedProject,
    ServiceAddresses,
    UnsetVariable,
)
from controller.model.compose_overrides import ComposeOverrides
from controller.model.projects import CheckoutOptions
from discovery.wire.errors import ErrorBody, Invalid
from hostd.types.images import ImageDefaults

T = TypeVar("T")
SERVICES_MAX = 100


def check_service_count(count: int) -> None:
    """Raise `Invalid`."""
    if count > SERVICES_MAX:
        raise Invalid(f"the compose file has more than {SERVICES_MAX} services", hint="split it into several projects")


class ComposeBuild(Struct, frozen=True):
    """A service's `build`. `context` is an absolute path or a URL."""

    context: str = ""
    dockerfile: str = "Dockerfile"
    dockerfile_inline: str | UnsetType = UNSET
    target: str = ""
    args: dict[str, str | None] = {}

    @property
    def variables(self) -> dict[str, str]:
        """The app variables that select this build."""
        args = json.dumps({name: value for name, value in self.args.items() if value is not None}, sort_keys=True)
        settings = {
            COMPOSE_ARGS_VARIABLE: args,
            COMPOSE_DOCKERFILE_VARIABLE: self.dockerfile_inline,
            "DOCKERFILE_PATH": self.dockerfile,
            "DOCKERFILE_TARGET": self.target,
        }
        return {name: value for name, value in settings.items() if value}


class ComposePort(Struct, frozen=True):
    """A published port. `published` is a number, a range, or empty for any free port."""

    target: int
    published: str = ""
    host_ip: str = ""
    protocol: Literal["tcp", "udp"] = "tcp"


class ComposeMount(Struct, frozen=True):
    """An entry of a service's `volumes`. An anonymous volume has no `source`."""

    type: str
    target: str
    source: str = ""
    read_only: bool = False


class ComposeFileMount(Struct, frozen=True):
    """An entry of a service's `secrets` or `configs`. Compose prints `mode` as octal text."""

    source: str
    target: str = ""
    uid: int = 0
    gid: int = 0
    mode: int | str = 0o444


class ComposeFileSource(Struct, frozen=True):
    """A top-level secret or config."""

    file: str = ""
    environment: str = ""
    content: str = ""


class ComposeHealthCheck(Struct, frozen=True):
    """A service's `healthcheck`, with Docker's defaults. Durations are in Go's format, such as `1m30s`."""

    test: tuple[str, ...] = ()
    interval: str = "30s"
    timeout: str = "30s"
    start_period: str = "0s"
    retries: int = 3
    disable: bool = False


class ComposeDependency(Struct, frozen=True):
    """An entry of `depends_on`."""

    condition: str = "service_started"


class ComposeAttachment(Struct, frozen=True):
    """A service's settings in one network."""

    aliases: tuple[str, ...] = ()


class ComposeNetwork(Struct, frozen=True):
    """A top-level network. Projects that give the same `name` share it."""

    name: str = ""
    internal: bool = False
    external: bool = False


class ComposeLimits(Struct, frozen=True):
    """`deploy.resources.limits`. `memory` is in bytes."""

    cpus: float = 0
    memory: int = 0
    pids: int = 0


class ComposeResources(Struct, frozen=True):
    """`deploy.resources`."""

    limits: ComposeLimits = ComposeLimits()


class ComposeDeploy(Struct, frozen=True):
    """A service's `deploy`."""

    replicas: int | None = None
    labels: dict[str, str] | UnsetType = UNSET
    resources: ComposeResources = ComposeResources()


class ComposeUlimits(Struct, frozen=True):
    """A service's `ulimits`. A limit is one number, or has the keys `soft` and `hard`."""

    nofile: int | dict[str, int] = 0


class ComposeService(Struct, frozen=True):
    """A service. Sizes are in bytes. A variable that is `None` is not set."""

    image: str = ""
    build: ComposeBuild | None = None
    command: tuple[str, ...] | None = None
    entrypoint: tuple[str, ...] | None = None
    environment: dict[str, str | None] = {}
    user: str = ""
    working_dir: str = ""
    labels: dict[str, str] = {}
    restart: str = ""
    depends_on: dict[str, ComposeDependency] = {}
    healthcheck: ComposeHealthCheck = ComposeHealthCheck()
    stop_grace_period: str = "10s"
    stop_signal: str | UnsetType = UNSET
    ports: tuple[ComposePort, ...] = ()
    expose: tuple[str, ...] = ()
    networks: dict[str, ComposeAttachment | None] = {}
    container_name: str = ""
    hostname: str = ""
    links: tuple[str, ...] = ()
    volumes: tuple[ComposeMount, ...] = ()
    volumes_from: tuple[str, ...] = ()
    secrets: tuple[ComposeFileMount, ...] = ()
    configs: tuple[ComposeFileMount, ...] = ()
    scale: int = 1
    deploy: ComposeDeploy = ComposeDeploy()
    mem_limit: int = 0
    shm_size: int = 0
    cpus: float = 0
    cpu_shares: int = 0
    pids_limit: int = 0
    ulimits: ComposeUlimits = ComposeUlimits()

    @property
    def count(self) -> int:
        """The number of containers."""
        return self.scale if self.deploy.replicas is None else self.deploy.replicas

    @property
    def env(self) -> dict[str, str]:
        """The variables that are set."""
        return {name: value for name, value in self.environment.items() if value is not None}

    @property
    def repository(self) -> str:
        """The image's name without its registry, `library/`, tag and digest."""
        first, slash, rest = self.image.partition("@")[0].partition("/")
        path = rest if slash and ("." in first or ":" in first) else first + slash + rest
        return path.partition(":")[0].removeprefix("library/")


class OtherKey(Struct, frozen=True):
    """A key that the model lacks. `key` is a dotted path below the entry `name` of a top-level `section`."""

    section: str
    name: str
    key: str
    value: Any


class ComposeProject(Struct, frozen=True):
    """A compose file with all its local inputs.

    `paths` has the source of each bind mount, secret and config, and each Dockerfile. `variables` has the values of
    the secrets and configs that come from the environment. `kept_volumes` has the deployed volume of each mounted path
    that would now get another name.
    """

    name: str
    services: dict[str, ComposeService] = {}
    networks: dict[str, ComposeNetwork] = {}
    secrets: dict[str, ComposeFileSource] = {}
    configs: dict[str, ComposeFileSource] = {}
    directory: str = ""
    paths: dict[str, LocalPath] = {}
    variables: dict[str, str] = {}
    relative_mounts: tuple[str, ...] = ()
    requested_routes: tuple[str, ...] | UnsetType = UNSET
    kept_volumes: dict[str, str] = {}
    other_keys: tuple[OtherKey, ...] = ()

    def build_of(self, name: str) -> ComposeBuild | None:
        """Return a service's build, or that of the service that builds its image."""
        service = self.services[name]
        builders = [other for other in self.services.values() if other.image and other.image == service.image]
        return next((other.build for other in (service, *builders) if other.build), None)

    def dockerfile_text(self, build: ComposeBuild) -> str:
        """Return the content of a build's Dockerfile, or an empty string if the client has not sent it."""
        files = self.paths[str(PurePosixPath(build.context, build.dockerfile))].files
        return build.dockerfile_inline or "".join(file.content.decode(errors="replace") for file in files)


@dataclass(frozen=True)
class DeployedApp:
    """An existing app of a project, with its image's settings and the names of its volumes that have data."""

    config: AppConfig
    image: ImageDefaults = field(default_factory=ImageDefaults)
    volumes: frozenset[str] = frozenset()
    route_keys: frozenset[str] = frozenset()
    """Identifies the domains and paths that an earlier version of the file has declared."""
    process_images: dict[str, ImageDefaults] = field(default_factory=dict)
    """By process type, the settings of an image that differs from the app's."""
    overrides: ComposeOverrides = field(default_factory=ComposeOverrides)


@dataclass(frozen=True)
class ProjectState:
    """A project's apps by the service that each was created for, and the names that are in use in the cluster."""

    apps: dict[str, DeployedApp] = field(default_factory=dict)
    app_names: frozenset[str] = frozenset()
    resource_names: frozenset[str] = frozenset()
    domain: str = ""


@dataclass
class Remarks:
    """The differences from Docker, and the reasons to refuse a file. Each maps a text to the services it concerns."""

    notes: dict[str, set[str]] = field(default_factory=dict)
    refusals: dict[str, set[str]] = field(default_factory=dict)
    leftovers: dict[str, set[str]] = field(default_factory=dict)
    """Notes on what stays although it is not in the file. They are shown even if nothing changes."""
    refused_parts: dict[str, set[str]] = field(default_factory=dict)
    """By refusal, each `SERVICE:KEY` or `SERVICE:/MOUNT` that causes it, where that is known."""

    def note(self, subject: str, text: str) -> None:
        """Record a difference that does not keep the project from running."""
        self.notes.setdefault(text, set()).add(subject)

    def refuse(self, subject: str, text: str, part: str = "") -> None:
        """Record a reason to refuse the file. `part` is the service's key or the mount's target that causes it."""
        self.refusals.setdefault(text, set()).add(subject)
        if part:
            self.refused_parts.setdefault(text, set()).add(f"{subject}:{part}")

    def deny_privilege(self, service: str, text: str, *, is_dropped: bool) -> None:
        """Record access to the host, which no job gets. Only the user knows whether the service works without it."""
        if is_dropped:
            self.note(service, f"{text}; dropped as requested, so the features that need it will fail")
        else:
            self.refuse(service, f"{text}; to run without it, remove it or pass --drop-privileges {service}")


@dataclass(frozen=True)
class ServiceStep:
    """A service to start, as a process type of the app of `main_service`."""

    service: str
    main_service: str
    process_type: str
    runs_once: bool
    has_restart_policy: bool


@dataclass(frozen=True)
class ProjectTranslation:
    """The apps by their main service, and the services in start order. It is usable only without refusals."""

    apps: dict[str, AppConfig]
    steps: tuple[ServiceStep, ...]
    remarks: Remarks
    route_keys: dict[str, frozenset[str]] = field(default_factory=dict)
    """By main service, the next value of `DeployedApp.route_keys`."""
    networks: dict[str, dict[str, ProcessNetworks]] = field(default_factory=dict)
    """By main service, the value of `App.networks`."""
    process_code: dict[str, dict[str, AppConfig]] = field(default_factory=dict)
    """By main service and process type, the source and build variables of an image that differs from the app's."""
    proposal: tuple[str, ...] = ()
    services: tuple[ServiceAddresses, ...] = ()


class ResolveOrder(Struct, frozen=True, omit_defaults=True, tag="resolve"):
    """Asks the compose job for a `ComposeResolution`. A public host gets the URL `SCHEME://LABEL.DOMAIN`.

    `ProjectSettings` describes the two kinds of stored variables.
    """

    inputs: ComposeInputs
    scheme: str = "http"
    domain: str = "localhost"
    variables: dict[str, str] = {}
    shell_variables: dict[str, str] = {}


class CheckoutOrder(Struct, frozen=True, kw_only=True):
    """Asks the checkout job for a `CheckoutResult`. See `ProjectSettings` and `ResolveOrder` for the fields.

    With `is_preview`, it asks for a `CheckoutPreview` instead. `ComposeInputs` describes the other effect of that.
    """

    name: str
    options: CheckoutOptions
    variables: dict[str, str]
    shell_variables: dict[str, str]
    env_files: dict[str, str]
    scheme: str
    domain: str
    is_preview: bool = False


class CheckoutContext(Struct, frozen=True, kw_only=True):
    """A build context. `directory` is its path in the project, and `info.directory` its real path in the archive."""

    directory: str
    info: UploadInfo


class CheckoutResult(Struct, frozen=True, kw_only=True):
    """A commit's project with its mounted files, and the directories to build."""

    project: ResolvedProject
    contexts: Annotated[tuple[CheckoutContext, ...], Meta(max_length=PATHS_MAX)]
    warnings: tuple[str, ...]
    unset_variables: tuple[UnsetVariable, ...] = ()


class CheckoutPreview(Struct, frozen=True, kw_only=True):
    """What a commit contains. `checkout` is `None` if the order names no compose file, and Compose would find none."""

    checkout: CheckoutResult | None


class TranslateOrder(Struct, frozen=True, tag="translate"):
    """Asks the compose job for a `ProjectTranslation`."""

    project: ResolvedProject
    state: ProjectState
    kept_images: tuple[str, ...]
    resource_services: tuple[str, ...] = ()
    unprivileged_services: tuple[str, ...] = ()
    published: tuple[str, ...] | UnsetType = UNSET


class ComposeReply(Struct, Generic[T], frozen=True):
    """The output of the compose job."""

    result: T | None = None
    error: ErrorBody | None = None


def remark_lines(remarks: Mapping[str, Collection[str]]) -> tuple[str, ...]:
    """Return one line for each note or refusal, starting with the services that it concerns."""
    return tuple(f"{', '.join(sorted(subjects))}: {text}" for text, subjects in remarks.items())
