"""What the loss of each node would cost an app."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal

import msgspec


class LossEffect(msgspec.Struct, frozen=True, kw_only=True):
    """What happens to one part of an app.

    Attributes:
        downtime_s: How long it usually fails at most, or `None` if it fails until the node is back or recovered.
        data_loss: What is lost, such as "the changes since TIME". With `needs_recovery`, only if the node stays lost.
        needs_recovery: Whether `hostd recover` must restore it, if the node is lost for good.
        needs_promotion: Whether that promotes the database's last member, instead of loading a backup.
        advice: A sentence with the command that would lessen the cost.
    """

    kind: Literal["address", "process", "database", "volume"]
    name: str
    downtime_s: float | None
    data_loss: str = ""
    needs_recovery: bool = False
    needs_promotion: bool = False
    advice: str = ""

    def __str__(self) -> str:
        condition = "if the node is lost for good, it loses" if self.needs_recovery else "it loses"
        loss = f"; {condition} {self.data_loss}" if self.data_loss else ""
        return f"{self.kind} {self.name} is {describe_downtime(self.downtime_s)}{loss}."


class NodeLoss(msgspec.Struct, frozen=True, kw_only=True):
    """The effects of losing one node. `manual_step` is a sentence, or empty if the app recovers by itself."""

    node: str
    effects: tuple[LossEffect, ...]
    manual_step: str = ""

    @property
    def downtime_s(self) -> float | None:
        """The longest downtime of any part."""
        times_s = [effect.downtime_s for effect in self.effects]
        return None if None in times_s else max(filter(None, times_s), default=0)

    @property
    def summary(self) -> str:
        return describe_downtime(self.downtime_s)


class SurvivalReport(msgspec.Struct, frozen=True, kw_only=True):
    """The nodes that an app depends on now. `advice` has sentences on the weak points of the whole cluster."""

    nodes: tuple[NodeLoss, ...] = ()
    advice: tuple[str, ...] = ()

    def lines(self) -> Iterator[str]:
        """Describe the report for a terminal."""
        for loss in self.nodes:
            yield f"Without node {loss.node}: {loss.summary}"
            yield from (f"  {effect} {effect.advice}".rstrip() for effect in loss.effects)
            yield from [f"  {loss.manual_step}"] if loss.manual_step else []
        yield from self.advice


def describe_downtime(downtime_s: float | None) -> str:
    """Complete the sentence "It is ..."."""
    if downtime_s is None:
        return "down until the node returns"
    return f"down for up to {downtime_s:.0f} s" if downtime_s < 120 else f"down for about {downtime_s / 60:.0f} min"
