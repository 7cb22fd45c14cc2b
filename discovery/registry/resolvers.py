"""Forward DNS queries to the host's name servers.

Servers are tried in the order of `/etc/resolv.conf`, each for `FORWARD_TIMEOUT_S`. A server that does not respond is
tried last for `DEMOTION_PERIOD_S`, so a dead first server does not delay every query. After SERVFAIL or REFUSED the
next server is tried. The error is returned only if no server succeeds.

To resist spoofing, each UDP query uses a new source port and a random ID. Responses to a different question are
ignored.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import random
import socket
import struct
from pathlib import Path

from discovery import clock

FORWARD_TIMEOUT_S = 2.0
DEMOTION_PERIOD_S = 30.0

_SERVFAIL, _REFUSED = 2, 5


class Resolvers:
    """The host's name servers, excluding `local_address`. The file is reloaded when it changes."""

    def __init__(self, file: Path, local_address: str, *, port: int = 53) -> None:
        self._file = file
        self._local_address = local_address
        self._port = port
        self._mtime_s = 0.0
        self._servers: list[str] = []
        self._demoted_until_s: dict[str, float] = {}

    def servers(self) -> list[str]:
        """Return the server addresses in file order, with recently unresponsive servers last."""
        try:
            mtime_s = self._file.stat().st_mtime
            if mtime_s != self._mtime_s:
                self._servers = self._read_resolv_conf()
                self._mtime_s = mtime_s
                self._demoted_until_s.clear()
        except OSError:
            pass  # The file may be missing temporarily. Keep the known servers.
        now_s = clock.monotonic_s()
        return sorted(self._servers, key=lambda server: self._demoted_until_s.get(server, 0.0) > now_s)

    async def forward(self, raw: bytes, *, is_udp: bool) -> bytes | None:
        """Forward a query and return the best response, or `None` if no server responded."""
        send_query = _query_udp if is_udp else _query_tcp
        error_response: bytes | None = None
        for server in self.servers():
            try:
                async with asyncio.timeout(FORWARD_TIMEOUT_S):
                    response = await send_query(raw, server, self._port)
            except (OSError, TimeoutError, asyncio.IncompleteReadError):
                self._demoted_until_s[server] = clock.monotonic_s() + DEMOTION_PERIOD_S
                continue
            if len(response) >= 12 and response[3] & 0x0F not in (_SERVFAIL, _REFUSED):
                return response
            error_response = error_response or response
        return error_response

    def _read_resolv_conf(self) -> list[str]:
        servers = []
        for line in self._file.read_text(errors="replace").splitlines():
            fields = line.split()
            if len(fields) >= 2 and fields[0] == "nameserver" and fields[1] != self._local_address:
                with contextlib.suppress(ValueError):
                    ipaddress.ip_address(fields[1].partition("%")[0])
                    servers.append(fields[1])
        return list(dict.fromkeys(servers))


class _ResponseProtocol(asyncio.DatagramProtocol):
    """Waits for the datagram that answers one query, and ignores all others."""

    def __init__(self, raw: bytes) -> None:
        self._query = raw
        self.response: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        if _is_response_to(self._query, data) and not self.response.done():
            self.response.set_result(data)

    def error_received(self, exc: Exception) -> None:
        if not self.response.done():
            self.response.set_exception(exc)
            self.response.exception()  # Mark it as retrieved, because the caller may have timed out.


def _is_response_to(query: bytes, data: bytes) -> bool:
    """Return whether a datagram matches the query's ID and question."""
    if len(data) < 12 or data[:2] != query[:2] or not data[2] & 0x80:
        return False
    if data[4:6] == b"\0\0":
        return data[3] & 0x0F != 0  # An error response may omit the question.
    question_end_bytes = 12
    while question_end_bytes < len(query) and query[question_end_bytes]:
        question_end_bytes += query[question_end_bytes] + 1
    question_end_bytes += 5
    return data[12:question_end_bytes].lower() == query[12:question_end_bytes].lower()


async def _query_udp(raw: bytes, server: str, port: int) -> bytes:
    loop = asyncio.get_running_loop()
    query = random.SystemRandom().randbytes(2) + raw[2:]
    family = socket.AF_INET6 if ":" in server else socket.AF_INET
    transport, protocol = await loop.create_datagram_endpoint(
        lambda: _ResponseProtocol(query), remote_addr=(server, port), family=family
    )
    try:
        transport.sendto(query)
        return raw[:2] + (await protocol.response)[2:]
    finally:
        transport.close()


async def _query_tcp(raw: bytes, server: str, port: int) -> bytes:
    reader, writer = await asyncio.open_connection(server, port)
    try:
        writer.write(struct.pack(">H", len(raw)) + raw)
        return await reader.readexactly(struct.unpack(">H", await reader.readexactly(2))[0])
    finally:
        writer.close()
