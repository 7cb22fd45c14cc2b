"""The nftables NAT backend: a dedicated table with fixed rules, whose sets and maps hold the port mappings.

A packet needs one lookup, regardless of the number of mappings. This table cannot accept a packet that another table
drops. `netns.firewalls` handles that case.

Every packet to a non-public port is checked against `members`, not only the first packet of a connection. Removing a
member therefore also blocks its open connections.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from errno import EAGAIN, EEXIST, EINVAL, ENOENT
from ipaddress import IPv4Address
from typing import Any

from netns.errors import KernelError
from netns.events import ANY_TABLE, NftablesEvents
from netns.nat import (
    JOB_SOURCE_PORTS,
    METADATA_NETWORKS,
    AddressPolicy,
    IsolationRules,
    NatBackend,
    NatConfig,
    PortGrant,
    PortMapping,
    SocketAddress,
    Transport,
)
from netns.syscalls import Nftables

_BASE_RULESET = """
add table ip {name}
add map ip {name} published {{ type inet_proto . inet_service : ipv4_addr; }}
add map ip {name} forwards {{ type inet_service : ipv4_addr . inet_service; }}
add set ip {name} host_ports {{ type inet_proto . inet_service; }}
add set ip {name} public {{ type inet_proto . inet_service; }}
add set ip {name} members {{ type ipv4_addr; }}
add set ip {name} metadata_readers {{ type ipv4_addr; }}
add set ip {name} store_clients {{ type ipv4_addr; }}
add set ip {name} antispoof_macs {{ type ether_addr; }}
add set ip {name} antispoof_pairs {{ type ether_addr . ipv4_addr; }}
add set ip {name} flows {{ type ipv4_addr; size 65535; flags dynamic; }}
add set ip {name} uplinks {{ type ifname; }}
add chain ip {name} to_forwards
add chain ip {name} from_uplink
add chain ip {name} from_jobs
add chain ip {name} to_jobs
add chain ip {name} jobs_to_host
add chain ip {name} refuse
add chain ip {name} to_host_ports
add chain ip {name} prerouting {{ type nat hook prerouting priority dstnat; policy accept; }}
add chain ip {name} output {{ type nat hook output priority -100; policy accept; }}
add chain ip {name} postrouting {{ type nat hook postrouting priority srcnat; policy accept; }}
add chain ip {name} forwarding {{ type filter hook forward priority filter; policy accept; }}
add chain ip {name} input {{ type filter hook input priority filter; policy accept; }}
flush table ip {name}
add rule ip {name} to_forwards dnat ip addr . port to tcp dport map @forwards
add rule ip {name} to_forwards accept
add rule ip {name} prerouting iifname "{bridge}" ip daddr {gateway} tcp dport {forward_ports} jump to_forwards
add rule ip {name} output ip daddr {gateway} tcp dport {forward_ports} jump to_forwards
add rule ip {name} prerouting fib daddr type local dnat ip to meta l4proto . th dport map @published
add rule ip {name} output ip daddr != 127.0.0.0/8 fib daddr type local \
    dnat ip to meta l4proto . th dport map @published
add rule ip {name} postrouting ip saddr {subnet} oifname != "{bridge}" meta l4proto {{ tcp, udp }} \
    masquerade to :{job_ports}
add rule ip {name} postrouting ip saddr {subnet} oifname != "{bridge}" masquerade
add rule ip {name} postrouting ip saddr {subnet} ip daddr {subnet} oifname "{bridge}" ct status dnat masquerade
add rule ip {name} forwarding iifname "{bridge}" tcp flags syn tcp option maxseg size set rt mtu
add rule ip {name} forwarding oifname "{bridge}" tcp flags syn tcp option maxseg size set rt mtu
add rule ip {name} forwarding iifname "{bridge}" jump from_jobs
add rule ip {name} forwarding oifname "{bridge}" jump to_jobs
add rule ip {name} forwarding iifname @uplinks jump from_uplink
add rule ip {name} from_uplink ct state established,related return
add rule ip {name} from_uplink ct status dnat return
add rule ip {name} from_uplink drop
add rule ip {name} from_jobs ct state invalid drop
add rule ip {name} from_jobs ether saddr @antispoof_macs ether saddr . ip saddr != @antispoof_pairs drop
add rule ip {name} from_jobs ct state established,related accept
add rule ip {name} from_jobs ip saddr != {subnet} drop
add rule ip {name} from_jobs add @flows {{ ip saddr ct count over {flows_max} }} drop
add rule ip {name} from_jobs oifname "{bridge}" ct status dnat accept
add rule ip {name} from_jobs oifname "{bridge}" drop
add rule ip {name} from_jobs ip daddr {{ {metadata} }} ip saddr != @metadata_readers drop
{ports_closed_to_jobs}
add rule ip {name} from_jobs ip daddr @members meta l4proto {{ tcp, udp, icmp }} accept
add rule ip {name} from_jobs ip daddr @members drop
{blocked}
add rule ip {name} from_jobs accept
add rule ip {name} to_jobs ct direction reply accept
add rule ip {name} to_jobs ct state related accept
add rule ip {name} to_jobs ct status dnat meta l4proto . th dport @public accept
add rule ip {name} to_jobs ct status dnat ip saddr @members accept
add rule ip {name} to_jobs drop
add rule ip {name} input iifname "{bridge}" jump jobs_to_host
add rule ip {name} input ip daddr {gateway} ct direction reply ct status dnat accept
add rule ip {name} input iifname != "lo" ip daddr {gateway} drop
add rule ip {name} input iifname != "lo" meta l4proto . th dport @host_ports jump to_host_ports
add rule ip {name} input iifname != "lo" ct state new ip saddr @members meta l4proto {{ tcp, udp }} \
    th sport {job_ports} jump refuse
{member_ports}
add rule ip {name} jobs_to_host ether saddr @antispoof_macs ether saddr . ip saddr != @antispoof_pairs drop
add rule ip {name} jobs_to_host ct state established,related accept
add rule ip {name} jobs_to_host ip saddr != {subnet} drop
add rule ip {name} jobs_to_host add @flows {{ ip saddr ct count over {flows_max} }} drop
add rule ip {name} jobs_to_host ip daddr {gateway} meta l4proto {{ tcp, udp }} th dport {{ {gateway_ports} }} accept
{gateway_tcp_ports}
{store}
add rule ip {name} jobs_to_host ip daddr {gateway} tcp dport {forward_ports} jump refuse
add rule ip {name} jobs_to_host meta l4proto . th dport @host_ports accept
add rule ip {name} jobs_to_host icmp type echo-request accept
add rule ip {name} jobs_to_host jump refuse
add rule ip {name} refuse meta l4proto tcp reject with tcp reset
add rule ip {name} refuse reject
add rule ip {name} to_host_ports ct direction reply accept
add rule ip {name} to_host_ports ct state related accept
add rule ip {name} to_host_ports meta l4proto . th dport @public accept
add rule ip {name} to_host_ports ip saddr @members accept
add rule ip {name} to_host_ports fib saddr type local accept
add rule ip {name} to_host_ports drop
"""

# This is a separate table, so that rewriting the base rules never removes it, and no packet traverses it while unused.
_ISOLATION_RULESET = """
table ip {table} {{
    chain refuse {{
        meta l4proto tcp reject with tcp reset
        reject
    }}
    chain grants {{
        {grants}
        goto refuse
    }}
    chain forward_grants {{
        {forward_grants}
        goto refuse
    }}
    chain closed_ports {{
        iifname "{bridge}" oifname "{bridge}" goto grants
        iifname "{bridge}" ip daddr {{ {members} }} goto grants
        oifname "{bridge}" ip saddr {{ {members} }} th sport {job_ports} \
            ct original ip daddr != {{ {members} }} goto refuse
    }}
    chain outbound {{
        fib daddr type local goto refuse
        ip daddr {{ {cluster_addresses} }} goto refuse
        ip daddr {subnet} goto refuse
    }}
    chain forwarding {{
        type filter hook forward priority filter + 1; policy accept;
        ct direction original meta l4proto tcp ct original ip daddr {gateway} \
            ct original proto-dst {{ {forward_ports} }} goto forward_grants
        ct direction original meta l4proto {{ tcp, udp }} th dport {{ {closed_ports} }} jump closed_ports
        {internal}
    }}
    chain input {{
        type filter hook input priority filter + 1; policy accept;
        iifname "{bridge}" ct direction original ip daddr {gateway} tcp dport {gateway_tcp_ports} goto grants
        ip daddr {gateway} meta l4proto {{ tcp, udp }} th dport {{ {gateway_ports} }} accept
        {store}
        {internal}
    }}
}}
"""

# A dropped packet leaves no conntrack entry, so its retransmission is translated by the repaired rules.
_EPOCH_RULESET = """
table ip {table} {{
    chain from_jobs {{
        type filter hook prerouting priority raw; policy accept;
        iifname "{bridge}" iifgroup != {{ {groups} }} drop
    }}
    chain to_jobs {{
        type filter hook postrouting priority filter; policy accept;
        oifname "{bridge}" oifgroup != {{ {groups} }} drop
    }}
}}
"""

_INTERNAL_RULE = "ip saddr {{ {addresses} }} ct direction original goto refuse"
_OUTBOUND_RULE = "ip saddr {{ {addresses} }} ct direction original jump outbound"
_STORE_RULE = "add rule ip {name} jobs_to_host ip saddr @store_clients ip daddr {address} tcp dport {port} accept"
_GATEWAY_TCP_PORTS_RULE = "add rule ip {name} jobs_to_host ip daddr {gateway} tcp dport {first}-{last} accept"
_MEMBER_PORTS_RULE = 'add rule ip {name} input iifname != "lo" tcp dport {{ {ports} }} jump to_host_ports'
_BLOCKED_NETWORK_RULE = "add rule ip {name} from_jobs ip daddr {network} jump refuse"
_PORTS_CLOSED_TO_JOBS_RULE = (
    "add rule ip {name} from_jobs ip daddr @members tcp dport {{ {ports} }} reject with tcp reset"
)


class NftNat:
    """Implements `Nat` as the table `ip <name>`, in the network namespace of the thread that creates it."""

    backend: NatBackend = "nft"

    def __init__(self, config: NatConfig) -> None:
        self._config = config
        self._nft = Nftables()
        self._mappings_by_job: dict[str, tuple[PortMapping, ...]] = {}
        self._marker_table = f"{config.name}_marker"
        self._events: NftablesEvents | None = None
        self._was_changed = self._is_damaged = False

    def watch(self, on_change: Callable[[], None], on_iptables_change: Callable[[], None]) -> None:
        """Subscribe to nftables' notifications."""
        own_tables = {self._config.name + suffix for suffix in ("", "_isolation", "_epoch")}

        def dispatch(tables: set[str]) -> None:
            if tables & {*own_tables, ANY_TABLE}:
                self._was_changed = self._is_damaged = True
                on_change()
            if tables & {"filter", ANY_TABLE}:
                on_iptables_change()

        self._events = NftablesEvents(self._marker_table, dispatch)

    def _take_change(self) -> bool:
        """Return whether another program has changed the node's tables since the last call."""
        if self._events:
            self._events.read()
        was_changed, self._was_changed = self._was_changed, False
        return was_changed

    async def ensure_base_rules(self) -> None:
        """Rewrite the table's rules, preserving the elements of its sets.

        After another program's change, this closes the bridge until `set_epochs`. The rules masquerade, so a job would
        otherwise reach the other nodes before its restrictions are back.
        """
        name, store, ports_closed_to_jobs = self._config.name, self._config.store, self._config.ports_closed_to_jobs
        member_ports, tcp_ports = self._config.member_ports, self._config.gateway_tcp_ports
        ruleset = _BASE_RULESET.format(
            name=name,
            store=_STORE_RULE.format(name=name, address=store[0], port=store[1]) if store else "",
            ports_closed_to_jobs=_PORTS_CLOSED_TO_JOBS_RULE.format(
                name=name, ports=", ".join(map(str, ports_closed_to_jobs))
            )
            if ports_closed_to_jobs
            else "",
            member_ports=_MEMBER_PORTS_RULE.format(name=name, ports=", ".join(map(str, member_ports)))
            if member_ports
            else "",
            blocked="\n".join(
                _BLOCKED_NETWORK_RULE.format(name=name, network=network) for network in self._config.blocked_networks
            ),
            job_ports=f"{JOB_SOURCE_PORTS[0]}-{JOB_SOURCE_PORTS[-1]}",
            bridge=self._config.bridge,
            subnet=self._config.subnet,
            gateway=self._config.subnet[1],
            metadata=", ".join(METADATA_NETWORKS),
            gateway_ports=", ".join(map(str, self._config.gateway_ports)),
            gateway_tcp_ports=_GATEWAY_TCP_PORTS_RULE.format(
                name=name, gateway=self._config.subnet[1], first=tcp_ports[0], last=tcp_ports[-1]
            )
            if tcp_ports
            else "",
            forward_ports=_port_range(self._config.forward_ports),
            flows_max=self._config.flows_max,
        )
        self._take_change()
        marker = _delete_table_commands(self._marker_table)
        if self._is_damaged:
            ruleset += self._epoch_commands(())
        try:
            self._nft.run(marker + ruleset)
        except KernelError as error:
            if error.errno not in (EEXIST, EINVAL):
                raise
            # The existing table has incompatible set types. Replace it. The caller restores the mappings.
            self._nft.run(marker + _delete_table_commands(name) + ruleset)
        await self._reload()

    async def publish(self, mappings: Iterable[PortMapping]) -> None:
        """Add port mappings in one transaction.

        A port on the host network can be shared, so its mapping passes to the latest job. Mapping a port that is
        already translated to another address fails with EEXIST.
        """
        new_mappings = [m for m in mappings if m not in self._mappings_by_job.get(m.job_id, ())]
        if not new_mappings:
            return
        shared_ports = {(m.protocol, m.port) for m in new_mappings if m.address is None}
        existing_mappings = [m for job_mappings in self._mappings_by_job.values() for m in job_mappings]
        replaced_mappings = [m for m in existing_mappings if m.address is None and (m.protocol, m.port) in shared_ports]
        commands = [command for m in replaced_mappings for command in self._element_commands("delete", m)]
        self._nft.run(
            "\n".join([*commands, *(command for m in new_mappings for command in self._element_commands("add", m))])
        )
        for mapping in replaced_mappings:
            job_mappings = self._mappings_by_job[mapping.job_id]
            self._mappings_by_job[mapping.job_id] = tuple(m for m in job_mappings if m != mapping)
        self._cache_mappings(new_mappings)

    async def unpublish(self, job_id: str) -> None:
        """Delete a job's mappings. If another program changed the table, reload it and delete those that remain."""
        try:
            self._delete(self._mappings_by_job.get(job_id, ()))
        except KernelError as error:
            if error.errno != ENOENT:
                raise
            await self._reload()
            self._delete(self._mappings_by_job.get(job_id, ()))
        self._mappings_by_job.pop(job_id, None)

    def _delete(self, mappings: Iterable[PortMapping]) -> None:
        if commands := [command for m in mappings for command in self._element_commands("delete", m)]:
            self._nft.run("\n".join(commands))

    async def set_mappings(self, mappings: Iterable[PortMapping]) -> None:
        """Replace the elements of the ports' sets and map in one transaction."""
        new_mappings, name = list(mappings), self._config.name
        flushes = [f"flush map ip {name} published", f"flush set ip {name} host_ports", f"flush set ip {name} public"]
        additions = [command for m in new_mappings for command in self._element_commands("add", m)]
        self._nft.run("\n".join([*flushes, *additions]))
        self._mappings_by_job.clear()
        self._cache_mappings(new_mappings)

    async def mappings(self) -> tuple[PortMapping, ...]:
        """Reconstruct the port mappings from the table's sets and maps. An element without a comment is not ours."""
        public_elements = self._list_elements("set", "public")
        public_ports = {_protocol_and_port(element) for element in public_elements if "elem" in element}
        dnat_elements = [
            (element, IPv4Address(address)) for element, address in self._list_elements("map", "published")
        ]
        mappings = []
        for element, address in [
            *dnat_elements,
            *((element, None) for element in self._list_elements("set", "host_ports")),
        ]:
            if "elem" not in element:
                continue
            protocol, number = _protocol_and_port(element)
            mappings.append(
                PortMapping(
                    job_id=element["elem"]["comment"],
                    protocol=protocol,
                    port=number,
                    address=address,
                    is_public=(protocol, number) in public_ports,
                )
            )
        return tuple(sorted(mappings, key=lambda m: (m.job_id, m.protocol, m.port)))

    async def set_members(self, addresses: Iterable[IPv4Address]) -> None:
        """Replace the set of members in one transaction."""
        self._replace_sets({"members": [str(address) for address in sorted(set(addresses))]})

    async def members(self) -> frozenset[IPv4Address]:
        return frozenset(IPv4Address(element) for element in self._list_elements("set", "members"))

    async def set_policies(self, policies: Iterable[AddressPolicy]) -> None:
        """Replace the sets that implement per-address policies in one transaction."""
        sorted_policies = sorted(set(policies), key=lambda policy: policy.address)
        antispoof_policies = [policy for policy in sorted_policies if policy.mac]
        contents = {
            "metadata_readers": [str(policy.address) for policy in sorted_policies if policy.allow_metadata_access],
            "store_clients": [str(policy.address) for policy in sorted_policies if policy.allow_store_access],
            "antispoof_macs": [policy.mac for policy in antispoof_policies],
            "antispoof_pairs": [f"{policy.mac} . {policy.address}" for policy in antispoof_policies],
        }
        self._replace_sets(contents)

    async def set_isolation(self, rules: IsolationRules | None) -> None:
        """Replace the rules of the table `ip <name>_isolation` in one transaction, or delete it."""
        table, tcp_ports = f"{self._config.name}_isolation", self._config.gateway_tcp_ports
        if rules is None:
            self._nft.run(_delete_table_commands(table))
            return
        restrictions = [
            rule.format(addresses=", ".join(map(str, addresses)))
            for rule, addresses in (
                (_INTERNAL_RULE, rules.internal_addresses),
                (_OUTBOUND_RULE, rules.outbound_addresses),
            )
            if addresses
        ]
        ruleset = _ISOLATION_RULESET.format(
            internal="\n".join(restrictions),
            store="ip daddr {} tcp dport {} accept".format(*self._config.store) if self._config.store else "",
            subnet=self._config.subnet,
            gateway_ports=", ".join(map(str, self._config.gateway_ports)),
            table=table,
            grants=_grant_rules(rules.grants),
            forward_grants=_forward_grant_rules(rules.forward_grants),
            forward_ports=_port_range(self._config.forward_ports),
            bridge=self._config.bridge,
            members=", ".join(map(str, rules.members)),
            cluster_addresses=", ".join(map(str, rules.cluster_addresses)),
            job_ports=f"{JOB_SOURCE_PORTS[0]}-{JOB_SOURCE_PORTS[-1]}",
            closed_ports=_port_list(rules.closed_ports),
            gateway=self._config.subnet[1],
            gateway_tcp_ports=_port_range(tcp_ports),
        )
        self._nft.run(f"add table ip {table}\nflush table ip {table}\n{ruleset}")

    async def set_forwards(self, servers: Mapping[int, SocketAddress]) -> None:
        """Replace the map of forwards in one transaction."""
        elements = [f"{port} : {address} . {server_port}" for port, (address, server_port) in servers.items()]
        self._replace_sets({"forwards": elements}, kind="map")

    async def set_uplinks(self, devices: Iterable[str]) -> None:
        """Replace the set of uplinks in one transaction."""
        self._replace_sets({"uplinks": [f'"{device}"' for device in sorted(set(devices))]})

    async def set_epochs(self, epochs: Iterable[int]) -> None:
        """Replace the rules of the table `ip <name>_epoch` in one transaction."""
        if self._take_change():
            raise KernelError(EAGAIN, "nft", "another program has changed the rules meanwhile")
        self._nft.run(self._epoch_commands(epochs))
        self._is_damaged = False

    def _epoch_commands(self, epochs: Iterable[int]) -> str:
        table, groups = f"{self._config.name}_epoch", ", ".join(map(str, sorted({0, *epochs})))
        ruleset = _EPOCH_RULESET.format(table=table, bridge=self._config.bridge, groups=groups)
        return f"add table ip {table}\nflush table ip {table}\n{ruleset}"

    def _replace_sets(self, contents: dict[str, list[str]], kind: str = "set") -> None:
        commands = [f"flush {kind} ip {self._config.name} {name}" for name in contents]
        for name, elements in contents.items():
            if elements:
                commands.append(f"add element ip {self._config.name} {name} {{ {', '.join(elements)} }}")
        self._nft.run("\n".join(commands))

    async def remove_all(self) -> None:
        """Delete the tables."""
        await self.set_isolation(None)
        self._nft.run(_delete_table_commands(f"{self._config.name}_epoch") + _delete_table_commands(self._config.name))
        self._mappings_by_job.clear()

    def close(self) -> None:
        """Free the libnftables context. The rules stay in place."""
        if self._events:
            self._events.close()
            self._events = None
        self._nft.close()

    def _element_commands(self, verb: str, mapping: PortMapping) -> list[str]:
        table = f"{verb} element ip {self._config.name}"
        key = f"{mapping.protocol} . {mapping.port}"
        element = f'{key} comment "{mapping.job_id}"' if verb == "add" else key
        if mapping.address is None:
            commands = [f"{table} host_ports {{ {element} }}"]
        else:
            value = f" : {mapping.address}" if verb == "add" else ""
            commands = [f"{table} published {{ {element}{value} }}"]
        if mapping.is_public:
            commands.append(f"{table} public {{ {element} }}")
        return commands

    def _list_elements(self, kind: str, name: str) -> list[Any]:
        try:
            listing = self._nft.run(f"list {kind} ip {self._config.name} {name}")
        except KernelError as error:
            if error.errno == ENOENT:
                return []
            raise
        return [element for nft_object in _objects(listing, kind) for element in nft_object.get("elem", [])]

    async def _reload(self) -> None:
        self._mappings_by_job.clear()
        self._cache_mappings(await self.mappings())

    def _cache_mappings(self, mappings: Iterable[PortMapping]) -> None:
        for mapping in mappings:
            self._mappings_by_job[mapping.job_id] = (*self._mappings_by_job.get(mapping.job_id, ()), mapping)


def is_active(name: str) -> bool:
    """Return whether the table `ip <name>` exists. Returns False if nftables is unavailable."""
    try:
        nft = Nftables()
    except KernelError:
        return False
    try:
        return any(table["name"] == name for table in _objects(nft.run("list tables ip"), "table"))
    except KernelError:
        return False
    finally:
        nft.close()


def _delete_table_commands(table: str) -> str:
    # Add the table first, so that deleting it cannot fail. Older versions of nft lack `destroy`.
    return f"add table ip {table}\ndelete table ip {table}\n"


def _grant_rules(grants: Iterable[PortGrant]) -> str:
    return "\n".join(
        f"ip saddr {{ {', '.join(map(str, grant.addresses))} }} th dport {{ {_port_list(grant.ports)} }} accept"
        for grant in grants
    )


def _forward_grant_rules(grants: Iterable[PortGrant]) -> str:
    """Return one rule for each range of ports.

    nftables 1.0.6 lists a set of `ct` ports in a form that it cannot parse, so a saved ruleset would not load at boot
    (findings/nft-lists-ct-port-set-as-invalid-type.sh).
    """
    return "\n".join(
        f"ip saddr {{ {', '.join(map(str, grant.addresses))} }} "
        f"meta l4proto tcp ct original proto-dst {_port_list([ports])} accept"
        for grant in grants
        for ports in grant.ports
    )


def _port_range(ports: range) -> str:
    return _port_list([(ports[0], ports[-1])]) if ports else "0"


def _port_list(ranges: Iterable[tuple[int, int]]) -> str:
    return ", ".join(str(first) if first == last else f"{first}-{last}" for first, last in ranges)


def _objects(listing: str, kind: str) -> list[dict[str, Any]]:
    """Return the objects of one kind from libnftables' JSON."""
    return [entry[kind] for entry in json.loads(listing or '{"nftables": []}')["nftables"] if kind in entry]


def _protocol_and_port(element: Any) -> tuple[Transport, int]:
    protocol, number = element["elem"]["val"]["concat"]
    return protocol, number
