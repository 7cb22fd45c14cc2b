"""The volumes of an app."""

from __future__ import annotations

from typing import Literal

import msgspec

from discovery.wire.limits import NameStr

NodeState = Literal["up", "down", "removed"]


class AppVolume(msgspec.Struct, frozen=True, kw_only=True):
    """A volume of an app and its location. `host_id` is empty until a job first uses the volume.

    `problem` explains why jobs cannot use it now, and how to fix that. `error` explains why the last move failed.
    """

    name: str
    host_id: str
    id: str = ""
    node_state: NodeState = "up"
    state: Literal["new", "ready", "missing"] = "ready"
    moving_to: str = ""
    problem: str = ""
    error: str = ""


class MoveVolume(msgspec.Struct, frozen=True, kw_only=True):
    """A request to move a volume. Naming its current node cancels a move in progress."""

    host_id: NameStr
