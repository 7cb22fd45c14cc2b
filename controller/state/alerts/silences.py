"""Decide which problems a silence covers. All functions are pure."""

from __future__ import annotations

from collections.abc import Iterable

from controller.model.alerts import Problem
from controller.state.alerts.problems import OUTAGE_KINDS, PROCESS_KINDS, cause_name
from hostd.types.conditions import Silence, node_cause
from hostd.types.platform import PLATFORM_SERVICES

_CONNECTION_KINDS = ("network", "node-unreachable", "store")
_PLATFORM_RESTART_KINDS = (*_CONNECTION_KINDS, "leader", "service")
_OWN_KINDS = {"rotate": ("rotation",), "update": ("cluster-version", "version")}
_UNRELATED_TO_RESTORE_KINDS = ("alert-channel", "record", "task")


def silenced_until(silences: Iterable[Silence], problem: Problem, now_s: float) -> float:
    """Return the time at which the last silence that covers a problem expires, or 0 if none covers it."""
    return max((item.expires_at for item in silences if item.expires_at > now_s and _covers(item, problem)), default=0)


def _covers(silence: Silence, problem: Problem) -> bool:
    if silence.app not in ("", problem.app) or silence.kind not in ("", problem.kind):
        return False
    is_consequence = silence.cause in (problem.causes or ())
    is_on_node = silence.cause == node_cause(problem.node)
    is_platform_process = problem.kind in PROCESS_KINDS and problem.app in PLATFORM_SERVICES
    match silence.work:
        case "":
            return not silence.cause or is_on_node or is_consequence
        case "drain" | "join" if is_on_node:
            return silence.cause == cause_name(problem) or problem.kind in _CONNECTION_KINDS
        case "drain":  # A database that stayed on the node is an outage, which the drain was meant to prevent.
            return is_consequence and problem.kind not in OUTAGE_KINDS
        case "join":  # The router has a job on every node.
            return is_platform_process
        case "restart":
            return is_consequence
        case "rotate" | "update":
            return is_platform_process or problem.kind in (*_PLATFORM_RESTART_KINDS, *_OWN_KINDS[silence.work])
        case "restore":
            return not problem.node and problem.kind not in _UNRELATED_TO_RESTORE_KINDS
    return False
