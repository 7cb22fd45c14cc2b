"""Images and their layers."""

from __future__ import annotations

import posixpath
import re
import signal
from collections.abc import Sequence
from typing import Annotated, Literal

import msgspec

from discovery.wire.errors import Invalid
from discovery.wire.limits import LineStr, NameStr, TextStr, max_entries, max_items
from hostd.types.health import HealthCheck
from hostd.types.limits import ArgumentList, Variables
from hostd.types.network import Port


class LayerRef(msgspec.Struct, frozen=True, kw_only=True):
    """A reference to an image layer.

    `url` is `http://HOST:PORT/PATH` or `http[s]://SERVICE.discoverd/PATH`, and is resolved at download time. It may be
    empty if the layer is in the host's image store. `unpacked_max_bytes` limits the unpacked size, and allows one file
    or directory per 16 KiB of that limit. 0 selects the limit for images that the operator imports.
    """

    digest: NameStr
    size_bytes: int
    media_type: NameStr = "application/vnd.oci.image.layer.v1.tar"
    url: LineStr = ""
    unpacked_max_bytes: int = 0


class ImageMount(msgspec.Struct, frozen=True, kw_only=True):
    """The files of some layers, lowest first, which a job can read at `path`."""

    path: LineStr
    layers: Annotated[tuple[LayerRef, ...], msgspec.Meta(min_length=1), max_items(128)]


ImageMounts = Annotated[tuple[ImageMount, ...], max_items(64)]


class ImageDefaults(msgspec.Struct, frozen=True, kw_only=True):
    """The defaults that an image sets for its jobs, from its OCI configuration."""

    entrypoint: ArgumentList = ()
    cmd: ArgumentList = ()
    env: Variables = {}
    working_dir: LineStr = "/"
    user: LineStr = ""
    volumes: Annotated[tuple[LineStr, ...], max_items(2048)] = ()
    exposed_ports: Annotated[tuple[NameStr, ...], max_items(65536)] = ()
    stop_signal: NameStr = ""
    labels: Annotated[dict[str, TextStr], max_entries(1024)] = {}
    health_check: HealthCheck | msgspec.UnsetType = msgspec.UNSET

    def stop_signal_number(self) -> int:
        """Return the number of the stop signal, by default SIGTERM. Raises `Invalid` if it is not a signal."""
        text = self.stop_signal.upper().removeprefix("SIG") or "TERM"
        if match := re.fullmatch(r"RT(MIN|MAX)([+-][0-9]{1,2})?", text):
            number = signal.Signals[f"SIGRT{match[1]}"] + int(match[2] or 0)
        else:
            number = int(text if re.fullmatch("[0-9]{1,3}", text) else signal.Signals.__members__.get(f"SIG{text}", 0))
        if not 1 <= number <= 64:
            raise Invalid(f"invalid stop signal {self.stop_signal[:40]!r}", hint="use a name such as SIGTERM")
        return number

    def check_for(self, port: Port) -> HealthCheck:
        """Return the check of a job's first port: the port's own, unless only the image configures one."""
        if self.health_check is msgspec.UNSET or not port.check.is_default or port.protocol != "tcp":
            return port.check
        start_timeout_s = port.check.start_timeout_s or self.health_check.start_timeout_s
        return msgspec.structs.replace(
            self.health_check, start_timeout_s=start_timeout_s, down_timeout_s=port.check.down_timeout_s
        )

    def unmounted_volumes(self, mount_paths: Sequence[str]) -> tuple[str, ...]:
        """Return the image's volume paths that no mount covers. Data written there is deleted with the job."""
        paths = [posixpath.normpath("/" + path.lstrip("/")) for path in self.volumes]
        mount_prefixes = tuple(mount.rstrip("/") + "/" for mount in (*mount_paths, "/dev", "/proc", "/sys"))
        return tuple(path for path in paths if path != "/" and not f"{path}/".startswith(mount_prefixes))


class HostImage(msgspec.Struct, frozen=True, kw_only=True):
    """An image in the host's store. `layers` start with the lowest. `reference` is empty unless it was pulled."""

    name: str
    digest: str
    layers: tuple[LayerRef, ...]
    config: ImageDefaults = ImageDefaults()
    reference: str = ""


class ImageContent(msgspec.Struct, frozen=True, kw_only=True):
    """An image whose layers some host of the cluster has."""

    layers: Annotated[tuple[LayerRef, ...], max_items(512)]
    config: ImageDefaults = ImageDefaults()


class ImageSet(msgspec.Struct, frozen=True, kw_only=True):
    """Platform and on-demand images, by name."""

    images: Annotated[dict[str, ImageContent], max_entries(64)]


class ImageUser(msgspec.Struct, frozen=True, kw_only=True):
    """A user as resolved from an image's /etc/passwd and /etc/group.

    `groups` are the supplementary groups. `home` may be empty.
    """

    uid: int
    gid: int
    home: str = ""
    groups: tuple[int, ...] = ()

    @property
    def numeric(self) -> str:
        """The user in the format of `JobSpec.user`."""
        return ",".join(map(str, (f"{self.uid}:{self.gid}", *self.groups)))


class PruneResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `hostd image prune`: bytes of blobs and partial downloads, and the number of unpacked layers."""

    freed_bytes: int
    layer_count: int


class LayerList(msgspec.Struct, frozen=True, kw_only=True):
    """The layers of a job that is about to start.

    With `is_optional`, a node that has little memory to spare leaves them to the start of that job.
    """

    layers: Annotated[tuple[LayerRef, ...], max_items(512)]
    is_optional: bool | msgspec.UnsetType = msgspec.UNSET


class StackRuntime(msgspec.Struct, frozen=True, kw_only=True):
    """What a slug depends on in a stack. The Debian release determines Python and the ABIs of the libraries."""

    debian_release: str
    node_version: tuple[int, ...]

    def can_replace(self, old: StackRuntime) -> bool:
        """Return whether a slug that ran on `old` can run on this stack.

        Native add-ons keep working within a major version of Node.js, but may need what an earlier release lacks.
        """
        is_same_line = self.debian_release == old.debian_release and self.node_version[:1] == old.node_version[:1]
        return is_same_line and self.node_version >= old.node_version

    def __str__(self) -> str:
        node_version = ".".join(map(str, self.node_version))
        return f"Debian {self.debian_release or '(unknown)'} with Node.js {node_version or '(none)'}"


ReplaceableRuntime = Literal["node", "python"]
"""The language runtimes that can be replaced under a built app."""


class RuntimeLocation(msgspec.Struct, frozen=True, kw_only=True):
    """The directory of a runtime's layer in a job."""

    name: ReplaceableRuntime
    prefix: LineStr


class RuntimeUse(msgspec.Struct, frozen=True, kw_only=True):
    """Whether a process of a job runs on a runtime's layer, and some of the other copies that its processes run."""

    uses_layer: bool
    other_paths: tuple[str, ...] = ()
