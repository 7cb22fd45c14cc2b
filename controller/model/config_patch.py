"""Edits of single settings. The controller applies them to the release that is current when their turn comes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Literal

import msgspec

from controller.model.volumes import VolumeResize
from discovery.wire.limits import LineStr, Metadata, NameStr, TextStr, max_entries, max_items

if TYPE_CHECKING:
    from controller.model.releases import ProcessType


KEPT_VOLUME = "files"
KEPT_VOLUME_PATH = "/mnt/files"
"""The name and the mount point of the volume to which `flynn volume keep` moves files."""


class EnvEdit(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Set and remove variables of the app, or of one process type. Those that a resource sets are refused.

    `replaces_all` also removes the variables that `values` lacks. `skips_resource_values` ignores a variable to which
    a resource gives the same value, as in an exported file.
    """

    process_type: NameStr = ""
    values: Annotated[dict[str, TextStr], max_entries(4096)] = {}
    unset: Annotated[tuple[NameStr, ...], max_items(4096)] = ()
    replaces_all: bool = False
    skips_resource_values: bool = False


class LimitsEdit(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Change limits of a process type. `None` keeps a value."""

    process_type: NameStr
    memory_bytes: int | None = None
    temp_disk_bytes: int | None = None
    shm_bytes: int | None = None
    cpu_quota_millicores: int | None = None
    pids_max: int | None = None
    open_files_max: int | None = None
    stop_grace_s: float | None = None


class HealthCheckEdit(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Change the check of a process type's first port. `None` keeps a value.

    An empty `host`, `status`, `start_timeout_s` or `down_timeout_s` is reset. An empty `path` or `command` resets
    all but the last two.
    """

    process_type: NameStr
    path: LineStr | None = None
    host: NameStr | None = None
    status: int | None = None
    command: Annotated[tuple[TextStr, ...], max_items(4096)] | None = None
    start_timeout_s: float | None = None
    down_timeout_s: float | None = None
    interval_s: float | None = None
    timeout_s: float | None = None
    failures_until_down: int | None = None


class PortEdit(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Declare or remove a port of a process type. The default `service` is `APP--TYPE-PORT`."""

    process_type: NameStr
    number: int
    protocol: Literal["tcp", "udp"] = "tcp"
    service: NameStr = ""
    removes: bool = False


class VolumeEdit(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Mount or unmount a volume, in one process type or in all."""

    name: NameStr
    path: LineStr = ""
    size_bytes: int = 0
    process_type: NameStr = ""
    removes: bool = False
    kept_paths: Annotated[tuple[NameStr, ...], max_items(16)] | msgspec.UnsetType = msgspec.UNSET
    """Added to those of the volume, which may already be mounted at `path`."""
    source_job_id: NameStr | msgspec.UnsetType = msgspec.UNSET
    """An ended job whose retained files are the content of `kept_paths`. By default, the running job has it."""


class VolumeSizeEdit(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Enlarge a volume on its node, and then store the size in every process type that mounts it."""

    name: NameStr
    resize: VolumeResize


class PlacementEdit(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Change where a process type runs. A tag with an empty value is removed. `None` keeps the mode."""

    tags: Metadata = {}
    mode: Literal["scaled", "global", "singleton"] | None = None

    def applied_to(self, process: ProcessType) -> ProcessType:
        return msgspec.structs.replace(
            process,
            tags={name: value for name, value in (process.tags | self.tags).items() if value},
            is_global=self.mode == "global" if self.mode else process.is_global,
            is_singleton=self.mode == "singleton" if self.mode else process.is_singleton,
        )


class LinkEdit(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Add, replace or remove the link at an address. It applies to the jobs that start afterwards."""

    hostname: NameStr
    port: int
    service: NameStr = ""
    variable: NameStr = ""
    removes: bool = False


class Redeploy(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Replace the jobs, so that they get the current resource variables. First wait for `resource`, if it is set."""

    resource: NameStr = ""


class Rollback(msgspec.Struct, frozen=True, kw_only=True):
    """Deploy an existing release, given by ID or as `vN`. An earlier one is copied, with today's volumes and limits."""

    release_id: NameStr
    base_id: NameStr | msgspec.UnsetType = msgspec.UNSET
    """If set, the change fails unless this is still the current release when its turn comes."""


class ConfigPatch(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Edits that become one release. `link` and `rollback` cannot be combined with others.

    A request that repeats a `request_id` returns the change that the first one created.
    """

    request_id: NameStr = ""
    env: EnvEdit | None = None
    limits: LimitsEdit | None = None
    port: PortEdit | None = None
    health_check: HealthCheckEdit | None = None
    volume: VolumeEdit | None = None
    volume_size: VolumeSizeEdit | None = None
    placement: Annotated[dict[str, PlacementEdit], max_entries(64)] = {}
    redeploy: Redeploy | None = None
    link: LinkEdit | None = None
    rollback: Rollback | None = None
