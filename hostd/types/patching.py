"""Patch runs and their maintenance window."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec


class PatchOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `hostd patch`. `timeout_s` limits each wait for a node."""

    reboot: Literal["if-needed", "always", "never"] = "if-needed"
    has_images: bool = True
    allows_downtime: bool = False
    timeout_s: int = 1200

    def flags(self) -> list[str]:
        """Return the command-line options that differ from the defaults."""
        flags = {
            f"--reboot {self.reboot}": self.reboot != PatchOptions().reboot,
            "--no-images": not self.has_images,
            "--allow-downtime": self.allows_downtime,
            f"--timeout {self.timeout_s}": self.timeout_s != PatchOptions().timeout_s,
        }
        return [flag for flag, is_set in flags.items() if is_set]


class PatchRun(msgspec.Struct, frozen=True, kw_only=True):
    """One pass of `hostd patch` over the cluster. It is complete without `nodes`, and has stopped if it has an `error`.

    Attributes:
        nodes: The remaining nodes. The first has the turn, and the following attributes describe it.
        has_drained: Whether the run, and not the operator, keeps it drained.
        boot_id: Its boot ID before the reboot.
        pinned_apps: By ID, the names of the apps and database servers that were still up on it after the drain.
        known_network_problems: By node, those from before the run's first change. `None` until they are recorded.
        closes_at: The end of the weekly window, or 0 for a run that the operator has started.
    """

    id: str
    options: PatchOptions = PatchOptions()
    nodes: tuple[str, ...] = ()
    step: Literal["prepare", "drain", "upgrade", "reboot", "check", "images"] = "prepare"
    has_drained: bool = False
    boot_id: str = ""
    pinned_apps: dict[str, str] = {}
    known_network_problems: dict[str, tuple[str, ...]] | None = None
    closes_at: float = 0
    log: tuple[str, ...] = ()
    error: str = ""

    @property
    def is_active(self) -> bool:
        """Whether it is neither complete nor stopped."""
        return bool(self.nodes) and not self.error

    @property
    def has_unchecked_node(self) -> bool:
        """Whether work on the first node has begun, and that node has not passed its checks since."""
        has_begun = self.has_drained or bool(self.pinned_apps) or self.step not in ("prepare", "images")
        return bool(self.nodes) and has_begun


class PatchWindow(msgspec.Struct, frozen=True, kw_only=True):
    """A weekly period that opens `offset_s` after Monday, 00:00 UTC. `used_at` is the last opening that had a run."""

    offset_s: Annotated[int, msgspec.Meta(ge=0, lt=7 * 86400)] = 0
    duration_s: int = 0
    options: PatchOptions = PatchOptions()
    used_at: int = 0

    def last_opening_at(self, now_s: float) -> int:
        """Return the latest opening that is not after `now_s`."""
        first_opening_at = 4 * 86400 + self.offset_s  # The epoch began on a Thursday.
        return int(now_s) - (int(now_s) - first_opening_at) % (7 * 86400)
