"""Forward each link of a job to the current instances of its service.

A link's host name has a virtual address in the job's /etc/hosts and in DNS. NAT rules in the job's own namespace
translate that address, so the traffic passes through no proxy, and the host's firewall treats it like any other.
While hostd or discovery is down, the last rules stay in effect.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from ipaddress import IPv4Address

from discovery.client import Services
from discovery.kit.backoff import Backoff
from discovery.kit.informer import InstanceInformer
from discovery.kit.supervisor import Supervisor
from discovery.types import Instance, InstanceEvent
from hostd.types.network import JobLink, link_addresses
from netns.nat import SocketAddress
from netns.redirect import Forwards, set_forwards

_BACKOFF = Backoff(min_s=1.0, max_s=5.0)
CONCURRENT_UPDATES_MAX = 8


@dataclass
class _LinkedJob:
    links: Sequence[JobLink]
    netns_fd: int
    installed: Forwards | None = None
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


def tcp_addresses(instances: Iterable[Instance]) -> list[SocketAddress]:
    """Return the sorted addresses of the TCP instances. Instances without an IPv4 address are skipped."""
    addresses = set()
    for instance in instances:
        with suppress(ValueError):
            if instance.protocol != "udp":
                addresses.add((IPv4Address(instance.host), instance.port))
    return sorted(addresses)


class LinkForwarder:
    """Maintains the NAT rules of this host's jobs with links. Without `services`, no service has instances."""

    def __init__(self, gateway: IPv4Address) -> None:
        self._gateway = gateway
        self.services: Services | None = None
        self._jobs: dict[str, _LinkedJob] = {}
        self._has_jobs = asyncio.Event()
        self._mark_outdated: Callable[[str], None] = lambda _: None

    def adopt(self, job_id: str, links: Sequence[JobLink], netns_fd: int) -> None:
        """Maintain the rules of a job from now on. The caller keeps ownership of `netns_fd`."""
        self._jobs[job_id] = _LinkedJob(links, os.dup(netns_fd))
        self._has_jobs.set()
        self._mark_outdated(job_id)

    async def apply(self, job_id: str, links: Sequence[JobLink], netns_fd: int) -> None:
        """Install the rules of a new job. Raises `OSError`, or `Unavailable` if discovery does not respond."""
        self.adopt(job_id, links, netns_fd)
        await self._update(job_id)

    def undo(self, job_id: str) -> None:
        """Release a job's namespace, and with it the rules. Safe to call twice, or without `apply`."""
        if job := self._jobs.pop(job_id, None):
            os.close(job.netns_fd)

    def route_aliases(self, job_id: str) -> dict[SocketAddress, int]:
        """Return the virtual addresses at which a job reaches internal routes, each with the route's port."""
        links = self._jobs[job_id].links if job_id in self._jobs else ()
        addresses = link_addresses(links)
        return {(addresses[link.hostname], link.port): link.internal_port for link in links if not link.service}

    def close(self) -> None:
        """Close all descriptors. The rules of running jobs stay in effect."""
        for job_id in list(self._jobs):
            self.undo(job_id)

    def start(self, supervisor: Supervisor) -> None:
        """Keep the rules current. Discovery is watched only after the first job with links has started."""
        queue = supervisor.queue("job links", self._update, concurrency=CONCURRENT_UPDATES_MAX, backoff=_BACKOFF)
        self._mark_outdated = queue.add
        for job_id in self._jobs:
            queue.add(job_id)
        if self.services is not None:
            informer = InstanceInformer(self.services, "", self._on_instance_event)
            supervisor.start("watch linked services", partial(self._watch, informer))

    async def _watch(self, informer: InstanceInformer) -> None:
        await self._has_jobs.wait()
        await informer.run()

    def _on_instance_event(self, event: InstanceEvent) -> None:
        for job_id, job in self._jobs.items():
            # An event without an instance ends the first snapshot, which does not report earlier removals.
            if event.instance is None or any(link.service == event.instance.service for link in job.links):
                self._mark_outdated(job_id)

    async def _update(self, job_id: str) -> None:
        if (job := self._jobs.get(job_id)) is None:
            return
        netns_fd = os.dup(job.netns_fd)  # `undo` may close the original at any await.
        try:
            async with job.lock:
                forwards = await self._resolve(job.links)
                if forwards != job.installed:
                    job.installed = None  # unknown if the next call fails
                    await set_forwards(netns_fd, forwards)
                    job.installed = forwards
        finally:
            os.close(netns_fd)

    async def _resolve(self, links: Sequence[JobLink]) -> Forwards:
        targets_by_service = {
            service: tcp_addresses(await self.services.instances(service) if self.services else ())
            for service in {link.service for link in links if link.service}
        }
        addresses = link_addresses(links)
        return {
            (addresses[link.hostname], link.port): (
                targets_by_service[link.service] if link.service else [(self._gateway, link.internal_port)]
            )
            for link in links
        }
