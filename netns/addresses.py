"""Chooses a subnet, and hands out its IPv4 addresses and port numbers; pure.

Each pool gives the next number after the last one. An address that is used again at once meets stale neighbour entries,
and a client that still has the port of an ended job would talk to another one. Called by
`hostd.runtime.network.manager`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from ipaddress import IPv4Address, IPv4Network
from itertools import chain, count

from netns.errors import Exhausted, Taken

_PRIVATE = tuple(map(IPv4Network, ("172.16.0.0/12", "10.0.0.0/8", "192.168.0.0/16", "198.18.0.0/15")))
"""Where subnets are looked for, first where VPNs are rare; the last one is reserved for benchmarks."""
_PREFIX_LENGTH = 22


def free_subnet(taken: Collection[IPv4Network], *, start: int) -> IPv4Network:
    """Return a subnet of 1,021 jobs that overlaps nothing taken, the first free one from the `start`-th on.

    A private range in which nothing at all is taken comes first: behind the router of one network there are often more.
    Raises `Exhausted`.
    """
    for block in sorted(_PRIVATE, key=lambda block: any(block.overlaps(network) for network in taken)):
        near = [network for network in taken if network.overlaps(block)]
        if any(block.subnet_of(network) for network in near):
            continue
        subnets = list(block.subnets(new_prefix=_PREFIX_LENGTH))
        for index in range(len(subnets)):
            subnet = subnets[(start + index) % len(subnets)]
            if not any(subnet.overlaps(network) for network in near):
                return subnet
    raise Exhausted("every private range of addresses is in use on this machine")


class AddressPool:
    """The addresses of a subnet but network, gateway (the first) and broadcast."""

    def __init__(self, subnet: IPv4Network, start: int = 0) -> None:
        """Begin with the `start`-th address, so that a restarted node does not use the last ones again."""
        if subnet.num_addresses < 4:
            raise ValueError(f"{subnet} has no room for a gateway and a job")
        self.subnet = subnet
        self.gateway = subnet[1]
        self._taken: set[IPv4Address] = set()
        self._last = 1 + start

    def take_next(self) -> IPv4Address:
        """Take the next free address after the last one given, going round. Raises `Exhausted`."""
        usable = self.subnet.num_addresses - 3
        for step in range(usable):
            index = 2 + (self._last - 1 + step) % usable
            address = self.subnet[index]
            if address not in self._taken:
                self._last = index
                self._taken.add(address)
                return address
        raise Exhausted(f"no free address in {self.subnet}")

    def take(self, address: IPv4Address) -> None:
        """Take this very address. Raises `Taken`, or `ValueError` if it is not one of the pool's."""
        if address not in self.subnet or address in (self.subnet[0], self.gateway, self.subnet[-1]):
            raise ValueError(f"{address} is not a job address of {self.subnet}")
        if address in self._taken:
            raise Taken(f"address {address} is taken")
        self._taken.add(address)

    def give_back(self, address: IPv4Address) -> None:
        """Return an address; one that was not taken is fine."""
        self._taken.discard(address)


class PortPool:
    """Port numbers, each held by an owner, or by several that agreed to share; one for all protocols.

    Automatic numbers are `low` to `high`; a specific one may be any from 1 to 65535.
    """

    def __init__(self, low: int, high: int) -> None:
        if not 1 <= low <= high <= 65535:
            raise ValueError(f"ports {low} to {high}")
        self.low, self.high = low, high
        self._last = high
        self._owners: dict[int, str] = {}
        self._sharers: dict[int, set[str]] = {}
        self._turns = count(1)
        self._taken_in_turn: dict[int, int] = {}

    def take_next(self, owner: str, *, is_free: Callable[[int], bool] = lambda _: True) -> int:
        """Take the next number after the last one given, going round, that nobody has and that `is_free`.

        Raises `Exhausted`.
        """
        for number in chain(range(self._last + 1, self.high + 1), range(self.low, self._last + 1)):
            if number not in self._owners and number not in self._sharers and is_free(number):
                self._last = number
                self._owners[number] = owner
                return number
        raise Exhausted(f"no free port from {self.low} to {self.high}")

    def take_from(self, numbers: Iterable[int], owner: str, *, is_free: Callable[[int], bool] = lambda _: True) -> int:
        """Take the least recently taken of these numbers that has no owner and `is_free`. Raises `Exhausted`."""
        for number in sorted(numbers, key=lambda number: self._taken_in_turn.get(number, 0)):
            if number not in self._owners and number not in self._sharers and is_free(number):
                self._taken_in_turn[number] = next(self._turns)
                self._owners[number] = owner
                return number
        raise Exhausted("no free port among those reserved for the job")

    def take(self, number: int, owner: str, *, is_shared: bool = False) -> bool:
        """Take this very number; the owner may take it again (the other protocol). Return whether it is alone.

        Raises `Taken` unless both owners share it, or `ValueError` for what is not a port number.
        """
        if not 1 <= number <= 65535:
            raise ValueError(f"port {number}")
        holders = {self._owners.get(number, owner), *(self._sharers.get(number, ()) if not is_shared else ())} - {owner}
        if holders:
            raise Taken(f"port {number} is taken by {min(holders)}")
        if self.low <= number <= self.high:  # after a restart, too, the numbers of ended jobs wait for their turn
            self._last = number
        if is_shared:
            self._sharers.setdefault(number, set()).add(owner)
        else:
            self._owners[number] = owner
        return self._sharers.get(number, {owner}) == {owner}

    def give_back(self, owner: str) -> None:
        """Return all numbers of an owner; an unknown owner is fine."""
        for number in [number for number, holder in self._owners.items() if holder == owner]:
            del self._owners[number]
        for number, sharers in list(self._sharers.items()):
            sharers.discard(owner)
            if not sharers:
                del self._sharers[number]
