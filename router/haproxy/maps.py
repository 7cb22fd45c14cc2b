"""Render the entries of the maps in which the HTTP frontend looks up routes. All functions are pure."""

from __future__ import annotations

from router.rules import HttpRule
from router.table import RoutingTable


def route_value(rule: HttpRule, backend: str) -> str:
    """Return a rule's value in the route map. `backend` is HAProxy's name for the rule's backend."""
    return f"|{backend}|,{','.join(rule.flags)}," if rule.flags else backend


def render_map(table: RoutingTable) -> str:
    """Render the route map, with one line per rule."""
    return "".join(f"{rule.key} {route_value(rule, rule.backend)}\n" for rule in table.http)
