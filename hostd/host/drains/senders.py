"""Encode log lines and send them to a receiver, by syslog over TLS or by HTTP.

A receiver is untrusted. Its responses are bounded and never appear in an error, and neither do the drain's credentials.
"""

from __future__ import annotations

import asyncio
import base64
import functools
import re
import ssl
from abc import ABC, abstractmethod
from contextlib import suppress
from datetime import UTC, datetime
from urllib.parse import unquote_to_bytes, urlsplit

import msgspec

from discovery.wire.keepalive import is_peer_dead
from hostd.host.drains.destinations import DrainDialer
from hostd.types.logs import LOG_DRAIN_PORTS, LogDrain, LogLine

_CONNECT_TIMEOUT_S = 10.0
_REQUEST_TIMEOUT_S = 30.0
_LIVENESS_INTERVAL_S = 5.0
_RESPONSE_MAX_BYTES = 64 * 1024
_REJECTED_BATCH_STATUSES = (400, 413, 422)
_STREAM_NAMES = ("platform", "stdout", "stderr")
_PRIORITIES = (13, 14, 11)
"""By stream: the facility `user` with the severities notice, informational and error (RFC 5424, section 6.2.1)."""


class BatchRejected(Exception):
    """The receiver refused the content of a batch, so sending it again cannot succeed."""


class DrainSender(ABC):
    """One connection to a drain's receiver, which is opened on demand."""

    def __init__(self, drain: LogDrain, dialer: DrainDialer, node: str) -> None:
        self._drain = drain
        self._url = urlsplit(drain.url)
        self._dialer = dialer
        self._node = node
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    @abstractmethod
    def encode(self, line: LogLine) -> bytes:
        """Return the message for one line."""

    @abstractmethod
    async def send(self, messages: list[bytes]) -> None:
        """Send a batch. Raises `BatchRejected`, or `OSError`, after which the caller must call `close`."""

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Return the connection, replacing it if the receiver has closed it. Raises `OSError`."""
        if self._streams is None or self._streams[0].at_eof() or self._streams[1].is_closing():
            self.close()
            host, scheme = self._url.hostname or "", self._url.scheme
            tls = None if scheme == "http" else _tls_context(self._drain.ca_pem)
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                sock = await self._dialer.connect(host, self._url.port or LOG_DRAIN_PORTS[scheme])
                self._streams = await asyncio.open_connection(sock=sock, ssl=tls, server_hostname=host if tls else None)
        return self._streams

    def close(self) -> None:
        """Close the connection without waiting for the receiver."""
        if self._streams is not None:
            self._streams[1].transport.abort()
            self._streams = None


class SyslogSender(DrainSender):
    """Sends RFC 5424 messages in the frames of RFC 5425, section 4.3."""

    def encode(self, line: LogLine) -> bytes:
        origin = _syslog_origin(self._node, line.labels.get("app_name", ""), line.job_id, line.labels.get("type", ""))
        message = f"<{_PRIORITIES[line.stream]}>1 {_timestamp(line.timestamp)} {origin} - {line.text}".encode()
        return b"%d %b" % (len(message), message)

    async def send(self, messages: list[bytes]) -> None:
        """Wait for as long as the receiver is alive. Reconnecting would lose the buffered, unacknowledged lines."""
        _, writer = await self.connect()
        writer.write(b"".join(messages))
        while not writer.is_closing() and not is_peer_dead(writer.get_extra_info("socket")):
            with suppress(TimeoutError):
                async with asyncio.timeout(_LIVENESS_INTERVAL_S):
                    return await writer.drain()
        raise ConnectionError("the connection was lost")


class HttpSender(DrainSender):
    """Posts each batch as a JSON array. Redirects are not followed."""

    def encode(self, line: LogLine) -> bytes:
        return msgspec.json.encode(
            {
                "timestamp": _timestamp(line.timestamp),
                "app": line.labels.get("app_name", ""),
                "type": line.labels.get("type", ""),
                "job": line.job_id,
                "node": self._node,
                "stream": _STREAM_NAMES[line.stream],
                "sequence": line.sequence,
                "message": line.text,
            }
        )

    async def send(self, messages: list[bytes]) -> None:
        from discovery.wire.http import outbound  # Most nodes have no HTTP drain.

        url, headers, body = self._drain.url, self._headers(), b"[%b]" % b",".join(messages)
        try:
            async with (
                asyncio.timeout(_REQUEST_TIMEOUT_S),
                outbound.send(await self.connect(), url, headers, body, max_bytes=_RESPONSE_MAX_BYTES) as response,
            ):
                with suppress(outbound.OversizedResponse):
                    await response.aread()
        except outbound.UnusableResponse:
            raise ConnectionError("the receiver sent no valid HTTP response") from None
        if not 200 <= (status := response.status) < 300:
            error_class = BatchRejected if status in _REJECTED_BATCH_STATUSES else ConnectionError
            raise error_class(f"the receiver responded with status {status}")

    def _headers(self) -> dict[str, str]:
        login, _, host = self._url.netloc.rpartition("@")
        headers = {"host": host, "content-type": "application/json"}
        if login:
            credentials = unquote_to_bytes(login if ":" in login else f"{login}:")
            headers["authorization"] = f"Basic {base64.b64encode(credentials).decode()}"
        return headers | {name.lower(): value for name, value in self._drain.headers.items()}


@functools.lru_cache(maxsize=16)
def _tls_context(ca_pem: str) -> ssl.SSLContext:
    """Return a context that trusts only `ca_pem`, or the host's CAs if that is empty."""
    context = ssl.create_default_context(cadata=ca_pem or None)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # Python 3.13 sets it, which rejects many private CAs.
    return context


@functools.lru_cache(maxsize=1)
def _timestamp(time_s: float) -> str:
    return f"{datetime.fromtimestamp(time_s, UTC):%Y-%m-%dT%H:%M:%S.%fZ}"


@functools.lru_cache(maxsize=1)
def _syslog_origin(node: str, app: str, job_id: str, type: str) -> str:
    """Return the fields HOSTNAME, APP-NAME, PROCID and MSGID."""
    return " ".join(re.sub("[^!-~]", "_", field) or "-" for field in (node[:255], app[:48], job_id[:128], type[:32]))
