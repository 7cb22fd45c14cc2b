"""The whole configuration of an app, as `flynn export` writes it and `flynn apply` reads it."""

from __future__ import annotations

from functools import cache
from typing import Annotated, Any, Literal

import msgspec

from controller.model.apps import Link
from controller.model.cron import NewSchedule
from controller.model.extensions import ExtensionNames
from controller.model.formations import NewAutoscaleRule
from controller.model.grants import GrantList
from controller.model.releases import PROCESS_FILES_MAX, PROCESS_TYPES_MAX, ProcessImage, Release
from controller.model.routes import NewRoute
from controller.model.volume_backups import NewVolumeBackupPolicy
from discovery.wire.errors import ErrorBody
from discovery.wire.limits import LineStr, Metadata, NameStr, TextStr, max_entries, max_items
from hostd.types.jobs import JOB_PORTS_MAX, SecretFile
from hostd.types.limits import ArgumentList, Resources
from hostd.types.network import LINKS_MAX, Port
from hostd.types.volumes import VolumeMount

NO_RELEASE = Release(artifact_ids=(), app_id="", number=0)
"""The settings of an app that has no release."""
PRUNABLE_SECTIONS = ("env", "processes", "routes", "links", "cron")
"""The sections whose entries can be removed without losing data."""
COMMAND_FIELDS = ("command", "args")
"""Argument lists that can also be written as one string for the shell."""
SIZE_UNITS = {"T": 2**40, "G": 2**30, "M": 2**20, "K": 2**10}
ConfigVariables = Annotated[dict[str, TextStr | None], max_entries(4096)]


class SourceConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The code of an app: either an image reference, or a directory to build."""

    image: LineStr = ""
    directory: LineStr = ""


class ProcessConfig(msgspec.Struct, frozen=True, kw_only=True):
    """A process type. `controller.model.releases.ProcessType` describes most fields, and calls the limits `resources`.

    Without a `count`, an existing type keeps its count and a new one gets one job. A type with a `command` or an
    `entrypoint` exists even if the code does not define it. The empty command selects the image's own. Volume names
    have no app ID. A variable that is `None`, and a file with the content `(hidden)`, keep their current values.
    """

    count: int | None = None
    command: ArgumentList | None = None
    entrypoint: ArgumentList | None = None
    user: LineStr = "0"
    working_dir: LineStr = ""
    hostname: NameStr = ""
    env: ConfigVariables = {}
    limits: Resources = Resources()
    ports: Annotated[tuple[Port, ...], max_items(JOB_PORTS_MAX)] = ()
    volumes: Annotated[tuple[VolumeMount, ...], max_items(64)] = ()
    files: Annotated[tuple[SecretFile, ...], max_items(PROCESS_FILES_MAX)] = ()
    stop_grace_s: float = 30.0
    stop_signal: NameStr | msgspec.UnsetType = msgspec.UNSET
    restart: Literal["never", "always"] = "never"
    tags: Metadata = {}
    is_global: bool = False
    is_singleton: bool = False
    autoscale: NewAutoscaleRule | None = None
    image: ProcessImage | msgspec.UnsetType = msgspec.UNSET


class ResourceConfig(msgspec.Struct, frozen=True, kw_only=True):
    """A database. Apps that give the same `name` share it. A limit of 0 keeps the current or the default value."""

    provider: NameStr
    name: NameStr = ""
    is_dedicated: bool = False
    memory_bytes: int = 0
    volume_bytes: int = 0
    is_cache: bool | msgspec.UnsetType = msgspec.UNSET
    extensions: ExtensionNames | msgspec.UnsetType = msgspec.UNSET


class ReviewConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of review apps: the name of their template app, and the variable of the resource they copy."""

    is_enabled: bool = True
    template: NameStr = ""
    copy_data: NameStr = ""


class AppConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration of an app. A setting or a variable that is `None` keeps its current value.

    Attributes:
        resources: By the variable that receives the URL.
        routes: An HTTP route without a domain is the default route, `APP.DOMAIN`. A TCP or UDP route without a port
            gets a free one. A password in `basic_auth` is used only to create that user, and may otherwise be empty.
        volume_backups: By volume name.
    """

    name: NameStr = ""
    source: SourceConfig | None = None
    env: ConfigVariables = {}
    processes: Annotated[dict[str, ProcessConfig], max_entries(PROCESS_TYPES_MAX)] = {}
    resources: Annotated[dict[str, ResourceConfig], max_entries(64)] = {}
    routes: Annotated[tuple[NewRoute, ...], max_items(2200)] = ()
    links: Annotated[tuple[Link, ...], max_items(LINKS_MAX)] = ()
    cron: Annotated[tuple[NewSchedule, ...], max_items(256)] = ()
    volume_backups: Annotated[dict[str, NewVolumeBackupPolicy], max_entries(256)] = {}
    review_apps: ReviewConfig | None = None
    sleep_after_s: float | None = None
    deploy_timeout_s: float | None = None
    build_memory_bytes: int | None = None
    has_access_log: bool | None = None


class ConfigChange(msgspec.Struct, frozen=True, kw_only=True):
    """One difference between two configurations, such as that of `processes.web.count`. It has no secret values."""

    action: Literal["+", "-", "~"]
    path: str
    detail: str = ""

    @property
    def key(self) -> str:
        """What the user confirms: the action and the path."""
        return f"{self.action} {self.path}"

    def __str__(self) -> str:
        return self.key + (f": {self.detail}" if self.detail else "")


class ApplyRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A configuration to plan or to apply.

    Attributes:
        request_id: A request that repeats it returns the change that the first one created.
        app: The name or ID of an app that gets the configuration in place of `config.name`.
        team: The team of the app, if it has to be created.
        prunes: Whether to remove the entries of `PRUNABLE_SECTIONS` that the configuration does not list.
        source_digest: The digest of the files in `source.directory`.
        upload_id: The upload of those files, if the plan needs one.
        confirmed: Each `ConfigChange.key` that the user has seen. If it is set, any other difference is refused.
        grants: The grants that the app receives if the configuration needs them.
    """

    config: AppConfig
    request_id: NameStr = ""
    app: NameStr = ""
    team: NameStr = ""
    prunes: bool = False
    source_digest: NameStr = ""
    upload_id: NameStr = ""
    confirmed: Annotated[tuple[TextStr, ...], max_items(16384)] | None = None
    grants: GrantList | msgspec.UnsetType = msgspec.UNSET


class PlanSummary(msgspec.Struct, frozen=True, kw_only=True):
    """What applying a configuration to the app with this name would do. It has no secret values.

    `denial` is the error that the caller would get for applying it now.
    """

    app: str
    changes: tuple[ConfigChange, ...]
    notes: tuple[str, ...]
    needs_upload: bool
    denial: ErrorBody | None = None


_fields_of = cache(msgspec.structs.fields)  # Each call evaluates the annotations.


def to_document(value: Any, field_name: str = "") -> Any:
    """Convert a configuration, or a part of one, to dicts and lists. Fields that have their default are omitted."""
    if isinstance(value, msgspec.Struct):
        return {
            field.name: to_document(getattr(value, field.name), field.name)
            for field in _fields_of(type(value))
            if getattr(value, field.name)
            != (field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory())
        }
    if isinstance(value, dict):
        return {key: to_document(item) for key, item in sorted(value.items())}
    if isinstance(value, tuple):
        return [to_document(item) for item in value]
    if field_name.endswith("_bytes") and value:
        return next((f"{value // size}{unit}" for unit, size in SIZE_UNITS.items() if value % size == 0), value)
    return int(value) if isinstance(value, float) and value.is_integer() else value
