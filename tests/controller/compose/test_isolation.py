"""Tests for how a plan describes the networks of a process type."""

from __future__ import annotations

from controller.compose.isolation import describe_networks
from controller.model.apps import ProcessNetworks


def test_plan_says_what_a_process_type_can_reach() -> None:
    internal = ProcessNetworks(names=("shop_back",), is_internal=True)
    assert describe_networks(None) == "open to the team"
    assert describe_networks(internal) == "in shop_back (cannot reach the Internet)"
