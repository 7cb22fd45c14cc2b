"""Log drains and the access log."""

from __future__ import annotations

from typing import Literal

import msgspec

from discovery.wire.limits import LineStr, Metadata, TextStr


class NewLogDrain(msgspec.Struct, frozen=True, kw_only=True):
    """A receiver of logs, at a `syslog+tls://`, `https://` or `http://` URL. `url` and `headers` are secret.

    If `ca_pem` is set, only that CA is trusted.
    """

    url: LineStr
    headers: Metadata = {}
    ca_pem: TextStr = ""


class LogDrainInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A log drain without its secrets. `errors` is by node. The counts are sums over all but the `missing_nodes`."""

    id: str
    url: str
    state: Literal["connecting", "connected", "failing"]
    errors: dict[str, str]
    missing_nodes: tuple[str, ...]
    sent_line_count: int
    pending_bytes: int
    dropped_bytes: int


class AccessLogSetting(msgspec.Struct, frozen=True, kw_only=True):
    """Whether the routers log an app's HTTP requests."""

    is_enabled: bool
