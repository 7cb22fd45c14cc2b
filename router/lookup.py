"""Look up the DNS records that decide whether an ACME CA can validate a name."""

from __future__ import annotations

import dns.asyncresolver
import dns.exception
import dns.resolver

from discovery.wire.errors import Unavailable

CHALLENGE_LABEL = "_acme-challenge"
LOOKUP_TIMEOUT_S = 5.0
_ALIAS_COUNT_MAX = 5


def create_resolver(server: tuple[str, int] | None) -> dns.asyncresolver.Resolver:
    """Return a resolver without a cache that queries `server` (address and port), or else those in resolv.conf."""
    resolver = dns.asyncresolver.Resolver(configure=server is None)
    if server:
        resolver.port, resolver.nameservers = server[1], [server[0]]
    resolver.lifetime = LOOKUP_TIMEOUT_S
    return resolver


async def records(name: str, record_type: str, server: tuple[str, int] | None) -> list[str]:
    """Return a name's records as lowercase text without a trailing dot. Raises `Unavailable`."""
    try:
        answer = await create_resolver(server).resolve(f"{name}.", record_type)
    except (dns.resolver.NXDOMAIN, dns.resolver.NoAnswer):
        return []
    except (dns.exception.DNSException, OSError) as error:
        outcome = "timed out" if isinstance(error, dns.exception.Timeout) else "failed"
        raise Unavailable(
            f"the DNS lookup of {name} ({record_type}) {outcome}", hint="check the domain's name servers and DNSSEC"
        ) from error
    return sorted(record.to_text().lower().removesuffix(".") for record in answer)


async def addresses(name: str, server: tuple[str, int] | None) -> tuple[str, ...]:
    """Return a name's IPv4 addresses, then its IPv6 addresses. Raises `Unavailable`."""
    return (*await records(name, "A", server), *await records(name, "AAAA", server))


def challenge_name(name: str) -> str:
    """Return the name of the TXT record that validates a host name or a wildcard (RFC 8555, section 8.4)."""
    return f"{CHALLENGE_LABEL}.{name.removeprefix('*.')}"


async def challenge_aliases(wildcard: str, server: tuple[str, int] | None) -> tuple[str, ...]:
    """Return the chain of CNAME targets of a wildcard's challenge record. Raises `Unavailable`."""
    chain, name = list[str](), challenge_name(wildcard)
    while len(chain) < _ALIAS_COUNT_MAX and (targets := await records(name, "CNAME", server)):
        # A wildcard CNAME record also answers for the challenge record, but only until that record exists.
        if targets == await records(f"*.{name.partition('.')[2]}", "CNAME", server):
            break
        chain.append(name := targets[0])
    return tuple(chain)
