"""The NAT backend for hosts with legacy iptables: chains named `<NAME>-*`, managed through python-iptables.

python-iptables hides failed commits, does not take the xtables lock and is not thread-safe. A single worker thread
therefore makes all changes. It takes the lock, reads the table, changes it, commits (retrying on EAGAIN) and verifies
the result.

The kernel evaluates these rules sequentially, so this backend is slower than nftables beyond a few hundred ports.
"""

from __future__ import annotations

import asyncio
import fcntl
import functools
import importlib.util
import secrets
import subprocess
import time
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from errno import EAGAIN, EBADMSG, EIO
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, TypeVar

from netns.errors import KernelError
from netns.nat import (
    JOB_SOURCE_PORTS,
    METADATA_NETWORKS,
    AddressPolicy,
    IsolationRules,
    NatBackend,
    NatConfig,
    PortMapping,
    SocketAddress,
    Transport,
)

_XTABLES_LOCK_FILE = Path("/run/xtables.lock")
_LOCK_TIMEOUT_S = 10.0
_COMMIT_ATTEMPTS = 8
_MULTIPORT_RANGES_MAX = 7  # iptables-extensions(8): 15 ports, and a range counts as two
_T = TypeVar("_T")


@dataclass(frozen=True, kw_only=True)
class Rule:
    """An iptables rule. A leading `!` negates a source, destination or interface. Empty fields match everything."""

    target: str
    target_options: Mapping[str, str] = field(default_factory=dict)
    protocol: str = ""
    port: int = 0
    source: str = ""
    destination: str = ""
    in_interface: str = ""
    out_interface: str = ""
    matches: tuple[tuple[str, str, str], ...] = ()
    comment: str = ""


_MATCH_ESTABLISHED = (("conntrack", "ctstate", "RELATED,ESTABLISHED"),)
_ACCEPT_REPLY_RULES = (
    Rule(matches=(("conntrack", "ctdir", "REPLY"),), target="ACCEPT"),
    Rule(matches=(("conntrack", "ctstate", "RELATED"),), target="ACCEPT"),
)
"""These rules are narrower than `_MATCH_ESTABLISHED`, so that the open connections of a removed member are blocked."""
_REJECT_RULES = (
    Rule(protocol="tcp", target="REJECT", target_options={"reject-with": "tcp-reset"}),
    Rule(target="REJECT"),
)
# The virtual state DNAT replaces `--ctstatus`, which does not work through python-iptables.
_MATCH_DNAT = (("conntrack", "ctstate", "DNAT"),)
_MATCH_LOCAL_DESTINATION = (("addrtype", "dst-type", "LOCAL"),)


class LegacyNat:
    """Implements `Nat` in the legacy iptables tables, in the network namespace of the thread that creates it."""

    backend: NatBackend = "legacy"

    def __init__(self, config: NatConfig) -> None:
        self._config = config
        self._prefix = config.name.upper()
        self._repair_id = ""
        self._worker = ThreadPoolExecutor(max_workers=1, thread_name_prefix="iptables")
        self._iptc = self._worker.submit(_import_iptc).result()

    def watch(self, on_change: Callable[[], None], on_iptables_change: Callable[[], None]) -> None:
        """Do nothing, because the kernel reports no changes of these tables."""

    async def ensure_base_rules(self) -> None:
        """Rebuild the static chains and the jumps to them, preserving port mappings and members.

        After a reload, this first closes the bridge until `set_epochs`. The rules masquerade, so a job would otherwise
        reach the other nodes before its restrictions are back.
        """

        def close_bridge(table: Any) -> bool:
            if is_reloaded := self._is_reloaded(table):
                self._base_installer(_mangle_base(self._config))(table)
                self._write_epochs(table, ())
            return is_reloaded

        if self._repair_id:
            await self._change_table("mangle", close_bridge)
        # iptables-save lists the table that was first used last. A saved epoch must load before its translations.
        await self._change_table("nat", self._base_installer(_nat_base(self._config)))
        await self._change_table("filter", self._base_installer(_filter_base(self._config)))
        self._repair_id = secrets.token_hex(8)
        await self._change_table("mangle", self._base_installer(_mangle_base(self._config, self._repair_id)))

    async def publish(self, mappings: Iterable[PortMapping]) -> None:
        """Append the rules for these port mappings. Filter rules are added before NAT rules."""
        for table_name, rules in _mapping_rules(mappings).items():
            if rules:
                await self._change_table(table_name, functools.partial(self._append, rules=rules))

    async def unpublish(self, job_id: str) -> None:
        """Delete the rules that are tagged with the job ID. NAT rules are deleted before filter rules."""
        await self._change_table("nat", lambda table: self._delete_tagged_rules(table, ("PUBLISHED",), job_id))
        await self._change_table(
            "filter", lambda table: self._delete_tagged_rules(table, ("PUBLIC", "HOST-PORTS"), job_id)
        )

    async def set_mappings(self, mappings: Iterable[PortMapping]) -> None:
        """Rebuild the chains of the port mappings, with one commit for each table."""
        rules = _mapping_rules(mappings)

        def rebuild(table: Any, table_name: str, chains: tuple[str, ...]) -> None:
            for name in chains:
                table.flush_entries(self._chain(name))
            for name, rule in rules[table_name]:
                self._iptc.Chain(table, self._chain(name)).append_rule(self._encode(rule, table))

        def commit_both() -> None:  # An `unpublish` in between would be undone.
            self._commit("filter", lambda table: rebuild(table, "filter", ("PUBLIC", "HOST-PORTS")))
            self._commit("nat", lambda table: rebuild(table, "nat", ("PUBLISHED",)))

        await self._run_on_worker(commit_both)

    async def mappings(self) -> tuple[PortMapping, ...]:
        """Reconstruct the port mappings from the rules."""
        return await self._run_on_worker(self._read_mappings)

    async def set_members(self, addresses: Iterable[IPv4Address]) -> None:
        """Rebuild the members' chains in one commit."""
        members = sorted(set(addresses))
        rules = [("MEMBERS", Rule(source=f"{address}/32", target="ACCEPT")) for address in members]
        reset_rule = functools.partial(
            Rule, protocol="tcp", target="REJECT", target_options={"reject-with": "tcp-reset"}
        )
        for port in self._config.ports_closed_to_jobs:
            rules += [("PEERS", reset_rule(destination=f"{address}/32", port=port)) for address in members]
        for address in members:
            rules.append(("PEERS", Rule(destination=f"{address}/32", target="TO-PEER")))
            rules.append(("PEER-JOBS", Rule(source=f"{address}/32", target="REFUSE")))
        await self._replace_chains(("MEMBERS", "PEERS", "PEER-JOBS"), rules)

    async def _replace_chains(
        self, chains: Iterable[str], rules: list[tuple[str, Rule]], table_name: str = "filter"
    ) -> None:
        def change(table: Any) -> None:
            for name in chains:
                table.flush_entries(self._chain(name))
            self._append(table, rules)

        await self._change_table(table_name, change)

    async def members(self) -> frozenset[IPv4Address]:
        """Read the current members from the MEMBERS chain."""

        def read() -> frozenset[IPv4Address]:
            rules = self._rules(self._table("filter"), "MEMBERS")
            return frozenset(IPv4Address(rule.src.partition("/")[0]) for rule in rules)

        return await self._run_on_worker(read)

    async def set_policies(self, policies: Iterable[AddressPolicy]) -> None:
        """Rebuild the chains that implement per-address policies in one commit."""
        sorted_policies = sorted(set(policies), key=lambda policy: policy.address)
        rules = []
        for policy in sorted_policies:
            accept = Rule(source=f"{policy.address}/32", target="ACCEPT")
            rules += [("METADATA", accept)] * policy.allow_metadata_access + [
                ("STORE", accept)
            ] * policy.allow_store_access
            if policy.mac:
                sender = (("mac", "mac-source", policy.mac),)
                rules.append(("ANTISPOOF", Rule(source=f"!{policy.address}/32", matches=sender, target="DROP")))
        await self._replace_chains(("METADATA", "STORE", "ANTISPOOF"), rules)

    async def set_isolation(self, rules: IsolationRules | None) -> None:
        """Rebuild the chains ISOLATE, INTERNAL and ISO-* in one commit."""
        chains = _isolation_chains(self._config, rules) if rules else {}

        def change(table: Any) -> bool:
            old_chains = [chain.name for chain in table.chains if chain.name.startswith(self._chain("ISO-"))]
            if not old_chains and not chains:
                return False
            for name in filter(table.is_chain, (self._chain("ISOLATE"), self._chain("INTERNAL"), *old_chains)):
                table.flush_entries(name)
            for name in old_chains:
                table.delete_chain(name)
            for name in chains.keys() - {"ISOLATE", "INTERNAL"}:
                table.create_chain(self._chain(name))
            self._append(table, ((name, rule) for name, chain in chains.items() for rule in chain))
            return True

        await self._change_table("filter", change)

    async def set_forwards(self, servers: Mapping[int, SocketAddress]) -> None:
        """Rebuild the chain of forwards in one commit.

        Release 0.3.0 leaves these chains in place after a rollback. Its proxy therefore takes precedence: the match
        `socket` finds a listener that is bound to the gateway's address.
        """
        rules = [("LISTENERS", Rule(matches=(("socket", "", ""),), target="ACCEPT"))] if servers else []
        for port, (address, server_port) in servers.items():
            options = {"to-destination": f"{address}:{server_port}"}
            rules.append(("SERVERS", Rule(protocol="tcp", port=port, target="DNAT", target_options=options)))
        await self._replace_chains(("LISTENERS", "SERVERS"), rules, "nat")

    async def set_uplinks(self, devices: Iterable[str]) -> None:
        """Rebuild the chain of uplinks in one commit."""
        rules = [("UPLINKS", Rule(in_interface=device, target="FROM-UPLINK")) for device in sorted(set(devices))]
        await self._replace_chains(("UPLINKS",), rules)

    async def set_epochs(self, epochs: Iterable[int]) -> None:
        """Rebuild the chains that check the bridge's device group in one commit."""
        groups = tuple(epochs)  # A commit may be repeated.

        def change(table: Any) -> None:
            if self._is_reloaded(table):
                raise KernelError(EAGAIN, "iptables", "another program has changed the rules meanwhile")
            self._write_epochs(table, groups)

        await self._change_table("mangle", change)

    def _is_reloaded(self, mangle_table: Any) -> bool:
        """Return whether the chain REPAIR has lost the random comment that `ensure_base_rules` left in it."""
        return [_comment_of(rule) for rule in self._rules(mangle_table, "REPAIR")] != [self._repair_id]

    def _write_epochs(self, mangle_table: Any, epochs: Iterable[int]) -> None:
        groups = sorted({0, *epochs})
        for chain, option in (("FROM-BRIDGE", "src-group"), ("TO-BRIDGE", "dst-group")):
            rules = [Rule(matches=(("devgroup", option, str(group)),), target="RETURN") for group in groups]
            mangle_table.flush_entries(self._chain(chain))
            self._append(mangle_table, ((chain, rule) for rule in (*rules, Rule(target="DROP"))))

    async def remove_all(self) -> None:
        """Remove the node's chains, and the jumps to them, from all tables."""
        await self.set_isolation(None)
        await self._change_table("mangle", lambda table: self._remove_base(table, _mangle_base(self._config)))
        await self._change_table("nat", lambda table: self._remove_base(table, _nat_base(self._config)))
        await self._change_table("filter", lambda table: self._remove_base(table, _filter_base(self._config)))

    def close(self) -> None:
        """Stop the worker thread. The rules stay in place."""
        self._worker.shutdown()

    # The methods from here to `_read_mappings` run on the worker thread.

    def _chain(self, name: str) -> str:
        return f"{self._prefix}-{name}"

    def _table(self, name: str) -> Any:
        """Return a table with the kernel's current rules."""
        table = self._iptc.Table(name, autocommit=False)
        table.refresh()
        return table

    def _rules(self, table: Any, chain: str) -> list[Any]:
        name = self._chain(chain)
        return list(self._iptc.Chain(table, name).rules) if table.is_chain(name) else []

    def _append(self, table: Any, rules: Iterable[tuple[str, Rule]]) -> None:
        """Append rules to their chains. A tagged rule is skipped if one with the same tag and port exists."""
        for name, rule in rules:
            if rule.comment and any(_has_same_tag_and_port(existing, rule) for existing in self._rules(table, name)):
                continue
            self._iptc.Chain(table, self._chain(name)).append_rule(self._encode(rule, table))

    def _delete_tagged_rules(self, table: Any, chains: Iterable[str], comment: str) -> bool:
        has_changed = False
        for name in chains:
            for rule in self._rules(table, name):
                if _comment_of(rule) == comment:
                    self._iptc.Chain(table, self._chain(name)).delete_rule(rule)
                    has_changed = True
        return has_changed

    def _base_installer(self, base: _BaseRuleset) -> Callable[[Any], None]:
        def change(table: Any) -> None:
            for name in (*base.chains, *base.dynamic_chains):
                if not table.is_chain(self._chain(name)):
                    table.create_chain(self._chain(name))
            for name, rules in base.chains.items():
                table.flush_entries(self._chain(name))
                self._append(table, ((name, rule) for rule in rules))
            for hook, rule in base.hooks:
                chain = self._iptc.Chain(table, hook)
                targets = [_target_of(existing) for existing in chain.rules]
                if self._chain(rule.target) in targets:  # A saved jump may match a former subnet.
                    chain.replace_rule(self._encode(rule, table), targets.index(self._chain(rule.target)))
                else:
                    chain.insert_rule(self._encode(rule, table))

        return change

    def _remove_base(self, table: Any, base: _BaseRuleset) -> None:
        node_chains = [self._chain(name) for name in (*base.chains, *base.dynamic_chains)]
        for hook in {hook for hook, _ in base.hooks}:
            chain = self._iptc.Chain(table, hook)
            for rule in list(chain.rules):
                if _target_of(rule) in node_chains:
                    chain.delete_rule(rule)
        existing_chains = [name for name in node_chains if table.is_chain(name)]
        for name in existing_chains:
            table.flush_entries(name)
        for name in existing_chains:
            table.delete_chain(name)

    def _encode(self, rule: Rule, table: Any) -> Any:
        iptc_rule = self._iptc.Rule()
        if rule.protocol:
            iptc_rule.protocol = rule.protocol
        for attribute, value in (
            ("src", rule.source),
            ("dst", rule.destination),
            ("in_interface", rule.in_interface),
            ("out_interface", rule.out_interface),
        ):
            if value:
                setattr(iptc_rule, attribute, value)
        if rule.port:
            iptc_rule.create_match(rule.protocol).set_parameter("dport", str(rule.port))
        for name, option, value in rule.matches:
            match = iptc_rule.create_match(name)
            if option:
                match.set_parameter(option, value.split())
        if rule.comment:
            iptc_rule.create_match("comment").set_parameter("comment", rule.comment)
        is_node_chain = table.is_chain(self._chain(rule.target))
        target = iptc_rule.create_target(self._chain(rule.target) if is_node_chain else rule.target)
        for option, value in rule.target_options.items():
            target.set_parameter(option, value.split())
        return iptc_rule

    def _read_mappings(self) -> tuple[PortMapping, ...]:
        filters = self._table("filter")
        public_ports = {(_comment_of(rule), *_port_of(rule)) for rule in self._rules(filters, "PUBLIC")}
        host_rules = [(rule, None) for rule in self._rules(filters, "HOST-PORTS")]
        dnat_rules = self._rules(self._table("nat"), "PUBLISHED")
        pairs = [*host_rules, *((rule, IPv4Address(rule.target.to_destination)) for rule in dnat_rules)]
        mappings = []
        for rule, address in pairs:
            job_id, (protocol, number) = _comment_of(rule), _port_of(rule)
            is_public = (job_id, protocol, number) in public_ports
            mappings.append(
                PortMapping(job_id=job_id, protocol=protocol, port=number, address=address, is_public=is_public)
            )
        return tuple(sorted(mappings, key=lambda mapping: (mapping.job_id, mapping.protocol, mapping.port)))

    async def _run_on_worker(self, action: Callable[[], _T]) -> _T:
        def run_and_convert_errors() -> _T:
            try:
                return action()
            except (self._iptc.IPTCError, self._iptc.xtables.XTablesError, ValueError) as error:
                raise KernelError(EIO, "iptables", str(error)) from error

        return await asyncio.get_running_loop().run_in_executor(self._worker, run_and_convert_errors)

    async def _change_table(self, table_name: str, change: Callable[[Any], bool | None]) -> None:
        """Apply `change` to a table on the worker thread. If it returns False, nothing is committed."""
        await self._run_on_worker(lambda: self._commit(table_name, change))

    def _commit(self, table_name: str, change: Callable[[Any], bool | None]) -> None:
        """Apply and commit a change under the xtables lock, retrying if the table was modified concurrently."""
        failure = ""
        with _xtables_lock():
            for _ in range(_COMMIT_ATTEMPTS):
                table = self._table(table_name)
                if change(table) is False:
                    return
                expected_counts = self._rule_counts(table)
                try:
                    table.commit()
                except self._iptc.IPTCError as error:
                    failure = str(error)
                    continue
                if self._rule_counts(self._table(table_name)) != expected_counts:
                    raise KernelError(EBADMSG, "iptables", f"table {table_name} differs from what was committed")
                return
        raise KernelError(EAGAIN, "iptables", failure)

    def _rule_counts(self, table: Any) -> dict[str, int]:
        """Count the rules in each of the node's chains. A lost commit shows up as a different count."""
        names = [chain.name for chain in table.chains if chain.name.startswith(self._prefix + "-")]
        return {name: len(self._iptc.Chain(table, name).rules) for name in names}


@dataclass(frozen=True, kw_only=True)
class _BaseRuleset:
    """The base ruleset of one table.

    `chains` have fixed rules. `dynamic_chains` are filled at run time. `hooks` are the jumps from built-in chains.
    """

    chains: Mapping[str, tuple[Rule, ...]]
    dynamic_chains: tuple[str, ...]
    hooks: tuple[tuple[str, Rule], ...]


def _nat_base(config: NatConfig) -> _BaseRuleset:
    subnet, bridge = str(config.subnet), config.bridge
    masquerade = functools.partial(Rule, source=subnet, out_interface=f"!{bridge}", target="MASQUERADE")
    job_ports = {"to-ports": f"{JOB_SOURCE_PORTS[0]}-{JOB_SOURCE_PORTS[-1]}"}
    return _BaseRuleset(
        chains={
            "EGRESS": (
                masquerade(protocol="tcp", target_options=job_ports),
                masquerade(protocol="udp", target_options=job_ports),
                masquerade(),
                Rule(source=subnet, destination=subnet, out_interface=bridge, matches=_MATCH_DNAT, target="MASQUERADE"),
            ),
            "JOB-FORWARDS": (Rule(target="LISTENERS"), Rule(target="FORWARDS")),
            "FORWARDS": (Rule(target="SERVERS"), Rule(target="ACCEPT")),
        },
        dynamic_chains=("PUBLISHED", "LISTENERS", "SERVERS"),
        hooks=(
            ("PREROUTING", Rule(matches=_MATCH_LOCAL_DESTINATION, target="PUBLISHED")),
            ("OUTPUT", Rule(destination="!127.0.0.0/8", matches=_MATCH_LOCAL_DESTINATION, target="PUBLISHED")),
            ("POSTROUTING", Rule(target="EGRESS")),
            # Each hook is inserted at the top, so these precede PUBLISHED.
            ("PREROUTING", _forward_port_rule(config, "JOB-FORWARDS", in_interface=bridge)),
            ("OUTPUT", _forward_port_rule(config, "FORWARDS")),
        ),
    )


def _mangle_base(config: NatConfig, repair_id: str = "") -> _BaseRuleset:
    syn, options = (("tcp", "tcp-flags", "SYN,RST SYN"),), {"clamp-mss-to-pmtu": ""}
    clamp = functools.partial(Rule, protocol="tcp", matches=syn, target="TCPMSS", target_options=options)
    return _BaseRuleset(
        chains={
            "MSS": (clamp(in_interface=config.bridge), clamp(out_interface=config.bridge)),
            "REPAIR": (Rule(target="RETURN", comment=repair_id),),
        },
        dynamic_chains=("FROM-BRIDGE", "TO-BRIDGE"),
        hooks=(
            ("PREROUTING", Rule(in_interface=config.bridge, target="FROM-BRIDGE")),
            ("FORWARD", Rule(target="MSS")),
            ("POSTROUTING", Rule(out_interface=config.bridge, target="TO-BRIDGE")),
        ),
    )


def _forward_port_rule(config: NatConfig, target: str, in_interface: str = "") -> Rule:
    gateway, matches = f"{config.subnet[1]}/32", (("tcp", "dport", _port_range(config.forward_ports)),)
    return Rule(protocol="tcp", in_interface=in_interface, destination=gateway, matches=matches, target=target)


def _port_range(ports: range) -> str:
    return f"{ports[0]}:{ports[-1]}" if ports else "0"


def _filter_base(config: NatConfig) -> _BaseRuleset:
    return _BaseRuleset(
        chains={
            "FORWARD": (
                Rule(target="ISOLATE"),
                Rule(target="INTERNAL"),
                Rule(in_interface=config.bridge, target="FROM-JOBS"),
                Rule(out_interface=config.bridge, target="TO-JOBS"),
                Rule(target="UPLINKS"),
            ),
            "FROM-UPLINK": (
                Rule(matches=_MATCH_ESTABLISHED, target="RETURN"),
                Rule(matches=_MATCH_DNAT, target="RETURN"),
                Rule(target="DROP"),
            ),
            "INPUT": (
                Rule(in_interface=config.bridge, destination=f"{config.subnet[1]}/32", target="ISOLATE"),
                Rule(target="INTERNAL"),
                Rule(in_interface=config.bridge, target="TO-HOST"),
                Rule(in_interface="!lo", destination=f"{config.subnet[1]}/32", target="TO-GATEWAY"),
                Rule(in_interface="!lo", target="HOST-PORTS"),
                _peer_job_rule("tcp"),
                _peer_job_rule("udp"),
                *(Rule(in_interface="!lo", protocol="tcp", port=n, target="GUARD") for n in config.member_ports),
            ),
            "FROM-JOBS": _from_jobs_rules(config, _flow_limit_rule(config)),
            "TO-PEER": (*(Rule(protocol=n, target="ACCEPT") for n in ("tcp", "udp", "icmp")), Rule(target="DROP")),
            "REFUSE": _REJECT_RULES,
            "TO-GATEWAY": (*_ACCEPT_REPLY_RULES, Rule(target="DROP")),
            "TO-JOBS": (
                *_ACCEPT_REPLY_RULES,
                Rule(matches=_MATCH_DNAT, target="PUBLIC"),
                Rule(matches=_MATCH_DNAT, target="MEMBERS"),
                Rule(target="DROP"),
            ),
            "TO-HOST": _to_host_rules(config, _flow_limit_rule(config)),
            "GUARD": (
                *_ACCEPT_REPLY_RULES,
                Rule(in_interface=config.bridge, target="ACCEPT"),
                Rule(target="PUBLIC"),
                Rule(target="MEMBERS"),
                Rule(matches=(("addrtype", "src-type", "LOCAL"),), target="ACCEPT"),
                Rule(target="DROP"),
            ),
        },
        dynamic_chains=(
            *("PUBLIC", "MEMBERS", "HOST-PORTS", "METADATA", "ANTISPOOF"),
            *("STORE", "PEERS", "PEER-JOBS", "UPLINKS", "ISOLATE", "INTERNAL"),
        ),
        hooks=(("FORWARD", Rule(target="FORWARD")), ("INPUT", Rule(target="INPUT"))),
    )


def _flow_limit_rule(config: NatConfig) -> Rule:
    """Return the rule that drops packets from a source with too many flows. It must follow `_MATCH_ESTABLISHED`."""
    return Rule(matches=(("connlimit", "connlimit-above", str(config.flows_max)),), target="DROP")


def _peer_job_rule(protocol: Transport) -> Rule:
    """Return the rule that rejects new flows from the jobs of other members."""
    source_ports = (protocol, "sport", f"{JOB_SOURCE_PORTS[0]}:{JOB_SOURCE_PORTS[-1]}")
    matches = (source_ports, ("conntrack", "ctstate", "NEW"))
    return Rule(in_interface="!lo", protocol=protocol, matches=matches, target="PEER-JOBS")


def _from_jobs_rules(config: NatConfig, flow_limit: Rule) -> tuple[Rule, ...]:
    subnet, bridge = config.subnet, config.bridge
    return (
        Rule(matches=(("conntrack", "ctstate", "INVALID"),), target="DROP"),
        Rule(target="ANTISPOOF"),
        Rule(matches=_MATCH_ESTABLISHED, target="ACCEPT"),
        Rule(source=f"!{subnet}", target="DROP"),
        flow_limit,
        Rule(out_interface=bridge, matches=_MATCH_DNAT, target="ACCEPT"),
        Rule(out_interface=bridge, target="DROP"),
        *(Rule(destination=address, target=target) for address in METADATA_NETWORKS for target in ("METADATA", "DROP")),
        Rule(target="PEERS"),
        *(Rule(destination=str(network), target="REFUSE") for network in config.blocked_networks),
        Rule(target="ACCEPT"),
    )


def _to_host_rules(config: NatConfig, flow_limit: Rule) -> tuple[Rule, ...]:
    gateway = f"{config.subnet[1]}/32"
    store: tuple[Rule, ...] = ()
    if config.store is not None:
        address, number = config.store
        store = (Rule(protocol="tcp", port=number, destination=f"{address}/32", target="STORE"),)
    tcp_range: tuple[Rule, ...] = ()
    if ports := config.gateway_tcp_ports:
        in_range = (("tcp", "dport", f"{ports[0]}:{ports[-1]}"),)
        tcp_range = (Rule(protocol="tcp", matches=in_range, destination=gateway, target="ACCEPT"),)
    return (
        Rule(target="ANTISPOOF"),
        Rule(matches=_MATCH_ESTABLISHED, target="ACCEPT"),
        Rule(source=f"!{config.subnet}", target="DROP"),
        flow_limit,
        *(
            Rule(protocol=protocol, port=number, destination=gateway, target="ACCEPT")
            for number in config.gateway_ports
            for protocol in ("tcp", "udp")
        ),
        *tcp_range,
        *store,
        _forward_port_rule(config, "REFUSE"),
        Rule(target="HOST-PORTS"),
        Rule(protocol="icmp", matches=(("icmp", "icmp-type", "echo-request"),), target="ACCEPT"),
        Rule(target="REFUSE"),
    )


def _isolation_chains(config: NatConfig, rules: IsolationRules) -> dict[str, list[Rule]]:
    """Return the rules by chain. A granted packet continues in TO-HOST or FROM-JOBS, which never return."""
    bridge, gateway, tcp_ports = config.bridge, f"{config.subnet[1]}/32", config.gateway_tcp_ports
    members = [f"{address}/32" for address in sorted(rules.members)]
    gateway_ranges = [(tcp_ports[0], tcp_ports[-1])] if tcp_ports else []
    gateway_rules = [
        Rule(destination=gateway, protocol=protocol, port=port, target="RETURN")
        for port in config.gateway_ports
        for protocol in ("tcp", "udp")
    ]
    if config.store:
        store_address, store_port = config.store
        gateway_rules.append(Rule(destination=f"{store_address}/32", protocol="tcp", port=store_port, target="RETURN"))
    return {
        "ISOLATE": [
            Rule(matches=(("conntrack", "ctdir", "REPLY"),), target="RETURN"),
            Rule(destination=gateway, protocol="tcp", target="ISO-GATEWAY"),
            Rule(destination=f"!{gateway}", matches=(("conntrack", "ctorigdst", gateway),), target="ISO-DIALED"),
            *_port_rules("dports", rules.closed_ports, "ISO-CLOSED"),
        ],
        "INTERNAL": [
            Rule(source=f"{address}/32", matches=(("conntrack", "ctdir", "ORIGINAL"),), target=target)
            for target, addresses in (
                ("ISO-INTERNAL", rules.internal_addresses),
                ("ISO-OUTBOUND", rules.outbound_addresses),
            )
            for address in addresses
        ],
        "ISO-INTERNAL": [*gateway_rules, Rule(target="REFUSE")],
        "ISO-OUTBOUND": [
            *gateway_rules,
            Rule(matches=_MATCH_LOCAL_DESTINATION, target="REFUSE"),
            *(Rule(destination=f"{address}/32", target="REFUSE") for address in rules.cluster_addresses),
            Rule(destination=str(config.subnet), target="REFUSE"),
        ],
        "ISO-GATEWAY": _port_rules("dports", gateway_ranges, "ISO-GRANTS"),
        "ISO-CLOSED": [
            Rule(in_interface=bridge, out_interface=bridge, target="ISO-GRANTS"),
            *(Rule(in_interface=bridge, destination=member, target="ISO-GRANTS") for member in members),
            *(Rule(out_interface=bridge, source=member, target="ISO-PEER") for member in members),
        ],
        "ISO-PEER": [
            *(Rule(matches=(("conntrack", "ctorigdst", member),), target="RETURN") for member in members),
            *_port_rules("sports", [(JOB_SOURCE_PORTS[0], JOB_SOURCE_PORTS[-1])], "REFUSE"),
        ],
        "ISO-GRANTS": [
            *(
                Rule(source=f"{address}/32", target=f"ISO-{index}")
                for index, grant in enumerate(rules.grants)
                for address in grant.addresses
            ),
            Rule(target="REFUSE"),
        ],
        **{f"ISO-{index}": _port_rules("dports", grant.ports, "ISO-PASS") for index, grant in enumerate(rules.grants)},
        "ISO-PASS": [Rule(destination=gateway, target="TO-HOST"), Rule(target="FROM-JOBS")],
        **_forward_grant_chains(config, rules),
    }


def _forward_grant_chains(config: NatConfig, rules: IsolationRules) -> dict[str, list[Rule]]:
    """Return the chains that check a translated connection by the port that its client dialed."""

    def dialed(ports: str, target: str) -> Rule:
        return Rule(protocol="tcp", matches=(("conntrack", "ctorigdstport", ports),), target=target)

    chains = {"ISO-DIALED": [dialed(_port_range(config.forward_ports), "ISO-FORWARDS")], "ISO-FORWARDS": []}
    for index, grant in enumerate(rules.forward_grants):
        chains["ISO-FORWARDS"] += [Rule(source=f"{address}/32", target=f"ISO-F{index}") for address in grant.addresses]
        chains[f"ISO-F{index}"] = [dialed(f"{first}:{last}", "ISO-PASS") for first, last in grant.ports]
    chains["ISO-FORWARDS"].append(Rule(target="REFUSE"))
    return chains


def _port_rules(option: str, ranges: Iterable[tuple[int, int]], target: str) -> list[Rule]:
    """Return the TCP and UDP rules that match inclusive port ranges. `option` is `dports` or `sports`."""
    texts = [str(first) if first == last else f"{first}:{last}" for first, last in ranges]
    lists = [",".join(texts[i : i + _MULTIPORT_RANGES_MAX]) for i in range(0, len(texts), _MULTIPORT_RANGES_MAX)]
    return [
        Rule(protocol=protocol, matches=(("multiport", option, ports),), target=target)
        for ports in lists
        for protocol in ("tcp", "udp")
    ]


def _mapping_rules(mappings: Iterable[PortMapping]) -> dict[str, list[tuple[str, Rule]]]:
    """Return the (chain, rule) pairs for these port mappings by table, with the filter table first."""
    filters, nat = [], []
    for mapping in mappings:
        rule = functools.partial(Rule, protocol=mapping.protocol, port=mapping.port, comment=mapping.job_id)
        if mapping.is_public:
            filters.append(("PUBLIC", rule(target="ACCEPT")))
        if mapping.address is None:
            filters.append(("HOST-PORTS", rule(target="GUARD")))
        else:
            nat.append(("PUBLISHED", rule(target="DNAT", target_options={"to-destination": str(mapping.address)})))
    return {"filter": filters, "nat": nat}


def is_installed() -> bool:
    """Return whether python-iptables is installed, without importing it."""
    return importlib.util.find_spec("iptc") is not None


def is_active(name: str) -> bool:
    """Return whether legacy chains with this name exist, without creating the nat table as a side effect."""
    try:
        tables = Path("/proc/thread-self/net/ip_tables_names").read_text().split()
    except OSError:
        return False
    if "nat" not in tables:
        return False
    try:
        saved_table = subprocess.run(
            ["iptables-legacy-save", "-t", "nat"], capture_output=True, text=True, timeout=10, check=False
        ).stdout
    except (OSError, subprocess.TimeoutExpired):
        return False
    return any(line.startswith(f":{name.upper()}-") for line in saved_table.splitlines())


def _import_iptc() -> Any:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # python-iptables has invalid escape sequences in its source
        try:
            import iptc
            import iptc.xtables
        except ImportError as error:
            raise KernelError(EIO, "import", "iptc: install hostd[legacy]") from error
    if hasattr(iptc.xtables._lib_xtables, "xtables_strtoul_base"):
        _patch_option_lookup(iptc.xtables)
    return iptc


def _patch_option_lookup(xtables: Any) -> None:
    """Patch python-iptables to work with iptables 1.8.11, which added `base` to `struct xt_option_entry`.

    The library walks a C array of these structs with the old size, so it finds only the first option of each match, and
    most rules cannot be built. Release 1.2.0 has no fix and no public way to change the lookup. Replacing its private
    method is the only way to use the library there. Remove this function once upstream has fixed it.

    Source: include/xtables.h; python-iptables issue 353.
    """
    old_entry, ctypes = xtables.xt_option_entry, xtables.ct

    class NewEntry(old_entry):  # type: ignore[misc, valid-type]
        _fields_ = [("base", ctypes.c_uint)]

    def option_lookup(_: Any, entries: Any, name: bytes) -> Any:
        for entry in ctypes.cast(entries, ctypes.POINTER(NewEntry)):
            if not entry.name:
                return None
            if entry.name == name:
                return old_entry.from_address(ctypes.addressof(entry))
        return None

    xtables.xtables._option_lookup = option_lookup


@contextmanager
def _xtables_lock() -> Iterator[None]:
    """Hold the lock that `iptables -w` takes. This blocks, so call it only on the worker thread."""
    deadline_s = time.monotonic() + _LOCK_TIMEOUT_S
    with _XTABLES_LOCK_FILE.open("a") as file:
        while True:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError as error:
                if time.monotonic() > deadline_s:
                    raise KernelError(EAGAIN, "flock", str(_XTABLES_LOCK_FILE)) from error
                time.sleep(0.01)
        yield


def _comment_of(rule: Any) -> str:
    return next((str(match.comment) for match in rule.matches if match.name == "comment"), "")


def _port_of(rule: Any) -> tuple[Transport, int]:
    number = next(match.dport for match in rule.matches if match.name in ("tcp", "udp"))
    return rule.protocol, int(number)


def _target_of(rule: Any) -> str:
    return str(rule.target.name) if rule.target else ""


def _has_same_tag_and_port(existing: Any, rule: Rule) -> bool:
    return _comment_of(existing) == rule.comment and _port_of(existing) == (rule.protocol, rule.port)
