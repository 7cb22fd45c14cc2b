"""A test network with one namespace for each member and one for the bridge that connects them.

Packets are dropped by iptables on the receiving side, so each direction of a link can fail separately. Nothing is
created outside these namespaces, and `close` deletes them.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager


class BridgedNetwork:
    """The namespaces of the named members. Member n has the address 10.77.0.(n + 1)."""

    def __init__(self, members: Sequence[str], tag: str = "") -> None:
        self.members = list(members)
        self._tag = f"hostd-test-crash{os.getpid()}{tag}"

    def address(self, member: str) -> str:
        return f"10.77.0.{self.members.index(member) + 1}"

    def namespace(self, member: str) -> str:
        return f"{self._tag}-{member}"

    def netns_command(self, member: str, *command: str) -> list[str]:
        """Wrap a command so that it runs in a member's namespace, without an intermediate process."""
        return ["nsenter", f"--net=/run/netns/{self.namespace(member)}", "--", *command]

    def open(self) -> None:
        switch = self.namespace("switch")
        _run("ip", "netns", "add", switch)
        _run_ip_batch(switch, "link add name sw type bridge", "link set sw up", "link set lo up")
        for member in self.members:
            namespace = self.namespace(member)
            _run("ip", "netns", "add", namespace)
            _run_ip_batch(
                switch,
                f"link add name to-{member} type veth peer name eth0 netns {namespace}",
                f"link set to-{member} master sw up",
            )
            _run_ip_batch(
                namespace, "link set lo up", f"address add {self.address(member)}/24 dev eth0", "link set eth0 up"
            )

    def close(self) -> None:
        for name in ("switch", *self.members):
            subprocess.run(["ip", "netns", "delete", self.namespace(name)], capture_output=True, check=False)

    async def drop_packets(self, source: str, target: str, fraction: float = 1.0) -> None:
        """Drop this fraction of the packets from one member to another."""
        match_args = (
            [] if fraction >= 1.0 else ["-m", "statistic", "--mode", "random", "--probability", f"{fraction:.3f}"]
        )
        await self._iptables(target, "-A", "INPUT", "-s", self.address(source), *match_args, "-j", "DROP")

    async def heal(self) -> None:
        """Remove all packet loss."""
        await asyncio.gather(*(self._iptables(member, "-F", "INPUT") for member in self.members))

    async def _iptables(self, member: str, *args: str) -> None:
        process = await asyncio.create_subprocess_exec(
            *self.netns_command(member, "iptables", "-w", *args), stderr=asyncio.subprocess.PIPE
        )
        _, errors = await process.communicate()
        assert process.returncode == 0, errors.decode()


@contextmanager
def network(members: Sequence[str], tag: str = "") -> Iterator[BridgedNetwork]:
    net = BridgedNetwork(members, tag)
    try:
        net.open()
        yield net
    finally:
        net.close()


def _run(*command: str) -> None:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, f"{' '.join(command)}: {result.stderr}"


def _run_ip_batch(namespace: str, *lines: str) -> None:
    result = subprocess.run(
        ["ip", "-netns", namespace, "-batch", "-"], input="\n".join(lines), capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, f"{namespace}: {lines}: {result.stderr}"
