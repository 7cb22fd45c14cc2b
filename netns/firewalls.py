"""Let jobs' traffic pass other firewalls on the host, or report the command that allows it.

A packet must pass every firewall. All users of iptables (Docker, ufw, libvirt) share the INPUT and FORWARD chains, so
this module inserts rules there that accept the bridge's traffic. The node's own rules still filter that traffic.
Further rules accept the other nodes' addresses at the cluster's ports. No port is opened to anyone else.

An nftables table belongs to the software that created it and is never changed. `Firewalls` reports the command
that the operator can run instead.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from errno import EIO, ETIMEDOUT
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, Literal

from netns.errors import KernelError
from netns.nat import Transport
from netns.syscalls import Nftables

Variant = Literal["nft", "legacy"]
_LEGACY_TABLES_PATH = Path("/proc/thread-self/net/ip_tables_names")
_IPV6_ADDRESSES_PATH = Path("/proc/thread-self/net/if_inet6")
_IPTABLES_TIMEOUT_S = 15.0
_FIX = "; to allow it, run: "
_UNTIL_RELOAD = "; a new rule lasts until the next reload, so also add it to the firewall's configuration"
_DROP_ALL_RULE_PATTERN = re.compile(r'(?:counter |log (?:prefix "[^"]*" )?)*(?:drop|reject)(?: with .*)?')


@dataclass(frozen=True)
class _Chain:
    """An nftables base chain. `table` is the family and name of its table, and `table_text` is that table's listing."""

    table: str
    name: str
    hook: str
    drops_by_default: bool
    table_text: str

    @property
    def is_ipv6(self) -> bool:
        return self.table.startswith("ip6 ")


class Firewalls:
    """The other firewalls in the network namespace of the creating thread. `name` tags the rules added to them."""

    def __init__(self, name: str, bridge: str) -> None:
        self._name = name
        self._bridge = bridge
        self._nft = Nftables(text_output=True)
        self._errors: dict[Variant, str] = {}
        self._lock = asyncio.Lock()

    async def ensure(self, peers: Iterable[IPv4Address] = (), peer_ports: Iterable[tuple[Transport, int]] = ()) -> None:
        """Make iptables' built-in chains accept jobs' traffic, and `peers` at `peer_ports`, if they drop by default.

        If any other rule mentions the bridge, the operator manages access, so the tagged rules are removed. Errors from
        iptables are not raised. `find_problems` reports them.
        """
        peer_matches = [
            f"-s {peer}/32 -p {protocol} -m {protocol} --dport {port}"
            for peer, (protocol, port) in itertools.product(peers, peer_ports)
        ]
        async with self._lock:
            await self._sync_tagged_rules(lambda saved: _accept_rules(saved, self._name, self._bridge, peer_matches))

    async def remove(self) -> None:
        """Remove the tagged rules, if there are any."""
        await self._sync_tagged_rules(lambda _saved: [])

    def find_problems(self, ports: Iterable[tuple[Transport, int]], *, checks_ipv6: bool = True) -> tuple[str, ...]:
        """Describe the firewalls whose rules seem to drop incoming traffic to these ports of the host.

        Each description ends with the command that fixes the problem. An `ip6` table is checked only if the host has a
        global IPv6 address.
        """
        chains = self._dropping_chains()
        # iptables-nft cannot parse every hand-written table of the same name. That is harmless if no rule is needed.
        needs_nft_rules = any(
            chain.table == "ip filter" and not _mentions_bridge(chain.table_text, self._bridge) for chain in chains
        )
        errors = [error for variant, error in self._errors.items() if variant == "legacy" or needs_nft_rules]
        problems = [f"hostd cannot add its rules to iptables: {error}" for error in errors]
        for chain in chains:
            if chain.hook != "input" or (chain.is_ipv6 and not (checks_ipv6 and _has_global_ipv6_address())):
                continue
            rules = self._with_set_elements(chain)
            for protocol in ("tcp", "udp"):
                numbers = {number for kind, number in ports if kind == protocol}
                if blocked_ports := numbers - _accepted_ports(rules, protocol, numbers):
                    problems.append(_describe_blocked_ports(chain, protocol, sorted(blocked_ports)))
        return tuple(problems)

    def fix_for_jobs(self, hooks: Collection[str]) -> str:
        """Return the end of a problem, with a command that lets jobs pass these hooks (`input`, `forward`).

        The result is empty if no chain of theirs drops by default.
        """
        chains = [chain for chain in self._dropping_chains() if chain.hook in hooks and not chain.is_ipv6]
        if any(chain.table == "inet firewalld" for chain in chains):
            options = f"--permanent --zone=trusted --add-interface={self._bridge}"
            return f"{_FIX}firewall-cmd {options} && firewall-cmd --reload"
        rules = [
            f"insert rule {chain.table} {chain.name} {direction} {self._bridge} accept"
            for chain in chains
            for direction in (("iifname", "oifname") if chain.hook == "forward" else ("iifname",))
        ]
        return f"{_UNTIL_RELOAD}{_FIX}nft '{'; '.join(rules)}'" if rules else ""

    def _dropping_chains(self) -> list[_Chain]:
        return [chain for chain in _chains(self._nft.run("list ruleset")) if chain.drops_by_default]

    def _with_set_elements(self, chain: _Chain) -> str:
        """Return the text of a chain's table, with the elements of port sets in place of their names."""

        def elements(match: re.Match[str]) -> str:
            with closing(Nftables()) as nft:  # The text listing omits all elements, because a block list is huge.
                ports = json.loads(nft.run(f"list set {chain.table} {match[1]}"))["nftables"][-1]["set"]
            return "dport " + ",".join(map(_port_text, ports.get("elem", [0])))

        return re.sub(r"dport @([\w.-]+)(?=\s)", elements, chain.table_text)

    def close(self) -> None:
        """Free the libnftables context. The rules stay in place."""
        self._nft.close()

    def _variants(self) -> Iterator[Variant]:
        """Yield the iptables variants that have a filter table, without creating one as a side effect."""
        if re.search(r"chain (FORWARD|INPUT) \{", self._nft.run("list chains ip")):
            yield "nft"
        try:
            if "filter" in _LEGACY_TABLES_PATH.read_text().split():
                yield "legacy"
        except OSError:
            return

    async def _sync_tagged_rules(self, desired_rules: Callable[[str], list[str]]) -> None:
        """Make the tagged rules match `desired_rules(saved table)`, in one transaction per iptables variant."""
        self._errors.clear()
        for variant in self._variants():
            try:
                saved_table = await _run_iptables(f"iptables-{variant}-save", "-t", "filter")
                desired = desired_rules(saved_table)
                tagged_rules = [rule for rule in _rules(saved_table) if _is_tagged(rule, self._name)]
                changes = [f"-D {rule}" for rule in tagged_rules if rule not in desired]
                changes += [f"-I {rule}" for rule in desired if rule not in tagged_rules]
                if changes:
                    lines = "\n".join(["*filter", *changes, "COMMIT", ""])
                    await _run_iptables(f"iptables-{variant}-restore", "--noflush", "--wait", "10", stdin=lines)
            except KernelError as error:
                self._errors[variant] = str(error)


def _has_global_ipv6_address() -> bool:
    """Return whether the host has an address in 2000::/3 (RFC 3587). Each line starts with one, in hexadecimal."""
    try:
        return any(line.startswith(("2", "3")) for line in _IPV6_ADDRESSES_PATH.read_text().splitlines())
    except FileNotFoundError:
        return False


def _rules(saved_table: str) -> list[str]:
    """Return the rules of a saved table, each beginning with its chain."""
    return [line.removeprefix("-A ") for line in saved_table.splitlines() if line.startswith("-A ")]


def _is_tagged(rule: str, name: str) -> bool:
    return rule.startswith(("FORWARD ", "INPUT ")) and rule.endswith(f" -m comment --comment {name} -j ACCEPT")


def _accept_rules(saved_table: str, name: str, bridge: str, peer_matches: list[str]) -> list[str]:
    """Return the rules that must be added to a saved filter table for jobs' and peers' traffic to pass."""
    rules = _rules(saved_table)
    if any(_mentions_bridge(rule, bridge) for rule in rules if not _is_tagged(rule, name)):
        return []
    matches = {"FORWARD": [f"-i {bridge}", f"-o {bridge}"], "INPUT": [f"-i {bridge}", *peer_matches]}
    return [
        f"{chain} {match} -m comment --comment {name} -j ACCEPT"
        for chain in matches
        if re.search(rf"^:{chain} DROP |^-A {chain} -j (DROP|REJECT)", saved_table, re.MULTILINE)
        for match in matches[chain]
    ]


def _mentions_bridge(text: str, bridge: str) -> bool:
    return re.search(rf'(?<![^\s"]){re.escape(bridge)}(?![^\s",])', text) is not None


def _chains(ruleset: str) -> Iterator[_Chain]:
    """Yield the filter chains of the input and forward hooks in a ruleset listing."""
    tables = re.findall(r"^table ((?:ip6?|inet) \S+) \{.*?\n(.*?)^\}", ruleset, re.MULTILINE | re.DOTALL)
    for table, table_text in tables:
        for name, text in re.findall(r"^\tchain (\S+) \{\n(.*?)^\t\}", table_text, re.MULTILINE | re.DOTALL):
            head, *rules = (line.strip() for line in text.splitlines() or [""])
            if hook := re.match(r"type filter hook (input|forward) ", head):
                drops_by_default = "policy drop;" in head or any(map(_DROP_ALL_RULE_PATTERN.fullmatch, rules))
                yield _Chain(table, name, hook[1], drops_by_default, table_text)


def _accepted_ports(text: str, protocol: str, numbers: Iterable[int]) -> set[int]:
    """Return the ports in `numbers` that an accept rule mentions."""
    port_lists = re.findall(protocol + r" dport (?:\{ )?([\d, -]+).*\baccept", text)
    ranges = [part.strip().partition("-") for port_list in port_lists for part in port_list.split(",")]
    return {number for number in numbers for low, _, high in ranges if int(low) <= number <= int(high or low)}


def _port_text(element: Any) -> str:
    """Format an element of a port set from libnftables' JSON. Source: libnftables-json(5)."""
    if not isinstance(element, dict):
        return str(element)
    return _port_text(element["elem"]["val"]) if "elem" in element else "-".join(map(str, element.get("range", [0])))


def _describe_blocked_ports(chain: _Chain, protocol: str, numbers: list[int]) -> str:
    ports, note = ",".join(map(str, numbers)), ""
    if re.search(r"chain ufw6?-user-input \{", chain.table_text):
        fix = f"ufw allow {ports}/{protocol}"
    elif chain.table == "inet firewalld":
        options = " ".join(f"--add-port={number}/{protocol}" for number in numbers)
        fix = f"firewall-cmd --permanent {options} && firewall-cmd --reload"
    elif chain.table in ("ip filter", "ip6 filter") and chain.name == "INPUT":
        fix = f"{chain.table.split()[0]}tables -I INPUT -p {protocol} -m multiport --dports {ports} -j ACCEPT"
        note = _UNTIL_RELOAD
    else:
        fix = f"nft 'insert rule {chain.table} {chain.name} {protocol} dport {{ {ports} }} accept'"
        note = _UNTIL_RELOAD
    return f"chain {chain.name} of table {chain.table} blocks {protocol} {ports}{note}{_FIX}{fix}"


async def _run_iptables(*command: str, stdin: str = "") -> str:
    """Run an iptables command and return its output. Raises `KernelError` on failure or timeout."""
    pipe = asyncio.subprocess.PIPE
    try:
        process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, stderr=pipe)
    except OSError as error:
        raise KernelError(error.errno or EIO, "execve", command[0]) from error
    try:
        async with asyncio.timeout(_IPTABLES_TIMEOUT_S):
            stdout, stderr = await process.communicate(stdin.encode())
    except TimeoutError as error:
        raise KernelError(ETIMEDOUT, command[0]) from error
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode:
        raise KernelError(EIO, command[0], stderr.decode(errors="replace").strip())
    return stdout.decode()
