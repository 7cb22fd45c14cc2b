"""Artifacts, process types and releases."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import islice
from typing import Annotated, Literal
from urllib.parse import SplitResult, urlsplit

import msgspec

from controller.model.cron import SCHEDULES_MAX, NewSchedule
from discovery.wire.errors import Invalid
from discovery.wire.limits import LineStr, Metadata, NameList, NameStr, max_entries, max_items
from hostd.types.health import HealthCheck
from hostd.types.images import ImageDefaults, LayerRef
from hostd.types.jobs import JOB_PORTS_MAX, SecretFile
from hostd.types.limits import ArgumentList, Resources, Variables
from hostd.types.network import INTERNAL_ROUTER_HOST, READ_PORT_OFFSET, Port
from hostd.types.volumes import VolumeMount

ARTIFACTS_MAX = 8
PROCESS_TYPES_MAX = 64
PROCESS_FILES_MAX = 64
"""The maximum number of `ProcessType.files`, which is hostd's limit for a job."""
RELEASE_FILES_MAX_BYTES = 384 * 1024
"""The maximum size of all `ProcessType.files` of a release, as JSON. A release must fit into one value of the store."""
RESOURCE_REFERENCE = re.compile(
    r"\$\{\{([A-Z][A-Z0-9_]*_URL)(?:\.(user|password|host|port|database|read_url|read_port))?\}\}"
)
"""In a variable's value, `${{DATABASE_URL}}` is a resource's current URL, and `${{DATABASE_URL.host}}` a part."""
SHARED_PREFIX = "shared."
OWN_URL_KEY, OWN_HOST_KEY = "self.url", "self.host"
OWN_KEYS = frozenset({OWN_URL_KEY, OWN_HOST_KEY})
TEAM_REFERENCE = re.compile(
    r"\$\{\{(shared\.[A-Za-z_][A-Za-z0-9_]{0,255}|apps\.[a-z0-9-]{1,63}\.url|self\.(?:url|host))\}\}"
)
"""`${{shared.NAME}}` is a variable of the app's team, and `${{apps.NAME.url}}` the URL of one of the team's apps.

`${{self.url}}` and `${{self.host}}` are the app's own URL and its host name.
"""
_REFERENCE = re.compile(f"{RESOURCE_REFERENCE.pattern}|{TEAM_REFERENCE.pattern}")
REFERENCES_MAX, INSERTED_MAX_BYTES = 1000, 100 * 1024
"""The limits for the references of a release or a one-off job. A few bytes can repeat a large value many times."""
HIDDEN_VALUE = "(hidden)"
"""Replaces a secret in a response. In a new release, it stands for the value in the current release."""
DETECTED_PORT_META_KEY = "web.port"
"""Metadata key of a release: the fixed port on which `web` was found to listen. A `PORT` variable takes precedence."""
PENDING_PORT_VARIABLE = "PORT_FOR_NEXT_DEPLOY"
"""The next deploy of code turns this variable into `PORT`. Setting `PORT` itself would restart the old code with it."""
BUILD_ENV_META_KEY = "build.env"
"""Metadata key of a release: a digest of its build's variables and images. It is secret, as it confirms a guess."""
APP_ENV_MAX_BYTES = 100 * 1024
"""The limit for an app's variables as JSON. A build receives them in one variable, which Linux limits to 128 KiB."""
IMAGE_REFERENCE_META_KEY, IMAGE_DIGEST_META_KEY = "image.reference", "image.digest"
"""Metadata keys of a release from a registry: the reference as it was given, and the digest that it resolved to."""
PROCFILE_META_KEY = "build.procfile"
"""Metadata key of a built release: a line `TYPE: COMMAND` for each process type. It is only for display."""
CHECKS_META_KEY = "build.checks"
"""Metadata key of a built release: the `HealthCheck` that its app.json gives each process type, as a JSON object."""
PLACEHOLDER_PROCESS = "not_started"
"""The only process type of an app whose code is fetched. No compose service's type has an underscore."""
RELEASE_PROCESS = "release"
"""The process type that runs once before a release is deployed."""
RELEASE_COMMAND = ("/bin/bash", f"/app/.hostd/processes/{RELEASE_PROCESS}")
"""The command that runs the release process in a slug."""
SHELL_COMMAND = ("/bin/sh", "-c")
"""Followed by a line of the Procfile, this runs it in an image."""
LAUNCHER_COMMAND = ("/bin/sh", "/app/.hostd/start")
"""Followed by a process type, this runs that type's command in a slug."""
STAGED_ON_META_KEY = "staged_on"
"""Metadata key of a release without code whose settings a build deploys: the ID of the release that it may replace."""


class NewArtifact(msgspec.Struct, frozen=True, kw_only=True):
    """A request to register an image or a slug.

    `layers` are ordered from bottom to top. Setting `id` makes the request idempotent.
    """

    id: NameStr = ""
    kind: Literal["image", "slug"]
    layers: Annotated[tuple[LayerRef, ...], max_items(512)]
    config: ImageDefaults = ImageDefaults()
    meta: Metadata = {}


class Artifact(NewArtifact, frozen=True, kw_only=True):
    """A registered image or slug."""

    created_at: float = 0


BUILT_SOURCE_PREFIX = "build "
"""Starts the `ProcessImage.source` of a build. No image reference contains a space."""


class ProcessImage(msgspec.Struct, frozen=True, kw_only=True):
    """An image that a process type runs instead of its release's artifacts. `source` names its reference or build."""

    source: LineStr
    artifact_id: NameStr = ""
    digest: NameStr = ""
    """What a reference resolved to when it was pulled."""


class ProcessType(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of one process type of a release. Most fields mirror `hostd.types.jobs.JobSpec`.

    Only system apps may set `grants` and `store_prefixes`. A grant gives access to a host interface: `discovery`,
    `hostd`, or `tls` (the certificate of the service named after the app; see `discovery.wire.tls.services`).

    Jobs run only on nodes that have all of the `tags`. A type with `is_global` that is scaled to 1 runs once on each of
    those nodes, including nodes that join later, and has separate volumes on each.
    """

    args: ArgumentList = ()
    env: Variables = {}
    ports: Annotated[tuple[Port, ...], max_items(JOB_PORTS_MAX)] = ()
    volumes: Annotated[tuple[VolumeMount, ...], max_items(64)] = ()
    files: Annotated[tuple[SecretFile, ...], max_items(PROCESS_FILES_MAX)] | msgspec.UnsetType = msgspec.UNSET
    """Read-only files, such as configuration and secrets, each with an absolute path."""
    resources: Resources = Resources()
    has_host_network: bool = False
    user_namespace: Literal["job", "host"] = "job"
    capabilities_add: NameList = ()
    grants: NameList = ()
    store_prefixes: Annotated[tuple[LineStr, ...], max_items(64)] = ()
    restart: Literal["never", "always"] = "never"
    stop_grace_s: float = 30.0
    stop_signal: NameStr | msgspec.UnsetType = msgspec.UNSET
    """The operator's replacement for the image's STOPSIGNAL, or for SIGTERM."""
    user: LineStr = "0"
    working_dir: LineStr = ""
    hostname: NameStr | msgspec.UnsetType = msgspec.UNSET
    tags: Metadata = {}
    is_global: bool = False
    is_singleton: bool = False
    command: ArgumentList | msgspec.UnsetType = msgspec.UNSET
    """The operator's replacement for the Procfile's command or the image's CMD. If it is empty, those apply."""
    entrypoint: ArgumentList | msgspec.UnsetType = msgspec.UNSET
    """The operator's replacement for the image's ENTRYPOINT. As in Docker, it also discards the image's CMD."""
    initial_count: int | msgspec.UnsetType = msgspec.UNSET
    """The number of jobs that start when this type is first deployed."""
    image: ProcessImage | msgspec.UnsetType = msgspec.UNSET

    @property
    def has_override(self) -> bool:
        """Whether the operator chose what this type runs. Deploys keep it, even if the code does not define it."""
        return self.command is not msgspec.UNSET or self.entrypoint is not msgspec.UNSET

    @property
    def job_resources(self) -> Resources:
        """The limits of its jobs. They ignore `is_batch`, with which an app could hold up every build and backup."""
        return msgspec.structs.replace(self.resources, is_batch=False)


def common_volumes(processes: Iterable[ProcessType]) -> tuple[VolumeMount, ...]:
    """Return the volumes for a new process type: those that all existing non-global types mount."""
    first, *others = [process.volumes for process in processes if not process.is_global] or [()]
    return tuple(volume for volume in first if all(volume in volumes for volumes in others))


class NewRelease(msgspec.Struct, frozen=True, kw_only=True):
    """A request to create a release: an immutable set of artifacts, environment variables and process types.

    `artifact_ids` are ordered from bottom to top. Setting `id` makes the request idempotent.
    """

    id: NameStr = ""
    artifact_ids: Annotated[tuple[NameStr, ...], max_items(ARTIFACTS_MAX)]
    env: Variables = {}
    processes: Annotated[dict[str, ProcessType], max_entries(PROCESS_TYPES_MAX)] = {}
    meta: Metadata = {}
    schedules: Annotated[tuple[NewSchedule, ...], max_items(SCHEDULES_MAX)] | msgspec.UnsetType = msgspec.UNSET
    """Those of the code's app.json. They run while the release is current. The default is the current release's."""

    @property
    def all_artifact_ids(self) -> tuple[str, ...]:
        """Every artifact that the release needs, including the images of single process types."""
        image_ids = (process.image.artifact_id for process in self.processes.values() if process.image)
        return tuple(dict.fromkeys((*self.artifact_ids, *image_ids)))

    @property
    def all_envs(self) -> tuple[dict[str, str], ...]:
        """The variables of the release and of each process type."""
        return (self.env, *(process.env for process in self.processes.values()))

    def artifact_ids_of(self, type: str) -> tuple[str, ...]:
        """Return the artifacts that a process type runs. Any other name selects those of the release."""
        process = self.processes.get(type)
        return (process.image.artifact_id,) if process and process.image else self.artifact_ids

    def with_declared_check(self, type: str, image: ImageDefaults) -> ImageDefaults:
        """Return the defaults of a process type, in which a check from app.json replaces the image's HEALTHCHECK."""
        if CHECKS_META_KEY in self.meta and self.artifact_ids_of(type) == self.artifact_ids:
            with suppress(msgspec.DecodeError, RecursionError):  # Clients choose a release's metadata.
                checks = msgspec.json.decode(self.meta[CHECKS_META_KEY], type=dict[str, HealthCheck])
                return msgspec.structs.replace(image, health_check=checks.get(type, image.health_check))
        return image


class Release(NewRelease, frozen=True, kw_only=True):
    """A stored release. The releases of an app are numbered from 1.

    `reason` describes why it was created. `rollback_to` is the number of the release that it restores, or 0. `outcome`
    and `error` are set only in lists of releases. `outcome` is empty if the release was never deployed.
    """

    app_id: str
    number: int
    reason: str = ""
    rollback_to: int = 0
    outcome: Literal["", "served", "failed"] = ""
    error: str = ""
    created_at: float = 0
    referenced_values: dict[str, str] | msgspec.UnsetType = msgspec.UNSET
    """What each `TEAM_REFERENCE` stood for when the release was created, by the text between its braces."""
    earlier_schedules: tuple[NewSchedule, ...] | msgspec.UnsetType = msgspec.UNSET
    """The schedules of app.json that the app had before its first release with `schedules`."""
    named_changes: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """The changes of variables and process types that `reason` names, such as "set PORT"."""
    is_data_rollback: bool | msgspec.UnsetType = msgspec.UNSET

    def with_reason(self, reason: str) -> Release:
        """Return a copy with another reason, and without the fields that describe this release's own."""
        return msgspec.structs.replace(self, reason=reason, named_changes=msgspec.UNSET, is_data_rollback=msgspec.UNSET)

    def command_line(self, type: str) -> str:
        """Return a process type's command as its author wrote it, or an empty string for the image's default."""
        process = self.processes[type]
        if override := (*(process.entrypoint or ()), *(process.command or ())):
            return shlex.join(override)
        if process.args == (*LAUNCHER_COMMAND, type):
            for line in self.meta.get(PROCFILE_META_KEY, "").splitlines():
                if line.startswith(f"{type}: "):
                    return line.removeprefix(f"{type}: ")
        return shlex.join(process.args)


def initial_counts(release: NewRelease, base: NewRelease | None) -> dict[str, int]:
    """Return the processes that a deploy starts: each new type's `initial_count`, which for `web` defaults to 1."""
    deployed_types = base.processes if base and base.artifact_ids else {}
    counts = {
        type: int(type == "web") if process.initial_count is msgspec.UNSET else process.initial_count
        for type, process in release.processes.items()
    }
    return {type: count for type, count in counts.items() if count and type not in deployed_types}


class ReleaseRef(msgspec.Struct, frozen=True, kw_only=True):
    """A reference to the release that should become current.

    If `base_id` is set, the request succeeds only while that release is current. An empty `base_id` requires that the
    app has no current release.
    """

    release_id: NameStr
    base_id: NameStr | msgspec.UnsetType = msgspec.UNSET


def _read_only_parts(url: SplitResult) -> dict[str, str]:
    """Return the URL and port that lead to a standby. Only PostgreSQL has them.

    Without a standby they lead to the primary, and so does a tunnel. The option makes writes fail there too.
    """
    if url.scheme != "postgres" or url.port is None:
        return {}
    port = url.port + READ_PORT_OFFSET if url.hostname == INTERNAL_ROUTER_HOST else url.port
    query = "&".join(filter(None, (url.query, "options=--default_transaction_read_only%3Don")))
    read_url = url._replace(netloc=f"{url.netloc.rpartition(':')[0]}:{port}", query=query)
    return {"read_url": read_url.geturl(), "read_port": str(port)}


def team_references(envs: Iterable[Mapping[str, str]]) -> list[str]:
    """Return the text between the braces of each `TEAM_REFERENCE`, with repetitions."""
    return [key for env in envs for value in env.values() for key in TEAM_REFERENCE.findall(value)]


def inherited_values(new: NewRelease, base: Release | None) -> dict[str, str] | msgspec.UnsetType:
    """Return the `referenced_values` of `base` that a release derived from it still refers to."""
    if base is None or not base.referenced_values:
        return msgspec.UNSET
    keys = set(team_references(new.all_envs))
    return {key: value for key, value in base.referenced_values.items() if key in keys} or msgspec.UNSET


def _value_of(reference: re.Match[str], values: Mapping[str, str]) -> str | None:
    variable, part, key = reference.groups()
    if not part or variable not in values:
        return values.get(key or variable)
    url = urlsplit(values[variable])
    login = {"user": url.username, "password": url.password}
    parts = {**login, "host": url.hostname, "port": url.port, "database": url.path[1:], **_read_only_parts(url)}
    return str(parts[part] or "") if part in parts else None


def measure_references(envs: Iterable[Mapping[str, str]], values: Mapping[str, str]) -> tuple[int, int]:
    """Return the number of references, and the size as JSON of what they insert, without building that text.

    It stops at the first reference beyond `REFERENCES_MAX`.
    """
    text = "\n".join("\n".join(env.values()) for env in envs)
    references = list(islice(_REFERENCE.finditer(text), REFERENCES_MAX + 1))
    distinct = {reference[0]: reference for reference in references}
    sizes = {name: len(msgspec.json.encode(_value_of(match, values) or "")) - 2 for name, match in distinct.items()}
    return len(references), sum(sizes[reference[0]] for reference in references)


def check_expansion(envs: Iterable[Mapping[str, str]], values: Mapping[str, str]) -> None:
    """Raise `Invalid` if the references exceed a limit."""
    count, inserted_bytes = measure_references(envs, values)
    if count > REFERENCES_MAX:
        raise Invalid(f"the variables contain more than {REFERENCES_MAX} references", hint="remove some")
    if inserted_bytes > INSERTED_MAX_BYTES:
        message = f"the references would insert {inserted_bytes} bytes, and the limit is {INSERTED_MAX_BYTES}"
        raise Invalid(message, hint="refer to fewer or smaller values")


def expand_references(env: Mapping[str, str], resource_env: Mapping[str, str]) -> dict[str, str]:
    """Replace the references in the values, after `check_expansion`. One that `resource_env` lacks is left as it is.

    Besides the variables of resources, `resource_env` may have a release's `referenced_values`.
    """

    def expand(reference: re.Match[str]) -> str:
        value = _value_of(reference, resource_env)
        return reference[0] if value is None else value

    check_expansion([env], resource_env)
    return {name: _REFERENCE.sub(expand, value) if "${{" in value else value for name, value in env.items()}
