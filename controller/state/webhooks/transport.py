"""Send one HTTP request to a server that a user chose, without lending the user the controller's access (SSRF).

The name is resolved once, and that same address is checked and used. Redirects are not followed. No error quotes the
response, which could contain the token.
"""

from __future__ import annotations

import asyncio
import functools
import os
import secrets
import socket
import ssl
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from urllib.parse import SplitResult, urlsplit
from weakref import WeakValueDictionary

from controller.model.apps import App
from controller.model.errors import ForgeError
from controller.state.domains import external_address
from discovery.client import Store
from discovery.wire.http import outbound
from hostd.client import NodeRecords
from hostd.types.limits import MIB
from hostd.types.network import APP_PORTS

REQUEST_TIMEOUT_S = 10.0
RESPONSE_MAX_BYTES = 4 * MIB
TEAM_REQUESTS_MAX = 4
REFUSED_NETWORKS = ("0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3")
ROUTE_TABLE = Path("/proc/net/route")
_DEFAULT_PORTS = {"http": 80, "https": 443}


class ForgeTransport:
    """Sends the requests of all apps, and limits how many of one team run at a time."""

    def __init__(self, store: Store) -> None:
        self._nodes = NodeRecords(store)
        self._team_slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    async def send(self, app: App, url: str, headers: Mapping[str, str], body: bytes, method: str = "") -> bytes:
        """Send a request for an app, as `send_for` does."""
        return await self.send_for(app.team_id or app.id, url, headers, body, method)

    async def send_for(self, owner: str, url: str, headers: Mapping[str, str], body: bytes, method: str = "") -> bytes:
        """POST `body`, or GET if it is empty, unless there is a `method`. Requests of one `owner` share a limit.

        Return the body of a 2xx response, or raise `ForgeError`.
        """
        target, nodes = urlsplit(url), await self._nodes.list()
        if (target.hostname or "").rstrip(".").endswith(".discoverd"):  # Even the lookup would reveal a service.
            raise ForgeError(f"{target.hostname} is internal to the cluster; use the forge's public URL")
        node_addresses = {address for node in nodes for address in (node.address, external_address(node))}
        node_addresses |= _gateways()
        slots = self._team_slots.setdefault(owner, asyncio.Semaphore(TEAM_REQUESTS_MAX))
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S), slots:
                address, port = await _resolve(target.hostname or ""), target.port or _DEFAULT_PORTS[target.scheme]
                is_job_port = port in APP_PORTS or (address in node_addresses and port not in _DEFAULT_PORTS.values())
                if is_job_port or any(IPv4Address(address) in IPv4Network(item) for item in REFUSED_NETWORKS):
                    raise ForgeError(f"{address}:{port} is internal to the cluster; use the forge's public URL")
                return await _exchange(target, address, port, headers, body, method)
        except TimeoutError as error:
            raise ForgeError(f"{target.netloc} did not respond within {REQUEST_TIMEOUT_S:g} s") from error
        except ssl.SSLCertVerificationError as error:
            raise ForgeError(f"the certificate of {target.netloc} is not trusted ({error.verify_message})") from error
        except outbound.OversizedResponse as error:
            raise ForgeError(f"the forge's response is larger than {RESPONSE_MAX_BYTES // MIB} MiB") from error
        except (ValueError, outbound.MalformedResponse) as error:
            raise ForgeError(f"{target.netloc} is not an HTTP server") from error
        except OSError as error:
            reason = os.strerror(error.errno) if isinstance(error, ConnectionError) and error.errno else error.strerror
            reason = reason or str(error) or "the connection was closed"
            raise ForgeError(f"cannot reach {target.netloc}: {reason}") from error


def _gateways() -> set[str]:
    """Return this job's gateways, at which its node publishes every port too. See proc_net(5)."""
    _, *routes = map(str.split, ROUTE_TABLE.read_text().splitlines() or [""])
    return {str(IPv4Address(socket.ntohl(int(gateway, 16)))) for _, _, gateway, *_ in routes}


async def _resolve(host: str) -> str:
    """Return an IPv4 address. The lookup has its own thread, so that a slow name server occupies no shared one."""
    thread = ThreadPoolExecutor(1, thread_name_prefix="forge-dns")
    lookup = asyncio.get_running_loop().run_in_executor(thread, socket.gethostbyname_ex, host)
    thread.shutdown(wait=False)
    _, _, addresses = await lookup
    return secrets.choice(addresses)


@functools.cache
def _tls_context() -> ssl.SSLContext:
    return ssl.create_default_context()


async def _exchange(
    url: SplitResult, address: str, port: int, headers: Mapping[str, str], body: bytes, method: str
) -> bytes:
    tls, headers = _tls_context() if url.scheme == "https" else None, {"User-Agent": "hostd", **headers}
    async with (
        outbound.connect(address, port, tls, url.hostname) as streams,
        outbound.send(streams, url.geturl(), headers, body, max_bytes=RESPONSE_MAX_BYTES, method=method) as response,
    ):
        if (status := response.status) >= 300:
            raise ForgeError(f"{url.netloc} responded with status {status}{_likely_cause(status)}", status)
        return await response.aread()


def _likely_cause(status: int) -> str:
    if status < 400:
        return " (redirects are not followed; use the repository's current URL)"
    return {
        401: " (the token is missing, wrong or expired)",
        403: " (the token lacks a permission, or has reached a rate limit)",
        404: " (the URL or --forge is wrong, or the token lacks a permission)",
    }.get(status, "")
