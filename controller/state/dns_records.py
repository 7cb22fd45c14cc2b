"""Find the DNS records that lead a host name to the cluster, and check them."""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import Collection, Sequence

from controller.model.routes import DnsCheck, DnsRecord, DomainSetup
from controller.state.certificates.acme.names import ineligibility
from controller.state.domains import PLACEHOLDER_DOMAINS, external_address
from discovery.client import Store
from discovery.wire.errors import Unavailable
from hostd.client import NodeRecords
from hostd.tables import FLOATING_ADDRESS
from router.routes import lookup_name
from router.settings import read_acme_settings

CHECK_TIMEOUT_S = 6.0
ADDRESSES_SHOWN_MAX = 16
_DOMAINS_WITHOUT_RECORDS = ("localhost", "sslip.io", "discoverd", *PLACEHOLDER_DOMAINS)
"""No user can create a record in these. A lookup under `discoverd` would also reveal the addresses of other apps."""
_WILDCARD_TEST_LABEL = "hostd-dns-check"


async def describe_domain(store: Store, name: str, *, checks_dns: bool) -> DomainSetup:
    """Return what a route's host name needs in order to be served with a public certificate."""
    nodes = await NodeRecords(store).list()
    node_addresses = sorted({external_address(node) for node in nodes if not node.is_superseded})
    floating = await FLOATING_ADDRESS.get(store)
    acme = await read_acme_settings(store)
    records = _needed_records(name, [floating.address] if floating else node_addresses)
    addresses = [ipaddress.ip_address(record.value) for record in records if record.type == "A"]
    return DomainSetup(
        records=records,
        has_private_address=any(not address.is_global for address in addresses),
        has_acme=bool(acme.cas),
        acme_obstacle=ineligibility(name, acme),
        check=await _check(name, records, node_addresses, acme.resolver) if checks_dns and records else None,
    )


def _needed_records(name: str, entrances: Sequence[str]) -> tuple[DnsRecord, ...]:
    """An entrance is an IPv4 address, or the name of a record that the hook of a floating address maintains."""
    is_provided = any(f".{name}".endswith(f".{domain}") for domain in _DOMAINS_WITHOUT_RECORDS)
    if is_provided or _is_ipv4_address(name) or name in entrances:
        return ()
    return tuple(
        DnsRecord(type="A" if _is_ipv4_address(entrance) else "CNAME", name=name, value=entrance)
        for entrance in entrances
    )


def _is_ipv4_address(name: str) -> bool:
    """No top-level domain is a number."""
    return name.rpartition(".")[2].isdecimal()


async def _check(
    name: str, records: Sequence[DnsRecord], node_addresses: Collection[str], resolver: tuple[str, int] | None
) -> DnsCheck:
    """Compare a name's addresses with the cluster's. This asks the resolver that decides about ACME orders."""
    own_addresses = set(node_addresses)  # Every node serves every app, even if there is a floating address.
    try:
        async with asyncio.timeout(CHECK_TIMEOUT_S):
            found = await lookup_name(name.replace("*", _WILDCARD_TEST_LABEL), resolver)
            for record in records:
                own_addresses.update(
                    [record.value] if record.type == "A" else await lookup_name(record.value, resolver)
                )
    except TimeoutError:
        return DnsCheck(state="failed", error=f"the DNS lookup of {name} timed out")
    except Unavailable as error:
        return DnsCheck(state="failed", error=error.message)
    if not found:
        return DnsCheck(state="missing")
    ipv4_addresses = {address for address in found if ipaddress.ip_address(address).version == 4}
    is_correct = bool(ipv4_addresses) and ipv4_addresses <= own_addresses
    return DnsCheck(
        state="correct" if is_correct else "elsewhere",
        addresses=found[:ADDRESSES_SHOWN_MAX],
        has_ipv6=len(ipv4_addresses) < len(found),
    )
