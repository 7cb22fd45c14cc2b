"""Publish the TXT records of DNS-01 challenges (RFC 8555, section 8.4), by RFC 2136 or through the operator's hook.

Tenants choose host names, but never the record that is written or the hook's arguments. `writable_record` returns only
the challenge record of a domain that the operator listed, or the target of that record's own CNAME.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

import dns.asyncquery
import dns.asyncresolver
import dns.exception
import dns.inet
import dns.message
import dns.rcode
import dns.tsig
import dns.update

from discovery import clock
from discovery.kit.process import run_process
from discovery.wire.errors import Unavailable
from router import lookup
from router.errors import DnsUpdateFailed, NameNotReady
from router.types import AcmeJobRequest, DnsHook, Rfc2136Server

log = logging.getLogger(__name__)
TTL_S = 30
HOOK_TIMEOUT_S = 300.0
UPDATE_TIMEOUT_S = 15.0
POLL_INTERVAL_S = 1.0
_RECORD_PATTERN = re.compile(r"[a-z0-9_][a-z0-9_.-]{0,252}")
_SETTINGS_HINT = "the operator can correct the settings with `hostd acme dns`"
DnsAction = Literal["present", "cleanup"]


def writable_record(wildcard: str, aliases: Sequence[str], domains: Sequence[str]) -> str:
    """Return the TXT record for a wildcard whose challenge record has the CNAME chain `aliases`.

    Raises:
        NameNotReady: The chain does not pass through the challenge record of one of the operator's `domains`.
    """
    chain, allowed = [lookup.challenge_name(wildcard), *aliases], [lookup.challenge_name(name) for name in domains]
    if set(chain).isdisjoint(allowed) or not _RECORD_PATTERN.fullmatch(chain[-1]):
        state = f"is a CNAME for {aliases[0]}" if aliases else "is not delegated to this cluster"
        hint = f"add the record `{chain[0]} CNAME {allowed[0]}`" if allowed else _SETTINGS_HINT
        raise NameNotReady(f"{chain[0]} {state}", hint=hint)
    return chain[-1]


class ChallengeRecords:
    """The operator's DNS provider. Hold `lock` from `publish` to `withdraw`, because some providers keep one value."""

    def __init__(self, request: AcmeJobRequest) -> None:
        self.lock = asyncio.Lock()
        self._settings = request.settings
        self._dns_port = request.dns_port

    async def publish(self, record: str, value: str) -> None:
        """Add a TXT value, and wait until the zone's name servers have it. Raises `DnsUpdateFailed`."""
        try:
            await self._change("present", record, value)
            await self._wait_for_propagation(record, value)
        except Unavailable as error:
            raise DnsUpdateFailed(error.message, hint=error.hint) from error

    async def withdraw(self, record: str, value: str) -> None:
        """Remove a TXT value. A failure is only logged, because a leftover value does no harm."""
        try:
            await self._change("cleanup", record, value)
        except Unavailable as error:
            log.warning("failed to remove the TXT record %s: %s", record, error.message)

    async def _change(self, action: DnsAction, record: str, value: str) -> None:
        provider = self._settings.dns_provider
        assert provider is not None
        if isinstance(provider, DnsHook):
            await _run_hook(provider, action, record, value)
        else:
            await self._update(provider, action, record, value)

    async def _zone(self, record: str) -> str:
        resolver = lookup.create_resolver(self._settings.resolver)
        try:
            zone = await dns.asyncresolver.zone_for_name(record, resolver=resolver)
        except (dns.exception.DNSException, OSError) as error:
            raise DnsUpdateFailed(f"cannot find the DNS zone of {record}", hint="check its name servers") from error
        return zone.to_text(omit_final_dot=True)

    async def _update(self, server: Rfc2136Server, action: DnsAction, record: str, value: str) -> None:
        key = dns.tsig.Key(server.key_name, server.secret, server.algorithm)
        update = dns.update.UpdateMessage(await self._zone(record), keyring=key)
        if action == "present":
            update.add(f"{record}.", TTL_S, "TXT", f'"{value}"')
        else:
            update.delete(f"{record}.", "TXT", f'"{value}"')
        is_address = dns.inet.is_address(server.host)
        reason = "it has no address"
        for address in (server.host,) if is_address else await lookup.addresses(server.host, self._settings.resolver):
            try:
                response = await dns.asyncquery.tcp(update, address, UPDATE_TIMEOUT_S, server.port)
            except (dns.exception.DNSException, OSError, EOFError) as error:
                reason = str(error) or type(error).__name__
                continue
            if response.rcode() == dns.rcode.NOERROR:
                return
            reason = dns.rcode.to_text(response.rcode())
        raise DnsUpdateFailed(f"DNS server {server.host} did not update {record}: {reason}", hint=_SETTINGS_HINT)

    async def _wait_for_propagation(self, record: str, value: str) -> None:
        """Query the name servers directly, because a resolver would cache the first negative answer."""
        resolver, timeout_s = self._settings.resolver, self._settings.propagation_timeout_s
        hosts = await lookup.records(await self._zone(record), "NS", resolver)
        addresses = [address for host in hosts for address in await lookup.addresses(host, resolver)]
        deadline_s = clock.monotonic_s() + timeout_s
        while True:
            answers = await asyncio.gather(*(self._has_value(address, record, value) for address in addresses))
            if True in answers and False not in answers:
                return
            if clock.monotonic_s() >= deadline_s:
                missing = ", ".join(address for address, answer in zip(addresses, answers, strict=True) if not answer)
                raise DnsUpdateFailed(
                    f"the TXT record {record} did not appear on its name servers ({missing}) within {timeout_s:g} s",
                    hint=_SETTINGS_HINT,
                )
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _has_value(self, address: str, record: str, value: str) -> bool | None:
        """Return whether a name server has the value, or `None` if it does not respond."""
        query = dns.message.make_query(record, "TXT")
        try:
            response, _ = await dns.asyncquery.udp_with_fallback(
                query, address, lookup.LOOKUP_TIMEOUT_S, self._dns_port
            )
        except (dns.exception.DNSException, OSError, EOFError):
            return None
        return any(item.to_text() == f'"{value}"' for rrset in response.answer for item in rrset)


async def _run_hook(hook: DnsHook, action: DnsAction, record: str, value: str) -> None:
    """Run the hook with the arguments of lego's `exec` provider. Tenants see errors, so these omit its output."""
    inherited = {name: text for name, text in os.environ.items() if name == "PATH" or name.lower().endswith("_proxy")}
    with tempfile.TemporaryDirectory() as directory:
        script = Path(directory, "hook")
        script.write_text(hook.script)
        script.chmod(0o700)
        command, env = (str(script), action, f"{record}.", value), inherited | hook.env
        try:
            process = await run_process(*command, timeout_s=HOOK_TIMEOUT_S, stdout=None, env=env, cwd=directory)
        except TimeoutError:
            raise DnsUpdateFailed(f"the DNS hook did not finish within {HOOK_TIMEOUT_S:g} s") from None
        except OSError as error:
            hint = "its first line must name an interpreter in the system image, such as /bin/sh or /usr/bin/python3"
            raise DnsUpdateFailed(f"the DNS hook did not start: {error.strerror}", hint=hint) from error
    if process.returncode:
        hint = "its output is in the log of the last `acme` job in `hostd ps -a`"
        raise DnsUpdateFailed(f"the DNS hook exited with status {process.returncode}", hint=hint)
