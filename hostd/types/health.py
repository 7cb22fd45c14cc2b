"""The health check of a job's port."""

from __future__ import annotations

from typing import Literal

import msgspec

from discovery.wire.limits import LineStr, NameStr
from hostd.types.limits import ArgumentList


class HealthCheck(msgspec.Struct, frozen=True, kw_only=True):
    """The health check of a port.

    The kinds are:

    - `tcp`: healthy if a connection succeeds. If `requires_connection` is false, it suffices that a socket listens.
    - `udp`: healthy if a UDP socket is bound to the port. No datagram is sent.
    - `http`: healthy if a request for `path` returns a status below 400, or exactly `status` if that is set. `host` is
      the Host header and defaults to the job's address.
    - `https`: like `http`, over TLS. The check sends no secret, so it does not verify the certificate.
    - `http-any`: healthy once a request for `path` gets any HTTP response within `start_timeout_s`. After that, it
      behaves like `tcp`, and also fails if the job hangs. See `hostd.jobs.health`.
    - `command`: runs inside the job as the job's user. Healthy if it exits 0 within `timeout_s`. With
      `requires_connection`, the `tcp` check must pass first, because the command may only test localhost.
    - `none`: always healthy.

    hostd logs a warning for a job that is not healthy `start_timeout_s` after its start. With `kills_on_start_timeout`
    it kills the job, and the restart policy applies. It also kills a job whose port has been down for `down_timeout_s`,
    unless that is 0. Earlier downtime counts too, less the time for which the port has been healthy since.
    """

    kind: Literal["tcp", "udp", "http", "https", "http-any", "command", "none"] = "tcp"
    path: LineStr = "/"
    command: ArgumentList = ()
    interval_s: float = 2.0
    timeout_s: float = 2.0
    start_timeout_s: float | msgspec.UnsetType = msgspec.UNSET
    failures_until_down: int = 3
    kills_on_start_timeout: bool = False
    down_timeout_s: float = 0
    status: int | msgspec.UnsetType = msgspec.UNSET
    host: NameStr | msgspec.UnsetType = msgspec.UNSET
    requires_connection: bool | msgspec.UnsetType = msgspec.UNSET

    @property
    def is_default(self) -> bool:
        """Whether the check has only default settings, ignoring its start and down timeouts."""
        return self == HealthCheck(start_timeout_s=self.start_timeout_s, down_timeout_s=self.down_timeout_s)

    @property
    def is_passive(self) -> bool:
        """Whether the check only looks for the job's socket, and sends nothing to it."""
        return self.kind == "udp" or (self.kind == "tcp" and self.requires_connection is False)

    @property
    def effective_start_timeout_s(self) -> float:
        """`start_timeout_s`, or 30 seconds if it is not set."""
        return 30.0 if self.start_timeout_s is msgspec.UNSET else self.start_timeout_s
