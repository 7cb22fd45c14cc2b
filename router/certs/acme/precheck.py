"""Check that a CA's HTTP-01 request for a name would reach this cluster, without using up the CA's rate limits.

Behind NAT or a CDN, a name's addresses are not the nodes' addresses. The check therefore requests a random challenge
from each address. Tenants choose the names, so the request is fixed and bounded, and its response is never reported.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import os
import secrets
import ssl
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from discovery.wire.http import outbound
from router.errors import NameNotReady
from router.types import AcmeJobRequest

PROBE_TIMEOUT_S = 8.0
PROBED_ADDRESSES_MAX = 16
_RESPONSE_MAX_BYTES = 32 * 1024
_HTTPS_PORT = 443


class _ProbeFailure(NamedTuple):
    reason: str
    is_unreachable: bool = False
    lacks_local_ipv6: bool = False


async def check_addresses(name: str, addresses: Sequence[str], request: AcmeJobRequest, *, is_renewal: bool) -> None:
    """Raise `NameNotReady` unless the addresses lead to this cluster's routers.

    A renewal tolerates unreachable addresses as long as one works, so that a node that is down does not prevent it.
    """
    if not addresses:
        raise NameNotReady(f"{name} has no A or AAAA record", hint="add one with the public address of a node")
    has_private_ca = any(ca.ca_pem for ca in request.settings.cas)
    for address in addresses:
        parsed = ipaddress.ip_address(address)
        target = getattr(parsed, "ipv4_mapped", None) or parsed
        is_special = target.is_link_local or target.is_multicast or target.is_unspecified
        if is_special or not (target.is_global or has_private_ca):
            message = f"{name} points to {address}, which the CA cannot reach"
            raise NameNotReady(message, hint="use the public address of a node")
    addresses = addresses[:PROBED_ADDRESSES_MAX]
    outcomes = await asyncio.gather(*(_probe(name, address, request) for address in addresses))
    for address, failure in zip(addresses, outcomes, strict=True):
        if failure is None or failure.lacks_local_ipv6 or (failure.is_unreachable and is_renewal and None in outcomes):
            continue
        record_type = "AAAA" if ":" in address else "A"
        raise NameNotReady(
            f"{name} points to {address}, which {failure.reason}",
            hint=f"correct or remove that {record_type} record" + ", or open the port" * failure.is_unreachable,
        )


async def _probe(name: str, address: str, request: AcmeJobRequest) -> _ProbeFailure | None:
    token, port = secrets.token_urlsafe(32), request.http_port
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            status, body = await _get(name, address, port, token)
            if 300 <= status < 400:  # A CDN may redirect to HTTPS. A CA follows that without verifying the certificate.
                status, body = await _get(name, address, port := _HTTPS_PORT, token)
    except TimeoutError:
        return _ProbeFailure(f"does not respond on port {port}", is_unreachable=True)
    except (outbound.UnusableResponse, ssl.SSLError):
        return _ProbeFailure(f"is not this cluster: port {port} sent an invalid response")
    except OSError as error:
        reason = os.strerror(error.errno).lower() if error.errno else "connection closed"
        no_route = error.errno in (errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
        return _ProbeFailure(f"does not respond on port {port} ({reason})", True, no_route and ":" in address)
    if status == 200 and body.strip() == f"{token}.{request.settings.thumbprint}".encode():
        return None
    return _ProbeFailure(f"is not this cluster: it answered a test challenge wrongly (HTTP status {status})")


async def _get(name: str, address: str, port: int, token: str) -> tuple[int, bytes]:
    tls = None
    if port == _HTTPS_PORT:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    url, headers = f"http://{name}/.well-known/acme-challenge/{token}", {"User-Agent": "hostd", "Connection": "close"}
    async with (
        outbound.connect(address, port, tls, name) as streams,
        outbound.send(streams, url, headers, max_bytes=_RESPONSE_MAX_BYTES) as response,
    ):
        with suppress(outbound.OversizedResponse):
            return response.status, await response.aread()
    return response.status, b""
