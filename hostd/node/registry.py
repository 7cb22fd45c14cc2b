"""Keep this host's service instances registered in discovery, under one lease that hostd renews.

`register` and `deregister` change the desired state. `run` reconciles discovery with it, also after a lost lease or an
outage. A restarted hostd takes a new lease, registers the running instances under it, and only then revokes the old
lease. Running instances therefore never disappear from discovery, and dead ones do.

Once the lease has expired, other hosts may start this host's singleton jobs. Singletons are therefore fenced: the
spawner kills them shortly before the lease expires, unless hostd reports a renewal. This also works if hostd hangs or
has died.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence

from discovery.client import Services, Store
from discovery.errors import LeaseNotFound
from discovery.types import Instance
from discovery.wire import clock
from discovery.wire.errors import Invalid, ServiceError, Unavailable

log = logging.getLogger(__name__)

LEASE_TTL_S = 10
FENCE_AFTER_S = 8.0
"""The time from the last renewal until singletons are killed."""
_RENEW_INTERVAL_S = 3.0
_RETRY_DELAY_S = 0.25
_REQUEST_TIMEOUT_S = 2.0
_WARN_AFTER_S = 3.0
"""A warning is logged once discovery has been unreachable for this long. Discovery starts in about a second."""


class Registry:
    """The registry interface. This base class serves hosts without discovery, where registration does nothing."""

    last_error = ""
    """The error from the latest attempt to renew the lease or to register an instance. Empty after a success."""

    def register_nowait(self, instance: Instance) -> None:
        """Request the registration of an instance without waiting for it."""

    async def register(self, instance: Instance) -> None:
        """Register an instance, and return once it can be looked up."""

    async def deregister(self, service: str, instance_id: str, *, timeout_s: float = 2.0) -> None:
        """Deregister an instance. After `timeout_s`, return and keep retrying in the background."""

    async def instances(self, service: str) -> Sequence[Instance]:
        """Return the instances of a service on all hosts, or none if discovery is unreachable."""
        return ()

    async def fence(self) -> None:
        """Arm the fence for all singletons, even one about to start. Raises `Unavailable` if none may run now."""


class DiscoveryRegistry(Registry):
    """The registry of a host that runs discovery."""

    def __init__(
        self,
        address: str,
        *,
        old_lease: int,
        save_lease: Callable[[int], Awaitable[None]],
        kill_after: Callable[[float], Awaitable[None]] | None = None,
    ) -> None:
        """Create a registry. `kill_after(delay_s)` sets or resets the timer that kills all singletons."""
        self._store = Store(address, timeout_s=_REQUEST_TIMEOUT_S)
        self._services = Services(address, timeout_s=_REQUEST_TIMEOUT_S)
        self._save_lease = save_lease
        self._old_lease = old_lease
        self._lease = 0
        self._kill_after = kill_after
        self._fence_at_s = 0.0
        self._desired_instances: dict[tuple[str, str], Instance] = {}
        self._pending_deregistrations: dict[tuple[str, str], None] = {}
        self._registered_keys: set[tuple[str, str]] = set()
        self._change_event = asyncio.Event()
        self._progress_event = asyncio.Event()
        self._is_leaving = False

    async def close(self) -> None:
        """Close the connections. The lease stays, so that a restarted hostd can replace it without a gap."""
        await self._services.close()
        await self._store.close()

    def register_nowait(self, instance: Instance) -> None:
        """Request the registration of an instance without waiting for it."""
        key = (instance.service, instance.id)
        self._desired_instances[key] = instance
        self._pending_deregistrations.pop(key, None)
        self._registered_keys.discard(key)
        self._change_event.set()

    async def register(self, instance: Instance) -> None:
        """Register an instance, and return once it can be looked up."""
        key = (instance.service, instance.id)
        if self._desired_instances.get(key) != instance:
            self.register_nowait(instance)
        while key in self._desired_instances and key not in self._registered_keys:
            await self._progress_event.wait()

    async def deregister(self, service: str, instance_id: str, *, timeout_s: float = 2.0) -> None:
        """Deregister an instance. After `timeout_s`, return and keep retrying in the background."""
        key = (service, instance_id)
        # The old lease may still hold an instance that this process has not registered.
        if self._desired_instances.pop(key, None) is None and not self._old_lease:
            return
        self._registered_keys.discard(key)
        self._pending_deregistrations[key] = None
        self._change_event.set()
        try:
            async with asyncio.timeout(timeout_s):
                while key in self._pending_deregistrations:
                    await self._progress_event.wait()
        except TimeoutError:
            log.warning("cannot deregister %s %s within %g s; still retrying", service, instance_id, timeout_s)

    async def instances(self, service: str) -> Sequence[Instance]:
        """Return the instances of a service on all hosts, or none if discovery is unreachable."""
        try:
            return await self._services.instances(service)
        except ServiceError:
            return ()

    async def fence(self) -> None:
        """Arm the fence for all singletons, even one about to start. Raises `Unavailable` if none may run now."""
        remaining_s = max(0.0, self._fence_at_s - clock.monotonic_s())
        if self._kill_after is not None and self._fence_at_s:
            await self._kill_after(remaining_s)
        if not remaining_s:
            raise Unavailable("this host cannot reach the cluster, so another host may be running this singleton job")

    def _notify_waiters(self) -> None:
        progress_event, self._progress_event = self._progress_event, asyncio.Event()
        progress_event.set()

    async def run(self) -> None:
        """Renew the lease and reconcile the registrations until cancelled, or until `leave` is called."""
        failing_since_s, has_warned = 0.0, False
        while not self._is_leaving:
            try:
                await self._renew()
                await self._reconcile()
                if has_warned:
                    log.info("discovery is reachable again")
                failing_since_s, has_warned = 0.0, False
                self.last_error = ""
            except ServiceError as error:
                self.last_error = error.message
                failing_since_s = failing_since_s or clock.monotonic_s()
                if not has_warned and clock.monotonic_s() - failing_since_s > _WARN_AFTER_S:
                    log.warning("cannot update discovery: %s; retrying", error.message)
                    has_warned = True
            with contextlib.suppress(ServiceError):
                await self.fence()  # on every iteration, because the spawner may have been replaced
            self._notify_waiters()
            try:
                async with asyncio.timeout(_RETRY_DELAY_S if failing_since_s else _RENEW_INTERVAL_S):
                    await self._change_event.wait()
            except TimeoutError:
                continue
            self._change_event.clear()
            if failing_since_s:
                await asyncio.sleep(_RETRY_DELAY_S)

    async def _renew(self) -> None:
        if self._old_lease:  # It must not expire before the instances have moved to the new lease.
            with contextlib.suppress(LeaseNotFound):
                await self._store.lease_keep_alive(self._old_lease)
        started_at_s = clock.monotonic_s()
        if self._lease:
            try:
                await self._store.lease_keep_alive(self._lease)
                self._fence_at_s = started_at_s + FENCE_AFTER_S
                return
            except LeaseNotFound:
                log.warning("this host's lease has expired; registering its instances again")
                self._fence_at_s = started_at_s
                with contextlib.suppress(Unavailable):
                    await self.fence()
                self._registered_keys.clear()
                self._lease = 0
        lease = await self._store.lease_grant(LEASE_TTL_S)
        await self._save_lease(lease)
        self._lease, self._fence_at_s = lease, started_at_s + FENCE_AFTER_S

    async def _reconcile(self) -> None:
        for service, instance_id in list(self._pending_deregistrations):
            await self._services.deregister(service, instance_id)
            self._pending_deregistrations.pop((service, instance_id), None)
            self._notify_waiters()
        for key, instance in list(self._desired_instances.items()):
            if key in self._registered_keys or self._desired_instances.get(key) is not instance:
                continue
            try:
                await self._services.register(instance, lease=self._lease)
            except LeaseNotFound:
                self._lease = 0
                self._registered_keys.clear()
                self._change_event.set()
                return
            except Invalid as error:  # a retry cannot succeed, and must not block the other instances
                log.error("discovery rejected instance %s %s: %s", instance.service, instance.id, error.message)
                self._desired_instances.pop(key, None)
                self._notify_waiters()
                continue
            if self._desired_instances.get(key) is instance:
                self._registered_keys.add(key)
            self._notify_waiters()
        if self._old_lease and self._registered_keys >= self._desired_instances.keys():
            with contextlib.suppress(LeaseNotFound):
                await self._store.lease_revoke(self._old_lease)
            self._old_lease = 0

    async def leave(self) -> None:
        """Revoke the lease, which removes all of this host's instances from discovery."""
        self._desired_instances.clear()
        self._is_leaving = True
        if self._lease:
            try:
                await self._store.lease_revoke(self._lease)
            except ServiceError as error:
                log.info("cannot revoke this host's lease, so it will expire instead: %s", error.message)
