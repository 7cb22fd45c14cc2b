"""Nodes measure each other's clocks over UDP, and a node whose clock disagrees with the majority reports the skew."""

from __future__ import annotations

import asyncio
import socket
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import ContextVar

import pytest

from discovery import clock
from hostd.conditions import Conditions, clock_condition, version_condition
from hostd.node.cluster import mesh, pathmtu, probes
from hostd.node.cluster.probes import PeerProber
from hostd.types.cluster import Node
from tests.hostd.stand_in import StandInNode
from tests.netns import topology
from tests.support.ports import free_port
from tests.support.supervised import run_supervised
from tests.support.waiting import async_wait_until

NODES = {name: Node(id=name, address=f"127.0.0.{number}") for number, name in enumerate("abc", 11)}
_current_node: ContextVar[str] = ContextVar("node", default="")


@pytest.fixture
def skews_s(monkeypatch: pytest.MonkeyPatch) -> dict[str, float]:
    """Give each node's task its own wall clock, shifted by the value under its name."""
    skews_by_node_s: dict[str, float] = {}
    real_now_s = clock.now_s
    monkeypatch.setattr(clock, "now_s", lambda: real_now_s() + skews_by_node_s.get(_current_node.get(), 0))
    monkeypatch.setattr(probes, "PROBE_INTERVAL_S", 0.3)
    monkeypatch.setattr(probes, "_REPLY_TIMEOUT_S", 0.2)
    return skews_by_node_s


@asynccontextmanager
async def run_probers(port: int, **versions: str) -> AsyncIterator[dict[str, Conditions]]:
    conditions = {name: Conditions(name) for name in versions}

    async def run(name: str) -> None:
        _current_node.set(name)
        prober = PeerProber(name, (NODES[name].address, port), versions[name], lambda: NODES)
        await run_supervised(lambda supervisor: prober.start(supervisor, conditions[name]))

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(run(name)) for name in versions]
        yield conditions
        for task in tasks:
            task.cancel()


def nodes_with(conditions: dict[str, Conditions], kind: str) -> list[str]:
    return [name for name, node_conditions in conditions.items() if node_conditions.has(kind)]


@pytest.mark.parametrize(("skew_s", "text"), [(60, "60 s ahead of a, b"), (-100 * 86400, "100.0 days behind a, b")])
async def test_only_the_node_with_the_wrong_clock_reports_it(skews_s: dict[str, float], skew_s: int, text: str) -> None:
    skews_s["c"] = skew_s
    async with run_probers(free_port(), a="1", b="1", c="1") as conditions:
        await async_wait_until(
            "c reports its clock", lambda: any(text in condition.message for condition in conditions["c"].current())
        )
        assert nodes_with(conditions, "clock") == ["c"]
        assert conditions["c"].current()[0].blocks_placement
        skews_s["c"] = 0
        await async_wait_until("the condition clears", lambda: not nodes_with(conditions, "clock"))


@pytest.mark.usefixtures("skews_s")
async def test_version_mismatch_is_reported_and_non_members_get_no_reply() -> None:
    port = free_port()
    async with run_probers(port, a="1", b="2", c="1") as conditions:
        await async_wait_until("b reports its version", lambda: nodes_with(conditions, "version") == ["b"])
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.settimeout(5)
            client.connect((NODES["a"].address, port))
            client.send(b'{"type": "_PathProbe", "nonce": 1}')
            with pytest.raises(ConnectionRefusedError):
                client.recv(512)


@pytest.mark.needs_root
@pytest.mark.usefixtures("skews_s")
async def test_path_that_drops_large_packets_is_reported_by_the_sender() -> None:
    rules = """table ip path { chain in {
        type filter hook input priority 0; ip saddr 127.0.0.11 ip daddr 127.0.0.12 ip length > 1410 drop; }; }"""
    with topology.node():
        topology.ip("link", "set", "lo", "mtu", "1500")
        subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)  # noqa: ASYNC221
        async with run_probers(1113, a="1", b="1", c="1") as conditions:
            await async_wait_until("a reports the path", lambda: nodes_with(conditions, "mtu") == ["a"])
            assert "from node a to b are dropped" in conditions["a"].current()[0].message
            assert "to 1400" in conditions["a"].current()[0].hint
            subprocess.run(["nft", "delete table ip path"], check=True)  # noqa: ASYNC221
            await async_wait_until("the condition clears", lambda: not nodes_with(conditions, "mtu"))


def test_path_mtu_survives_two_lost_probes_and_follows_the_path() -> None:
    search = pathmtu.MtuSearch()

    def measure_mtus_bytes(*limits_bytes: int) -> list[int]:
        results = []
        for limit_bytes in limits_bytes:
            search.record([size for size in search.sizes_bytes(1420) if size <= limit_bytes])
            results.append(search.mtu_bytes(1420))
        return results

    assert measure_mtus_bytes(1420, 0, 1390, 1420) == [1420] * 4
    assert measure_mtus_bytes(1390, 1390, 1390) == [1420, 1420, 1380]
    assert search.sizes_bytes(1420) == [1380, 1400]
    assert measure_mtus_bytes(1420, 1420) == [1400, 1420]
    assert search.sizes_bytes(1420) == [1420]


def test_clock_skew_does_not_block_placement_without_a_majority() -> None:
    for name in "ab":
        condition = clock_condition(name, {"a": 0, "b": 60})
        assert condition
        assert not condition.blocks_placement
    assert clock_condition("a", {"a": 0}) is None
    assert clock_condition("b", {"a": 0, "b": 2}) is None
    assert version_condition("a", {"a": "1"}) is None


async def test_clock_condition_has_hysteresis_and_silent_or_removed_peers_are_forgotten(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    port, nodes, conditions, now_s, skews = free_port(), dict(NODES), Conditions("a"), clock.now_s, dict[str, float]()
    monkeypatch.setattr(clock, "now_s", lambda: now_s() + skews.get(_current_node.get(), 0))
    prober = PeerProber("a", (NODES["a"].address, port), "1", lambda: nodes)
    stand_in.supervise(lambda supervisor: prober.start(supervisor, conditions))
    async with run_probers(port, b="1", c="1"):
        for skew_s, is_set in ((4, False), (6, True), (4, True), (2, False)):
            skews.update(b=skew_s, c=skew_s)
            await asyncio.sleep(6)
            assert [item.kind for item in conditions.current()] == ["clock"] * is_set
            assert prober.clock_offsets_s() == pytest.approx({"a": 0, "b": skew_s, "c": skew_s}, abs=0.1)
        del nodes["c"]
        await asyncio.sleep(4)
        assert prober.clock_offsets_s().keys() == {"a", "b"}
    await asyncio.sleep(11)
    assert prober.clock_offsets_s() == {"a": 0}


async def test_mesh_route_follows_the_path_and_a_failure_to_set_it_is_reported(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    port, conditions, calls = free_port(), Conditions("a"), stand_in.directory / "calls"
    monkeypatch.setattr(probes, "device_mtu", {"wg": 1420}.get)
    stand_in.add_program("ip", f'echo "$*" >{calls}')
    await mesh.set_route_mtu("wg", "127.0.0.12", 1300)
    assert calls.read_text() == "route replace 127.0.0.12 dev wg mtu 1300\n"
    stand_in.supervise(
        lambda supervisor: PeerProber("a", (NODES["a"].address, port), "1", lambda: NODES, "wg").start(
            supervisor, conditions
        )
    )
    async with run_probers(port, b="1"):
        await asyncio.sleep(8)
        assert (calls.read_text(), conditions.current()) == ("route replace 127.0.0.12 dev wg\n", ())
        stand_in.add_program("ip", "exit 1")
        await asyncio.sleep(3)
        assert "mesh_mtu_bytes = 1420" in conditions.current()[0].hint


def test_smaller_path_mtu_is_unknown_for_two_rounds_and_the_smallest_is_reported() -> None:
    search = pathmtu.MtuSearch()
    assert search.sizes_bytes(1000) == [1000]
    for delivered, mtu_bytes, next_sizes in (
        ((), 0, [576, 800, 1000]),
        ((576, 800), 0, [800, 1000]),
        ((576,), 800, [576, 800, 1000]),
    ):
        search.record(delivered)
        assert (search.mtu_bytes(1000), search.sizes_bytes(1000)) == (mtu_bytes, next_sizes)
    assert search.mtu_bytes(700) == 700
    assert (condition := pathmtu.condition("a", {"c": 1400, "b": 1200}, is_on_mesh=False))
    assert "interface on a to 1200" in condition.hint
