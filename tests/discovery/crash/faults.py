"""Fault scenarios. Each injects a short sequence of faults, with random delays between them.

A scenario may leave the cluster in any state. `FaultInjector.heal` then repairs everything in random order.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import Awaitable, Callable

from tests.discovery.crash.client import GatewayClient, RequestFailed
from tests.discovery.crash.members import MemberProcess
from tests.discovery.crash.network import BridgedNetwork

ELECTION_TIMEOUT_S = 6.0
Scenario = Callable[["FaultInjector"], Awaitable[None]]


class FaultInjector:
    """Injects faults and records them in `events`."""

    def __init__(
        self,
        members: list[MemberProcess],
        stores: dict[str, GatewayClient],
        network: BridgedNetwork,
        rng: random.Random,
    ) -> None:
        self.members = members
        self._stores = stores
        self._network = network
        self.rng = rng
        self.events: list[str] = []

    async def random_delay(self, low_s: float = 0.05, high_s: float = 0.8) -> None:
        await asyncio.sleep(self.rng.uniform(low_s, high_s))

    async def leader(self) -> MemberProcess:
        """Return the leader, or a random member if none claims to be the leader."""
        for member in self.rng.sample(self.members, len(self.members)):
            if await self._is_leader(member):
                return member
        return self.rng.choice(self.members)

    async def _is_leader(self, member: MemberProcess) -> bool:
        with contextlib.suppress(RequestFailed, TimeoutError):
            async with asyncio.timeout(0.3):
                status = await self._stores[member.name].call("maintenance/status", {})
            member_id = status.get("header", {}).get("member_id")
            return bool(status.get("is_leader") or (member_id is not None and member_id == status.get("leader")))
        return False

    async def wait_for_leader(self, *members: MemberProcess) -> None:
        """Wait briefly for one of these members to become leader. The faults may have made that impossible."""
        deadline_s = time.monotonic() + ELECTION_TIMEOUT_S
        while time.monotonic() < deadline_s:
            for member in members:
                if await self._is_leader(member):
                    self.events.append(f"{member.name} is the leader")
                    return
            await asyncio.sleep(0.05)

    async def pick_victim(self) -> MemberProcess:
        """Pick a member at random, with a bias toward the leader."""
        return await self.leader() if self.rng.random() < 0.6 else self.rng.choice(self.members)

    async def kill(self, *members: MemberProcess, power_cut_rate: float = 0.5, mid_io_rate: float = 0.5) -> None:
        """Kill members simultaneously.

        `power_cut_rate` is the probability of a power cut, and `mid_io_rate` the probability that a member is killed
        during disk I/O.
        """
        power_cut_rng = random.Random(self.rng.random()) if self.rng.random() < power_cut_rate else None
        discard_all_unsynced = self.rng.random() < 0.5
        armed_members = [member for member in members if self.rng.random() < mid_io_rate]
        for member in armed_members:
            member.arm_crash()
        if armed_members:
            await self.random_delay(0.0, 0.1)
        for member in members:
            member.pause()
        for member in members:
            member.kill(power_cut_rng, discard_all_unsynced=discard_all_unsynced)
        names = ",".join(member.name + "!" * (member in armed_members) for member in members)
        self.events.append(f"{'power' if power_cut_rng else 'kill'} {names}")

    async def drop_packets(self, source: MemberProcess, target: MemberProcess, fraction: float = 1.0) -> None:
        await self._network.drop_packets(source.name, target.name, fraction)
        self.events.append(f"{source.name}-{'x' if fraction >= 1.0 else f'{fraction:.1f}'}>{target.name}")

    def others(self, member: MemberProcess) -> list[MemberProcess]:
        return [other for other in self.members if other is not member]

    async def heal(self) -> None:
        await self._network.heal()
        for member in self.members:
            member.resume()
        for member in self.rng.sample(self.members, len(self.members)):
            if not member.is_up:
                member.start()
                if self.rng.random() < 0.4:  # Sometimes wait long enough for the others to elect a leader.
                    await self.random_delay(0.0, 1.8)


async def kill_one(faults: FaultInjector) -> None:
    await faults.kill(await faults.pick_victim())


async def kill_two(faults: FaultInjector) -> None:
    await faults.kill(*faults.rng.sample(faults.members, 2))


async def kill_all(faults: FaultInjector) -> None:
    await faults.kill(*faults.members)


async def late_leader(faults: FaultInjector) -> None:
    """Cut all power while the followers have slow disks, then keep the leader down until they elect a new one.

    The followers alone must have every acknowledged write. This exposes a member that acknowledges before syncing.
    """
    old_leader = await faults.leader()
    for member in faults.others(old_leader):
        member.slow_down_disk()
    await faults.random_delay(0.2, 0.6)
    await faults.kill(*faults.members, power_cut_rate=0.9, mid_io_rate=0.2)
    for member in faults.rng.sample(faults.others(old_leader), 2):
        member.start()
    await faults.wait_for_leader(*faults.others(old_leader))


async def kill_during_recovery(faults: FaultInjector) -> None:
    """Kill members repeatedly, during log replay, elections and snapshot transfers."""
    for _ in range(faults.rng.randint(2, 4)):
        victim = faults.rng.choice(faults.members)
        if victim.is_up:
            await faults.kill(victim)
            await faults.random_delay(0.0, 0.4)
        for member in faults.members:
            if not member.is_up and faults.rng.random() < 0.7:
                member.start()
        await faults.random_delay(0.1, 0.9)


async def fall_behind(faults: FaultInjector) -> None:
    """Keep a member down until the others have compacted, then disrupt its snapshot transfer."""
    lagging_member = faults.rng.choice(faults.members)
    await faults.kill(lagging_member)
    await faults.random_delay(0.8, 1.6)
    lagging_member.start()
    await faults.random_delay(0.3, 1.0)
    disruption = faults.rng.choice(["receiver", "sender", "link", "nothing"])
    if disruption == "receiver":
        await faults.kill(lagging_member)
    elif disruption == "sender":
        await faults.kill(await faults.leader())
    elif disruption == "link":
        await faults.drop_packets(await faults.leader(), lagging_member)
        await faults.random_delay(0.2, 0.8)


async def pause_one(faults: FaultInjector) -> None:
    victim = await faults.pick_victim()
    victim.pause()
    faults.events.append(f"stop {victim.name}")
    await faults.random_delay(0.4, 2.2)
    victim.resume()
    await faults.random_delay(0.0, 0.3)


async def pause_two(faults: FaultInjector) -> None:
    for victim in faults.rng.sample(faults.members, 2):
        victim.pause()
        faults.events.append(f"stop {victim.name}")
        await faults.random_delay(0.0, 0.3)
    await faults.random_delay(0.2, 1.0)


async def isolate_one(faults: FaultInjector) -> None:
    """Partition one member from the others in both directions."""
    victim = await faults.pick_victim()
    for other in faults.others(victim):
        await faults.drop_packets(victim, other)
        await faults.drop_packets(other, victim)
    await faults.random_delay(0.5, 2.4)


async def one_way_partition(faults: FaultInjector) -> None:
    """Drop either all inbound or all outbound packets of one member."""
    victim = await faults.pick_victim()
    is_inbound = faults.rng.random() < 0.5
    for other in faults.others(victim):
        await (faults.drop_packets(other, victim) if is_inbound else faults.drop_packets(victim, other))
    await faults.random_delay(0.5, 2.4)


async def broken_link(faults: FaultInjector) -> None:
    """Break the link between two members in one or both directions. The third still reaches both."""
    source, target = faults.rng.sample(faults.members, 2)
    await faults.drop_packets(source, target)
    if faults.rng.random() < 0.5:
        await faults.drop_packets(target, source)
    await faults.random_delay(0.5, 2.4)


async def packet_loss(faults: FaultInjector) -> None:
    """Drop a fraction of the packets on some links."""
    for source in faults.members:
        for target in faults.others(source):
            if faults.rng.random() < 0.6:
                await faults.drop_packets(source, target, faults.rng.uniform(0.1, 0.7))
    await faults.random_delay(0.5, 2.4)


async def kill_in_partition(faults: FaultInjector) -> None:
    """Partition one member, then kill it, the others, or all members."""
    victim = await faults.pick_victim()
    for other in faults.others(victim):
        await faults.drop_packets(victim, other)
        if faults.rng.random() < 0.7:
            await faults.drop_packets(other, victim)
    await faults.random_delay(0.2, 1.0)
    await faults.kill(*faults.rng.choice([[victim], faults.others(victim), faults.members]))
    await faults.random_delay(0.0, 0.4)


async def pause_and_kill(faults: FaultInjector) -> None:
    """Pause the leader long enough for an election, kill another member, and resume the old leader."""
    old_leader = await faults.leader()
    old_leader.pause()
    faults.events.append(f"stop {old_leader.name}")
    await faults.random_delay(0.6, 1.8)
    await faults.kill(faults.rng.choice(faults.others(old_leader)))
    old_leader.resume()
    await faults.random_delay(0.0, 0.5)


SCENARIOS: dict[str, tuple[Scenario, int]] = {
    "kill one": (kill_one, 10),
    "kill two": (kill_two, 8),
    "kill all": (kill_all, 22),
    "late leader": (late_leader, 10),
    "kill again": (kill_during_recovery, 10),
    "fall behind": (fall_behind, 12),
    "stop one": (pause_one, 8),
    "stop two": (pause_two, 4),
    "stop and kill": (pause_and_kill, 6),
    "isolate one": (isolate_one, 8),
    "one-way partition": (one_way_partition, 8),
    "broken link": (broken_link, 6),
    "packet loss": (packet_loss, 6),
    "kill in partition": (kill_in_partition, 10),
}
"""Each scenario and its relative weight."""


def choose_scenario(rng: random.Random) -> str:
    return rng.choices(list(SCENARIOS), [weight for _, weight in SCENARIOS.values()])[0]
