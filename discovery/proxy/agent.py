"""The gateway of an agent: keys come from its copy, everything about leases and members from the members.

Serializable reads, watches and services are answered here, also while no member answers; everything else is passed on,
with the agent's own certificate, once the caller's role allows it. `daemon` makes and runs it.
"""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from prometheus_client.core import CounterMetricFamily, Metric

from discovery.etcd import api, replies
from discovery.etcd import requests as shapes
from discovery.etcd.access import Role, permission_denied
from discovery.etcd.gateway import Gateway
from discovery.etcd.maintenance import MaintenanceApi
from discovery.proxy.mirror import OWN_WRITES_S, Mirror
from discovery.proxy.upstream import Upstream
from discovery.registry.services import Directory, Services
from discovery.store.operations import RangeRequest, StateSnapshot
from discovery.store.watches import WatchRegistry
from discovery.types import StoreStatus
from discovery.wire.tls import identity as roles

_CHANGES = ("grant", "revoke", "compaction", "add", "remove", "update", "promote")


class AgentGateway(Gateway):
    """etcd's endpoints over a copy."""

    def __init__(self, mirror: Mirror, upstream: Upstream) -> None:
        super().__init__(mirror, None)
        self._mirror = mirror
        self._upstream = upstream
        for path in list(self.handlers):
            room, _, verb = path.split("/", 2)[2].rpartition("/")
            if room in ("lease", "kv/lease", "maintenance", "cluster/member") or verb == "compaction":
                self._pass_on(path, is_lease=room in ("lease", "kv/lease"), is_change=verb in _CHANGES)

    def _check_lease(self, verb: str, raw: bytes, role: Role) -> None:
        if verb == "leases":
            role.check_range(b"\0", b"\0")  # of everybody: as good as reading everything
        elif verb in ("revoke", "timetolive"):
            role.check_lease(self._mirror.state.lease_keys(shapes.decode(raw, shapes.LeaseJson).ID))
        else:
            role.check_lease()

    def _pass_on(self, path: str, *, is_lease: bool, is_change: bool) -> None:
        asked = "/v3/" + path.split("/", 2)[2]

        async def ask(raw: bytes, role: Role) -> bytes:
            if is_lease:
                self._check_lease(path.rpartition("/")[2], raw, role)
            elif is_change:
                role.check_operator()
            elif not (role.may_operate or role.name == roles.HOST):
                raise permission_denied()
            answer = await self._upstream.ask(asked, raw or b"{}", is_change=is_change)
            if is_change:
                revision = replies.decode(answer, replies.Reply).header.revision
                await self._mirror.wait_revision(revision, OWN_WRITES_S)
            return answer

        self.handlers[path] = ask


@dataclass(frozen=True)
class Agent:
    """The parts of a daemon that has a copy of the store."""

    upstream: Upstream
    mirror: Mirror
    watches: WatchRegistry
    directory: Directory
    services: Services
    gateway: AgentGateway

    @classmethod
    def make(cls, addresses: Sequence[str], name: str, tls: ssl.SSLContext | None = None) -> Agent:
        """Put the parts together."""
        upstream = Upstream(addresses, tls)
        mirror = Mirror(upstream, name)
        watches, directory = WatchRegistry(mirror.state), Directory(mirror.state)
        mirror.on_applied(directory.on_applied)
        mirror.on_applied(watches.on_applied)
        mirror.on_reset(directory.on_reset)
        mirror.on_reset(lambda _: watches.close())  # their clients connect again, and read the present state
        services = Services(mirror, directory, watches)
        return cls(upstream, mirror, watches, directory, services, AgentGateway(mirror, upstream))

    def application(self) -> Any:
        """Return the HTTP application."""
        etcd = api.EtcdApi(self.gateway, self.mirror, self.watches)
        operating = MaintenanceApi(self.status, self._image, self._metrics)
        return api.make_application(etcd, api.ServicesApi(self.services, self.directory), operating)

    def status(self) -> StoreStatus:
        """Return the agent's status."""
        state, (services, instances) = self.mirror.state, self.directory.counts()
        return StoreStatus(
            member_id=self.mirror.member_id,
            role="agent",
            term=self.mirror.term,
            revision=state.revision,
            compacted_revision=state.compacted,
            keys=state.key_count,
            history_events=state.history_events,
            history_bytes=state.history_bytes,
            watches=self.watches.count,
            services=services,
            instances=instances,
            follows=self.upstream.address,
            is_connected=self.mirror.is_connected,
        )

    async def _image(self) -> tuple[StateSnapshot, int, int]:
        """Return what lasts: leases, and keys that belong to one, are the members' business."""
        everything = RangeRequest(key=b"\0", range_end=b"\0")
        await self.mirror.catch_up()
        state = self.mirror.state
        lasting = [record for record in state.read(everything).records if not record.lease]
        return StateSnapshot(state.revision, state.revision + 1, [], lasting, []), state.revision, self.mirror.term

    def _metrics(self) -> list[Metric]:
        mirror = self.mirror
        return [
            CounterMetricFamily("discovery_agent_snapshots_total", "Full copies of the store.", mirror.resyncs),
            CounterMetricFamily("discovery_agent_failures_total", "Failures to follow a member.", mirror.failures),
        ]

    async def run(self) -> None:
        """Follow the members until cancelled."""
        try:
            await self.mirror.run()
        finally:
            await self.upstream.close()
