"""The volumes of an app."""

from __future__ import annotations

from typing import Literal

import msgspec

from controller.model.quotas import format_amount
from discovery.wire.limits import NameStr
from hostd.types.volumes import VolumeUsage

NodeState = Literal["up", "down", "removed"]


class AppVolume(msgspec.Struct, frozen=True, kw_only=True):
    """A volume of an app and its location. `host_id` is empty until a job first uses the volume.

    `problem` explains why jobs cannot use it now, and how to fix that. `error` explains why the last move or
    resize failed. `size_bytes` is the real size. It and `usage` are set on request, if the node reports them.
    """

    name: str
    host_id: str
    id: str = ""
    node_state: NodeState = "up"
    state: Literal["new", "ready", "missing"] = "ready"
    moving_to: str = ""
    problem: str = ""
    error: str = ""
    growing_to_bytes: int | msgspec.UnsetType = msgspec.UNSET
    size_bytes: int | msgspec.UnsetType = msgspec.UNSET
    usage: VolumeUsage | msgspec.UnsetType = msgspec.UNSET


class MoveVolume(msgspec.Struct, frozen=True, kw_only=True):
    """A request to move a volume. Naming its current node cancels a move in progress."""

    host_id: NameStr


class VolumeResize(msgspec.Struct, frozen=True, kw_only=True):
    """A request to enlarge a volume. `may_stop_jobs` applies only if its node cannot do that while it is in use."""

    size_bytes: int
    may_stop_jobs: bool = False


def resize_command(app_name: str, name: str, size_bytes: int) -> str:
    return f"flynn -a {app_name} volume resize {name} {format_amount('disk_bytes', size_bytes)}"
