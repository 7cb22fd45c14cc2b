"""Compute the rules that select an HTTP request's backend and options. All functions are pure."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from router.types import AppPolicy


class RouteFlag(StrEnum):
    """A property of a route that HAProxy's frontend tests. Requests for a route without flags skip those tests."""

    MAINTENANCE = "maintenance"
    ACCESS_LOG = "log"
    CAN_SLEEP = "sleep"


@dataclass(frozen=True, order=True)
class HttpRule:
    """Sends requests to a backend. `key` is matched against the host and path, for example `www.example.com/api/`."""

    key: str
    backend: str
    flags: tuple[RouteFlag, ...] = ()


def policy_flags(policy: AppPolicy) -> tuple[RouteFlag, ...]:
    """Return the flags that an app's policy sets on all its routes."""
    is_set = {
        RouteFlag.MAINTENANCE: policy.is_in_maintenance,
        RouteFlag.ACCESS_LOG: policy.has_access_log,
        RouteFlag.CAN_SLEEP: policy.sleep_after_s > 0,
    }
    return tuple(flag for flag in is_set if is_set[flag])
