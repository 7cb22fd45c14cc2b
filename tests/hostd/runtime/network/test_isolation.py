"""The translation of the network policy to rules, and its cache."""

from __future__ import annotations

import asyncio
from contextlib import closing
from ipaddress import IPv4Address
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import dns.message
import dns.rcode
import msgspec
import pytest

from discovery.kit.informer import Informers
from discovery.kit.supervisor import supervise
from discovery.registry.dns import DnsServer
from discovery.types import CLIENT_HOSTS_DIR
from discovery.wire.errors import Unavailable
from hostd.runtime.network.isolation import JobIsolation, isolation_rules, network_app_id
from hostd.tables import APP_NETWORKS, FLOATING_ADDRESS, NETWORK_POLICY
from hostd.types.cluster import FloatingAddress
from hostd.types.jobs import CONFINED_BUILD, CONFINEMENT_LABEL
from hostd.types.network import BACKUP_CLIENT, AppNetwork, NetworkPolicy
from netns.nat import IsolationRules, Nat, PortGrant
from netns.nat_backends import open_nat
from tests.hostd.stand_in import StandInNode
from tests.netns import topology
from tests.netns.support import CONFIG, list_rules

A, B, C, D = (IPv4Address(f"100.100.0.{number}") for number in range(2, 6))
MEMBERS = frozenset({IPv4Address("192.0.2.1")})
POLICY = NetworkPolicy(
    is_enabled=True,
    fixed_ports=((5000, 5000),),
    clients={"a": ("own", "team"), "b": ("team", "empty", "missing")},
    open_ports={"own": ((1, 2),), "team": ((3, 4),), "empty": (), "remote": ((5, 6),)},
)


def test_apps_get_the_ports_of_their_clients_and_jobs_without_an_app_get_none() -> None:
    jobs = [("a", A), ("b", B), ("unknown", C), ("", D)]
    assert isolation_rules(NetworkPolicy(), jobs, MEMBERS) is None
    assert isolation_rules(POLICY, jobs, MEMBERS) == IsolationRules(
        members=MEMBERS,
        closed_ports=((57000, 65535), (5000, 5000)),
        grants=(
            PortGrant(addresses=(A,), ports=((1, 2),)),
            PortGrant(addresses=(A, B), ports=((3, 4),)),
        ),
    )


def test_volume_backups_reach_only_the_backup_stores_and_no_app_can_pose_as_one() -> None:
    jobs = [(network_app_id({"volume_backup": "x"}), A), (network_app_id({"volume_backup": "x", "app": "evil"}), B)]
    store = AppNetwork(admitted_clients=(BACKUP_CLIENT,), ports=((15701, 15701), (9, 70000)))
    rules = isolation_rules(NetworkPolicy.of_apps({"store": store}), jobs, MEMBERS)
    assert rules
    assert rules.grants == (PortGrant(addresses=(A,), ports=((15701, 15701),)),)


def test_backup_store_beyond_the_proxy_ports_opens_its_route_but_no_port() -> None:
    store = AppNetwork(clients=("own",), admitted_clients=(BACKUP_CLIENT,), server_ports=(18000,))
    jobs = [(network_app_id({"volume_backup": "x"}), A), ("store", B)]
    rules = isolation_rules(NetworkPolicy.of_apps({"store": store}), jobs, MEMBERS)
    assert rules
    assert not rules.grants
    assert {*rules.forward_grants} == {
        PortGrant(addresses=(ip,), ports=((18000, 18000), (22000, 22000))) for ip in (A, B)
    }


def test_confined_job_reaches_nothing_unless_the_policy_has_its_rules() -> None:
    jobs = [("fork/web", A), ("b", B)]
    disabled, outdated = (isolation_rules(policy, jobs, MEMBERS, {A}) for policy in (NetworkPolicy(), POLICY))
    for rules in (disabled, outdated):
        assert rules
        assert rules.internal_addresses == (A,)
        assert all(A not in grant.addresses for grant in (*rules.grants, *rules.forward_grants))
    assert disabled
    assert disabled.grants == (PortGrant(addresses=(B,), ports=((1, 65535),)),)
    assert [grant.addresses for grant in disabled.forward_grants] == [(B,)]


def test_build_of_a_fork_reaches_the_internet_but_no_port() -> None:
    fork = AppNetwork(clients=("fork",), server_ports=(15700,), is_internal=True)
    jobs = [(network_app_id({"app": "fork", CONFINEMENT_LABEL: CONFINED_BUILD}), A)]
    rules = isolation_rules(NetworkPolicy.of_apps({"fork": fork}), jobs, MEMBERS)
    assert rules
    assert (rules.internal_addresses, rules.grants, rules.forward_grants) == ((), (), ())


async def test_confined_job_waits_for_the_rules_of_its_fork(stand_in: StandInNode) -> None:
    isolation = JobIsolation(stand_in.config)
    stand_in.supervise(
        lambda supervisor: isolation.start(supervisor, Informers(stand_in.store, supervisor), lambda: asyncio.sleep(0))
    )
    await APP_NETWORKS.put(stand_in.store, "fork", AppNetwork(clients=("fork",), is_internal=True, skips_drains=True))
    with pytest.raises(Unavailable, match="rules of the fork"):
        await isolation.wait_for_confinement("fork/web")
    await NETWORK_POLICY.put(stand_in.store, "", NetworkPolicy(is_enabled=True, has_app_records=True))
    await isolation.wait_for_confinement("fork/web")


async def test_dns_answers_only_the_links_of_an_internal_job(stand_in: StandInNode) -> None:
    isolation, nat = JobIsolation(stand_in.config), AsyncMock()
    hosts_dir = Path(stand_in.config.discovery_socket).with_name(CLIENT_HOSTS_DIR)
    hosts_dir.mkdir(parents=True)
    (hosts_dir / str(A)).write_text("192.0.2.9\tdb\n")
    server = DnsServer(Mock(), Mock(), hosts_dir=hosts_dir)

    def outcome(name: str) -> str:
        response = server._answer(dns.message.make_query(name, "A").to_wire(), is_udp=True, client=str(A))
        return (
            dns.rcode.to_text(dns.message.from_wire(response).rcode()) if isinstance(response, bytes) else "forwarded"
        )

    stand_in.start(follow(isolation, stand_in, nat))
    await isolation.wait_for_policy()
    isolation.add("job", "fork", A, is_confined=True)
    await isolation.install(nat, MEMBERS)
    assert [outcome(name) for name in ("db", "secret.example", "x.discoverd")] == ["NOERROR", "REFUSED", "REFUSED"]
    await APP_NETWORKS.put(stand_in.store, "fork", AppNetwork(is_outbound_only=True))
    await NETWORK_POLICY.put(stand_in.store, "", NetworkPolicy(is_enabled=True, has_app_records=True))
    await asyncio.sleep(2)
    assert outcome("secret.example") == "forwarded"
    await FLOATING_ADDRESS.put(stand_in.store, "", FloatingAddress("192.0.2.100"))
    await asyncio.sleep(2)
    assert IPv4Address("192.0.2.100") in nat.set_isolation.call_args.args[0].cluster_addresses


def addresses_in_rules() -> set[IPv4Address]:
    rules = list_rules()
    return {address for address in (A, B, C) if str(address) in rules}


async def follow(isolation: JobIsolation, stand_in: StandInNode, nat: Nat) -> None:
    async with supervise() as supervisor:
        isolation.start(supervisor, Informers(stand_in.store, supervisor), lambda: isolation.install(nat, MEMBERS))
        await asyncio.Event().wait()


@pytest.mark.needs_root
async def test_app_records_apply_after_the_switch_and_an_unreadable_one_keeps_its_rules(stand_in: StandInNode) -> None:
    async def addresses_after_restart() -> set[IPv4Address]:
        isolation = JobIsolation(stand_in.config)
        for app_id, address in zip("abc", (A, B, C), strict=True):
            isolation.add(app_id, app_id, address)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(follow(isolation, stand_in, nat), 1)
        return addresses_in_rules()

    store, record = stand_in.store, AppNetwork(clients=("team",), server_ports=(15700,))
    with topology.node(), closing(open_nat(CONFIG, "nft")) as nat:
        await nat.ensure_base_rules()
        await NETWORK_POLICY.put(store, "", POLICY)
        for app_id in "bc":
            await APP_NETWORKS.put(store, app_id, record)
        assert await addresses_after_restart() == {A, B}
        await NETWORK_POLICY.put(store, "", NetworkPolicy(is_enabled=True, has_app_records=True))
        assert await addresses_after_restart() == {B, C}
        for app_id in "ab":
            await store.put(APP_NETWORKS.key(app_id), b"{")
        await APP_NETWORKS.delete(store, "c")
        assert await addresses_after_restart() == {B}


@pytest.mark.needs_root
async def test_rules_follow_the_last_valid_policy_which_survives_a_restart(stand_in: StandInNode) -> None:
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
        stand_in.start(follow(isolation, stand_in, nat))
        await isolation.wait_for_policy()
        await asyncio.sleep(1)
        assert addresses_in_rules() == set()
        for suffix, value in (("", msgspec.json.encode(POLICY)), ("_other", b"{}"), ("", b"invalid")):
            await stand_in.store.put(NETWORK_POLICY.key() + suffix, value)
            await asyncio.sleep(1)
            assert addresses_in_rules() == {A}
        restarted = JobIsolation(stand_in.config)
        restarted.add("new", "b", B)
        await restarted.install(nat, MEMBERS)
        assert addresses_in_rules() == {B}
        await stand_in.store.delete(NETWORK_POLICY.key())
        await asyncio.sleep(2)
        assert addresses_in_rules() == set()
