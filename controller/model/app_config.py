"""The whole configuration of an app, as `flynn export` writes it and `flynn apply` reads it."""

from __future__ import annotations

from typing import Literal

import msgspec

from controller.model.apps import Link
from controller.model.formations import NewAutoscaleRule
from controller.model.releases import Release
from controller.model.routes import NewRoute
from controller.model.schedules import NewSchedule
from controller.model.volume_backups import NewVolumeBackupPolicy
from hostd.types import Port, Resources, SecretFile, VolumeMount

NO_RELEASE = Release(artifact_ids=(), app_id="", number=0)
"""The settings of an app that has no release."""
PRUNABLE_SECTIONS = ("env", "processes", "routes", "links", "cron")
"""The sections whose entries can be removed without losing data."""


class SourceConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The code of an app: either an image reference, or a directory to build."""

    image: str = ""
    directory: str = ""


class ProcessConfig(msgspec.Struct, frozen=True, kw_only=True):
    """A process type. `controller.model.releases.ProcessType` describes most fields, and calls the limits `resources`.

    Without a `count`, an existing type keeps its count and a new one gets one job. A type with a `command` or an
    `entrypoint` exists even if the code does not define it. The empty command selects the image's own. Volume names
    have no app ID. A variable that is `None`, and a file with the content `(hidden)`, keep their current values.
    """

    count: int | None = None
    command: tuple[str, ...] | None = None
    entrypoint: tuple[str, ...] | None = None
    user: str = "0"
    working_dir: str = ""
    hostname: str = ""
    env: dict[str, str | None] = {}
    limits: Resources = Resources()
    ports: tuple[Port, ...] = ()
    volumes: tuple[VolumeMount, ...] = ()
    files: tuple[SecretFile, ...] = ()
    stop_grace_s: float = 30.0
    restart: Literal["never", "always"] = "never"
    tags: dict[str, str] = {}
    is_global: bool = False
    is_singleton: bool = False
    autoscale: NewAutoscaleRule | None = None


class ResourceConfig(msgspec.Struct, frozen=True, kw_only=True):
    """A database. Apps that give the same `name` share it. A limit of 0 keeps the current or the default value."""

    provider: str
    name: str = ""
    is_dedicated: bool = False
    memory_bytes: int = 0
    volume_bytes: int = 0


class ReviewConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of review apps: the name of their template app, and the variable of the resource they copy."""

    is_enabled: bool = True
    template: str = ""
    copy_data: str = ""


class AppConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration of an app. A setting or a variable that is `None` keeps its current value.

    Attributes:
        resources: By the variable that receives the URL.
        routes: An HTTP route without a domain is the default route, `APP.DOMAIN`. A TCP or UDP route without a port
            gets a free one. A password in `basic_auth` is used only to create that user, and may otherwise be empty.
        volume_backups: By volume name.
    """

    name: str = ""
    source: SourceConfig | None = None
    env: dict[str, str | None] = {}
    processes: dict[str, ProcessConfig] = {}
    resources: dict[str, ResourceConfig] = {}
    routes: tuple[NewRoute, ...] = ()
    links: tuple[Link, ...] = ()
    cron: tuple[NewSchedule, ...] = ()
    volume_backups: dict[str, NewVolumeBackupPolicy] = {}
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

    def __str__(self) -> str:
        return f"{self.action} {self.path}" + (f": {self.detail}" if self.detail else "")
