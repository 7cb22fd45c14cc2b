"""Other firewalls on this machine: makes them accept jobs' packets, or says which command would.

A packet has to pass every firewall. All users of iptables (Docker, ufw, libvirt) share its chains INPUT and FORWARD, so
we insert rules there that accept packets of our bridge; our own table still decides about them. A table of nftables
belongs to whoever made it: we do not change it, and `obstacles` names the command that helps. Called by
`hostd.runtime.network.manager`.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from errno import EIO, ETIMEDOUT
from pathlib import Path
from typing import Literal

from netns.errors import KernelError
from netns.nat import Transport
from netns.syscalls import Nftables

Flavour = Literal["nft", "legacy"]
_LEGACY_TABLES = Path("/proc/thread-self/net/ip_tables_names")
_TIMEOUT_S = 15.0
_DROPS_ALL = re.compile(r'(?:counter |log (?:prefix "[^"]*" )?)*(?:drop|reject)(?: with .*)?')


@dataclass(frozen=True)
class _Chain:
    """A chain that sees every packet of a hook. `table` is its family and name, `table_text` all that is in there."""

    table: str
    name: str
    hook: str
    drops: bool
    table_text: str


class Firewalls:
    """The other firewalls in the network namespace of the thread that makes this; `name` marks our rules in them."""

    def __init__(self, name: str, bridge: str) -> None:
        self._name = name
        self._bridge = bridge
        self._nft = Nftables(is_text=True)
        self._refusals: dict[Flavour, str] = {}

    async def ensure(self) -> None:
        """Have iptables' own chains accept jobs' packets where they drop by default.

        If other rules name the bridge, their owner has decided what jobs may do, and ours go. If iptables refuses,
        `obstacles` says so.
        """
        await self._change(lambda saved: _wanted(saved, self._name, self._bridge))

    async def remove(self) -> None:
        """Remove our rules; none there is fine."""
        await self._change(lambda _saved: [])

    def obstacles(self, ports: Iterable[tuple[Transport, int]]) -> tuple[str, ...]:
        """Say what still drops packets of jobs, and what drops those from outside to these ports of the host itself.

        Each sentence ends with the command that helps.
        """
        chains = [chain for chain in _chains(self._nft.run("list ruleset")) if chain.drops]
        found = [f"hostd cannot add its rules to the machine's: {refusal}" for refusal in self._refusals.values()]
        for table in dict.fromkeys(chain.table for chain in chains):
            closed = [chain for chain in chains if chain.table == table]
            if not _names(closed[0].table_text, self._bridge):
                found.append(_on_jobs(closed, self._bridge))
            for chain in closed:
                for protocol in ("tcp", "udp") if chain.hook == "input" else ():
                    numbers = {number for kind, number in ports if kind == protocol}
                    if missing := numbers - _accepted(chain.table_text, protocol, numbers):
                        found.append(_on_ports(chain, protocol, sorted(missing)))
        return tuple(found)

    def close(self) -> None:
        """Free the library's context; the rules stay."""
        self._nft.close()

    def _flavours(self) -> Iterator[Flavour]:
        """Return which of the two kinds of iptables have a filter table here, without making one by looking."""
        if "chain FORWARD {" in self._nft.run("list chains ip"):
            yield "nft"
        try:
            if "filter" in _LEGACY_TABLES.read_text().split():
                yield "legacy"
        except OSError:
            return

    async def _change(self, wanted_in: Callable[[str], list[str]]) -> None:
        """Bring our rules in each saved table to those that are wanted, in one transaction a table."""
        self._refusals.clear()
        for flavour in self._flavours():
            try:
                saved = await _run(f"iptables-{flavour}-save", "-t", "filter")
                wanted, ours = wanted_in(saved), [rule for rule in _rules(saved) if _is_ours(rule, self._name)]
                changes = [f"-D {rule}" for rule in ours if rule not in wanted]
                changes += [f"-I {rule}" for rule in wanted if rule not in ours]
                if changes:
                    lines = "\n".join(["*filter", *changes, "COMMIT", ""])
                    await _run(f"iptables-{flavour}-restore", "--noflush", "--wait", "10", stdin=lines)
            except KernelError as error:
                self._refusals[flavour] = str(error)


def _rules(saved: str) -> list[str]:
    """Return the rules of a saved table, each beginning with its chain."""
    return [line.removeprefix("-A ") for line in saved.splitlines() if line.startswith("-A ")]


def _is_ours(rule: str, name: str) -> bool:
    return rule.startswith(("FORWARD ", "INPUT ")) and rule.endswith(f" -m comment --comment {name} -j ACCEPT")


def _wanted(saved: str, name: str, bridge: str) -> list[str]:
    """Return the rules that a saved filter table needs of us."""
    rules = _rules(saved)
    if any(_names(rule, bridge) for rule in rules if not _is_ours(rule, name)):
        return []
    return [
        f"{chain} {direction} {bridge} -m comment --comment {name} -j ACCEPT"
        for chain, direction in (("FORWARD", "-i"), ("FORWARD", "-o"), ("INPUT", "-i"))
        if re.search(rf"^:{chain} DROP |^-A {chain} -j (DROP|REJECT)", saved, re.MULTILINE)
    ]


def _names(text: str, bridge: str) -> bool:
    return re.search(rf'(?<![^\s"]){re.escape(bridge)}(?![^\s",])', text) is not None


def _chains(ruleset: str) -> Iterator[_Chain]:
    """Find the chains of a ruleset that filter what comes in or is forwarded."""
    for table, inside in re.findall(r"^table ((?:ip|inet) \S+) \{.*?\n(.*?)^\}", ruleset, re.MULTILINE | re.DOTALL):
        for name, text in re.findall(r"^\tchain (\S+) \{\n(.*?)^\t\}", inside, re.MULTILINE | re.DOTALL):
            head, *rules = (line.strip() for line in text.splitlines() or [""])
            if hook := re.match(r"type filter hook (input|forward) ", head):
                drops = "policy drop;" in head or any(map(_DROPS_ALL.fullmatch, rules))
                yield _Chain(table, name, hook[1], drops, inside)


def _accepted(text: str, protocol: str, numbers: Iterable[int]) -> set[int]:
    """Return which of the ports are named by a rule that accepts."""
    named = re.findall(protocol + r" dport (?:\{ )?([\d, -]+).*\baccept", text)
    ranges = [part.strip().partition("-") for found in named for part in found.split(",")]
    return {number for number in numbers for low, _, high in ranges if int(low) <= number <= int(high or low)}


def _on_jobs(closed: list[_Chain], bridge: str) -> str:
    table = closed[0].table
    if table == "inet firewalld":
        help_ = f"firewall-cmd --permanent --zone=trusted --add-interface={bridge} && firewall-cmd --reload"
    else:
        rules = [
            f"insert rule {table} {chain.name} {direction} {bridge} accept"
            for chain in closed
            for direction in (("iifname", "oifname") if chain.hook == "forward" else ("iifname",))
        ]
        help_ = f"nft '{'; '.join(rules)}'"
    names = " and ".join(chain.name for chain in closed)
    return f"table {table} ({names}) drops packets of jobs; to let them through: {help_}"


def _on_ports(chain: _Chain, protocol: str, numbers: list[int]) -> str:
    ports = ",".join(map(str, numbers))
    if "chain ufw-user-input {" in chain.table_text:
        help_ = f"ufw allow {ports}/{protocol}"
    elif chain.table == "inet firewalld":
        added = " ".join(f"--add-port={number}/{protocol}" for number in numbers)
        help_ = f"firewall-cmd --permanent {added} && firewall-cmd --reload"
    elif chain.table == "ip filter" and chain.name == "INPUT":
        help_ = f"iptables -I INPUT -p {protocol} -m multiport --dports {ports} -j ACCEPT"
    else:
        help_ = f"nft 'insert rule {chain.table} {chain.name} {protocol} dport {{ {ports} }} accept'"
    return f"chain {chain.name} of table {chain.table} keeps others from {protocol} {ports}; to let them in: {help_}"


async def _run(*command: str, stdin: str = "") -> str:
    """Run one of iptables' programs and return what it prints."""
    pipe = asyncio.subprocess.PIPE
    try:
        process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, stderr=pipe)
    except OSError as error:
        raise KernelError(error.errno or EIO, "execve", command[0]) from error
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            said, complaint = await process.communicate(stdin.encode())
    except TimeoutError as error:
        raise KernelError(ETIMEDOUT, command[0]) from error
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode:
        raise KernelError(EIO, command[0], complaint.decode(errors="replace").strip())
    return said.decode()
