"""Fault scenarios. Each injects a short sequence of faults, with random delays between them.

A scenario may leave the cluster in any state. `Faults.heal` then repairs everything in random order.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import Awaitable, Callable

from tests.discovery.crash.client import GatewayClient, RequestFailed
from tests.discovery.crash.members import Member
from tests.discovery.crash.network import Network

ELECTION_TIMEOUT_S = 6.0
Scenario = Callable[["Faults"], Awaitable[None]]


class Faults:
    """Injects faults and records them in `events`."""

    def __init__(
        self, members: list[Member], stores: dict[str, GatewayClient], network: Network, rng: random.Random
    ) -> None:
        self.members = members
        self._stores = stores
        self._network = network
        self.rng = rng
        self.events: list[str] = []

    async def wait(self, low_s: float = 0.05, high_s: float = 0.8) -> None:
        await asyncio.sleep(self.rng.uniform(low_s, high_s))

    async def leader(self) -> Member:
        """Return the leader, or a random member if none claims to be the leader."""
        for member in self.rng.sample(self.members, len(self.members)):
            if await self._is_leader(member):
                return member
        return self.rng.choice(self.members)

    async def _is_leader(self, member: Member) -> bool:
        with contextlib.suppress(RequestFailed, TimeoutError):
            async with asyncio.timeout(0.3):
                status = await self._stores[member.name].call("maintenance/status", {})
            member_id = status.get("header", {}).get("member_id")
            return bool(status.get("is_leader") or (member_id is not None and member_id == status.get("leader")))
        return False

    async def wait_for_leader(self, *members: Member) -> None:
        """Wait briefly for one of these members to become leader. The faults may have made that impossible."""
        deadline_s = time.monotonic() + ELECTION_TIMEOUT_S
        while time.monotonic() < deadline_s:
            for member in members:
                if await self._is_leader(member):
                    self.events.append(f"{member.name} is the leader")
                    return
            await asyncio.sleep(0.05)

    async def pick_victim(self) -> Member:
        """Pick a member at random, with a bias toward the leader."""
        return await self.leader() if self.rng.random() < 0.6 else self.rng.choice(self.members)

    async def kill(self, *members: Member, power_cut_rate: float = 0.5, mid_io_rate: float = 0.5) -> None:
        """Kill members simultaneously.

        `power_cut_rate` is the probability of a power cut, and `mid_io_rate` the probability that a member is killed
        during disk I/O.
        """
        power_cut_rng = random.Random(self.rng.random()) if self.rng.random() < power_cut_rate else None
        discard_all_unsynced = self.rng.random() < 0.5
        armed_members = [member for member in members if self.rng.random() < mid_io_rate and member.supports_power_cuts]
        for member in armed_members:
            member.arm_crash()
        if armed_members:
            await self.wait(0.0, 0.1)
        for member in members:
            member.pause()
        for member in members:
            member.kill(power_cut_rng, discard_all_unsynced=discard_all_unsynced)
        names = ",".join(member.name + "!" * (member in armed_members) for member in members)
        self.events.append(f"{'power' if power_cut_rng and members[0].supports_power_cuts else 'kill'} {names}")

    async def drop_packets(self, source: Member, target: Member, fraction: float = 1.0) -> None:
        await self._network.drop_packets(source.name, target.name, fraction)
        self.events.append(f"{source.name}-{'x' if fraction >= 1.0 else f'{fraction:.1f}'}>{target.name}")

    def others(self, member: Member) -> list[Member]:
        return [other for other in self.members if other is not member]

    async def heal(self) -> None:
        await self._network.heal()
        for member in self.members:
            member.resume()
        for member in self.rng.sample(self.members, len(self.members)):
            if not member.is_up:
                member.start()
                if self.rng.random() < 0.4:  # Sometimes wait long enough for the others to elect a leader.
                    await self.wait(0.0, 1.8)


async def kill_one(faults: Faults) -> None:
    await faults.kill(await faults.pick_victim())


async def kill_two(faults: Faults) -> None:
    await faults.kill(*faults.rng.sample(faults.members, 2))


async def kill_all(faults: Faults) -> None:
    await faults.kill(*faults.members)


async def late_leader(faults: Faults) -> None:
    """Cut all power while the followers have slow disks, then keep the leader down until they elect a new one.

    The followers alone must have every acknowledged write. This exposes a member that acknowledges before syncing.
    """
    old_leader = await faults.leader()
    for member in faults.others(old_leader):
        member.slow_down_disk()
    await faults.wait(0.2, 0.6)
    await faults.kill(*faults.members, power_cut_rate=0.9, mid_io_rate=0.2)
    for member in faults.rng.sample(faults.others(old_leader), 2):
        member.start()
    await faults.wait_for_leader(*faults.others(old_leader))


async def kill_during_recovery(faults: Faults) -> None:
    """Kill members repeatedly, during log replay, elections and snapshot transfers."""
    for _ in range(faults.rng.randint(2, 4)):
        victim = faults.rng.choice(faults.members)
        if victim.is_up:
            await faults.kill(victim)
            await faults.wait(0.0, 0.4)
        for member in faults.members:
            if not member.is_up and faults.rng.random() < 0.7:
                member.start()
        await faults.wait(0.1, 0.9)


async def fall_behind(faults: Faults) -> None:
    """Keep a member down until the others have compacted, then disrupt its snapshot transfer."""
    lagging_member = faults.rng.choice(faults.members)
    await faults.kill(lagging_member)
    await faults.wait(0.8, 1.6)
    lagging_member.start()
    await faults.wait(0.3, 1.0)
    disruption = faults.rng.choice(["receiver", "sender", "link", "nothing"])
    if disruption == "receiver":
        await faults.kill(lagging_member)
    elif disruption == "sender":
        await faults.kill(await faults.leader())
    elif disruption == "link":
        await faults.drop_packets(await faults.leader(), lagging_member)
        await faults.wait(0.2, 0.8)


async def pause_one(faults: Faults) -> None:
    victim = await faults.pick_victim()
    victim.pause()
    faults.events.append(f"stop {victim.name}")
    await faults.wait(0.4, 2.2)
    victim.resume()
    await faults.wait(0.0, 0.3)


async def pause_two(faults: Faults) -> None:
    for victim in faults.rng.sample(faults.members, 2):
        victim.pause()
        faults.events.append(f"stop {victim.name}")
        await faults.wait(0.0, 0.3)
    await faults.wait(0.2, 1.0)


async def isolate_one(faults: Faults) -> None:
    """Partition one member from the others in both directions."""
    victim = await faults.pick_victim()
    for other in faults.others(victim):
        await faults.drop_packets(victim, other)
        await faults.drop_packets(other, victim)
    await faults.wait(0.5, 2.4)


async def one_way_partition(faults: Faults) -> None:
    """Drop either all inbound or all outbound packets of one member."""
    victim = await faults.pick_victim()
    is_inbound = faults.rng.random() < 0.5
    for other in faults.others(victim):
        await (faults.drop_packets(other, victim) if is_inbound else faults.drop_packets(victim, other))
    await faults.wait(0.5, 2.4)


async def broken_link(faults: Faults) -> None:
    """Break the link between two members in one or both directions. The third still reaches both."""
    source, target = faults.rng.sample(faults.members, 2)
    await faults.drop_packets(source, target)
    if faults.rng.random() < 0.5:
        await faults.drop_packets(target, source)
    await faults.wait(0.5, 2.4)


async def packet_loss(faults: Faults) -> None:
    """Drop a fraction of the packets on some links."""
    for source in faults.members:
        for target in faults.others(source):
            if faults.rng.random() < 0.6:
                await faults.drop_packets(source, target, faults.rng.uniform(0.1, 0.7))
    await faults.wait(0.5, 2.4)


async def kill_in_partition(faults: Faults) -> None:
    """Partition one member, then kill it, the others, or all members."""
    victim = await faults.pick_victim()
    for other in faults.others(victim):
        await faults.drop_packets(victim, other)
        if faults.rng.random() < 0.7:
            await faults.drop_packets(other, victim)
    await faults.wait(0.2, 1.0)
    await faults.kill(*faults.rng.choice([[victim], faults.others(victim), faults.members]))
    await faults.wait(0.0, 0.4)


async def pause_and_kill(faults: Faults) -> None:
    """Pause the leader long enough for an election, kill another member, and resume the old leader."""
    old_leader = await faults.leader()
    old_leader.pause()
    faults.events.append(f"stop {old_leader.name}")
    await faults.wait(0.6, 1.8)
    await faults.kill(faults.rng.choice(faults.others(old_leader)))
    old_leader.resume()
    await faults.wait(0.0, 0.5)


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
