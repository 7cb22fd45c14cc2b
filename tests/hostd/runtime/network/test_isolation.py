"""The translation of the network policy to rules, and its cache."""

from __future__ import annotations

import asyncio
from contextlib import closing
from ipaddress import IPv4Address

import msgspec
import pytest

from discovery.wire.errors import Unavailable
from hostd.runtime.network.isolation import JobIsolation, isolation_rules
from hostd.types import NETWORK_POLICY_KEY, NetworkPolicy
from netns.nat import IsolationRules, PortGrant
from netns.nat_backends import open_nat
from tests.hostd.stand_in import StandInNode
from tests.netns import topology
from tests.netns.test_nat import CONFIG, list_rules

A, B, C, D = (IPv4Address(f"100.100.0.{number}") for number in range(2, 6))
MEMBERS = frozenset({IPv4Address("192.0.2.1")})
POLICY = NetworkPolicy(
    is_enabled=True,
    fixed_ports=((5000, 5000),),
    clients={"a": ("own", "team"), "b": ("team", "empty", "missing")},
    open_ports={"own": ((1, 2),), "team": ((3, 4),), "empty": (), "remote": ((5, 6),)},
)


def test_apps_get_the_ports_of_their_clients_and_only_jobs_without_an_app_get_all() -> None:
    jobs = [("a", A), ("b", B), ("unknown", C), ("", D)]
    assert isolation_rules(NetworkPolicy(), jobs, MEMBERS) is None
    assert isolation_rules(POLICY, jobs, MEMBERS) == IsolationRules(
        members=MEMBERS,
        closed_ports=((57000, 65535), (5000, 5000)),
        grants=(
            PortGrant(addresses=(A,), ports=((1, 2),)),
            PortGrant(addresses=(D,), ports=((1, 65535),)),
            PortGrant(addresses=(A, B), ports=((3, 4),)),
        ),
    )


@pytest.mark.needs_root
async def test_rules_follow_the_last_valid_policy_which_survives_a_restart(stand_in: StandInNode) -> None:
    def addresses_in_rules() -> set[IPv4Address]:
        rules = list_rules()
        return {address for address in (A, B, C) if str(address) in rules}

    with topology.node(), closing(open_nat(CONFIG, "nft")) as nat:
        await nat.ensure_base_rules()
        await nat.set_isolation(isolation_rules(POLICY, [("a", C)], MEMBERS))
        isolation = JobIsolation(stand_in.config)
        isolation.add("running", "a", A)
        isolation.add("ended", "b", B)
        isolation.remove("ended")
        await isolation.install(nat, MEMBERS)
        with pytest.raises(Unavailable, match="network policy"):
            await isolation.wait_for_policy()
        assert addresses_in_rules() == {C}, "the old rules stay while the policy is unknown"
        stand_in.start(isolation.follow(lambda: isolation.install(nat, MEMBERS)))
        await isolation.wait_for_policy()
        await asyncio.sleep(1)
        assert addresses_in_rules() == set()
        for suffix, value in (("", msgspec.json.encode(POLICY)), ("_other", b"{}"), ("", b"invalid")):
            await stand_in.store.put(NETWORK_POLICY_KEY + suffix, value)
            await asyncio.sleep(1)
            assert addresses_in_rules() == {A}
        restarted = JobIsolation(stand_in.config)
        restarted.add("new", "b", B)
        await restarted.install(nat, MEMBERS)
        assert addresses_in_rules() == {B}
        await stand_in.store.delete(NETWORK_POLICY_KEY)
        await asyncio.sleep(1)
        assert addresses_in_rules() == set()
