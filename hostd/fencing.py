"""Reject commands from a controller that is no longer the leader.

The fencing token of a leader is the ID of the lease that holds `CONTROLLER_LEADER`. The host checks
every token with a linearizable read of that key, like the sequencer check of Chubby (Burrows 2006, section 2.4).

The usual alternative is to store the highest token seen and reject lower ones. Checking the store is stronger:

- A host that has not been contacted by the new leader, such as the old leader's node, still rejects the old one.
- The host stores nothing, so the check survives a restart and works on a full disk.
- Tokens need no order, so a store that was restored to older data cannot lock out its next leader.
- A leader of another generation of the cluster holds its lease in another store, and is rejected too.

A host that cannot read the store rejects all commands that carry a token. It loses its lease within seconds anyway.

The start of a singleton also names the host's registration. Once that has expired, the leader starts the singleton on
another host, so a request that a partition has delayed must not take effect when this host returns.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from discovery.client import Store
from discovery.tables import INSTANCES
from discovery.wire.errors import Unavailable
from discovery.wire.http.server import Endpoint, EndpointHandler, RequestContext
from hostd.errors import StaleLeader
from hostd.tables import CONTROLLER_LEADER
from hostd.types.platform import HOST_SERVICE

log = logging.getLogger(__name__)
CHECK_TIMEOUT_S = 8.0
"""As long as a leader's term lasts without a renewal."""


class Fence:
    """The fencing check of one host."""

    def __init__(self, host_id: str, store_address: str) -> None:
        self._host_id = host_id
        self._store = Store(store_address)
        # Checks finish in the order of their reads, so an old leader's command is never admitted after the new
        # leader's.
        self._check_lock = asyncio.Lock()

    async def close(self) -> None:
        """Close the connections to the store."""
        await self._store.close()

    def protect(self, endpoints: Iterable[Endpoint]) -> list[Endpoint]:
        """Add the `fencing_token` parameter to every mutating endpoint. Operators send no token."""
        parameter = {"fencing_token": "the lease ID of the controller leader; any other is rejected"}
        parameter["registration"] = "the `created_index` of this host's service instance; any other is rejected"
        return [
            endpoint
            if endpoint.method == "GET"
            else replace(endpoint, handler=self._guard(endpoint.handler), query=endpoint.query | parameter)
            for endpoint in endpoints
        ]

    def _guard(self, handler: EndpointHandler) -> EndpointHandler:
        async def guarded(request: RequestContext) -> Any:
            token = request.query_int("fencing_token", 0, high=2**63)
            registration = request.query_int("registration", 0)
            if token or registration:
                await self.check(token, f"{request.method} {request.target}", registration)
            return await handler(request)

        return guarded

    async def check(self, token: int, command: str, registration: int = 0) -> None:
        """Verify that `token` belongs to the current leader, and that `registration` is current. 0 is not checked.

        Raises:
            StaleLeader: the token is another one.
            Unavailable: the registration has ended, or the store did not respond.
        """
        instance_key = INSTANCES.key(f"{HOST_SERVICE}/{self._host_id}")
        try:
            async with asyncio.timeout(CHECK_TIMEOUT_S), self._check_lock:
                leader = await self._store.get(CONTROLLER_LEADER.key())
                # This read comes last, because the lease may expire during any wait.
                instance = await self._store.get(instance_key) if registration else None
        except (TimeoutError, Unavailable) as error:
            raise Unavailable(
                f"node {self._host_id} cannot reach the store to check the controller's leadership",
                hint="run `hostd doctor`",
            ) from error
        if token and (leader is None or leader.lease != token):
            log.warning("rejected %s from a controller that is no longer the leader", command)
            raise StaleLeader(f"node {self._host_id} rejected {command}: this controller is no longer the leader")
        if registration and (instance is None or instance.create_revision != registration):
            raise Unavailable(f"node {self._host_id} has lost its lease since this job was placed on it")
