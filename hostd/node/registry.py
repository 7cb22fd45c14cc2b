"""Keep this host's service instances registered in discovery, under one lease that hostd renews.

`register` and `deregister` change the desired state. A loop reconciles discovery with it, also after a lost lease or an
outage. A restarted hostd takes a new lease, registers the running instances under it, and only then revokes the old
lease. Running instances therefore never disappear from discovery, and dead ones do.

Renewals have their own loop, which waits neither for a registration nor for the disk. A request may take as long as the
lease lasts, because a busy store would have to serve both an abandoned request and its retry.

Once the lease has expired, other hosts may start this host's singleton jobs. Singletons are therefore fenced: the
spawner kills them shortly before the lease expires, unless hostd reports a renewal. This also works if hostd hangs or
has died.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence

from discovery import clock
from discovery.client import Services, Store
from discovery.errors import LeaseNotFound
from discovery.kit.backoff import Backoff
from discovery.kit.notifier import ChangeNotifier
from discovery.kit.supervisor import Supervisor
from discovery.types import Instance
from discovery.wire.errors import Invalid, ServiceError, Unavailable

log = logging.getLogger(__name__)

LEASE_TTL_S = 10
FENCE_AFTER_S = 8.0
"""The time from the last renewal until singletons are killed."""
_RENEW_INTERVAL_S = 3.0
_DEREGISTRATION_WAIT_MIN_S = 2.0
_BACKOFF = Backoff(min_s=0.1, max_s=1.0)


class Registry:
    """The registry interface. This base class serves hosts without discovery, where registration does nothing."""

    @property
    def last_error(self) -> str:
        """Why the lease is overdue or the latest registration failed. Empty if both are in order."""
        return ""

    def start(self, supervisor: Supervisor) -> None:
        """Renew the lease and reconcile the registrations."""

    def register_nowait(self, instance: Instance) -> None:
        """Request the registration of an instance without waiting for it."""

    async def register(self, instance: Instance) -> None:
        """Register an instance, and return once it can be looked up."""

    async def deregister(self, service: str, instance_id: str, *, timeout_s: float | None = None) -> None:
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
        self._store = Store(address, timeout_s=LEASE_TTL_S)
        self._services = Services(address, timeout_s=LEASE_TTL_S)
        self._save_lease = save_lease
        self._old_lease = old_lease
        self._lease = 0
        self._kill_after = kill_after
        self._fence_at_s = 0.0
        self._desired_instances: dict[tuple[str, str], Instance] = {}
        self._pending_deregistrations: dict[tuple[str, str], None] = {}
        self._registered_keys: set[tuple[str, str]] = set()
        self._saved_lease = old_lease
        self._registration_error = ""
        self._wake_renewal: Callable[[], None] = lambda: None
        self._wake_registration: Callable[[], None] = lambda: None
        self._progress = ChangeNotifier()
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
        self._wake_registration()

    async def register(self, instance: Instance) -> None:
        """Register an instance, and return once it can be looked up."""
        key = (instance.service, instance.id)
        if self._desired_instances.get(key) != instance:
            self.register_nowait(instance)
        await self._progress.wait_until(
            lambda: key not in self._desired_instances or key in self._registered_keys, None
        )

    async def deregister(self, service: str, instance_id: str, *, timeout_s: float | None = None) -> None:
        """Deregister an instance. After `timeout_s`, return and keep retrying in the background.

        By default this waits as long as the lease allows, because routers send requests until the store has answered.
        """
        if timeout_s is None:
            timeout_s = max(_DEREGISTRATION_WAIT_MIN_S, self._fence_at_s - clock.monotonic_s())
        key = (service, instance_id)
        # The old lease may still hold an instance that this process has not registered.
        if self._desired_instances.pop(key, None) is None and not self._old_lease:
            return
        self._registered_keys.discard(key)
        self._pending_deregistrations[key] = None
        self._wake_registration()
        if not await self._progress.wait_until(lambda: key not in self._pending_deregistrations, timeout_s):
            log.warning("cannot deregister %s %s within %.1f s; still retrying", service, instance_id, timeout_s)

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

    @property
    def last_error(self) -> str:
        """Why the lease is overdue or the latest registration failed. Empty if both are in order."""
        return (
            "its lease was not renewed in time" if clock.monotonic_s() > self._fence_at_s else self._registration_error
        )

    def start(self, supervisor: Supervisor) -> None:
        """Renew the lease and reconcile the registrations, until `leave` is called."""
        self._wake_renewal = supervisor.loop("lease renewal", self._maintain_lease, backoff=_BACKOFF).wake
        self._wake_registration = supervisor.loop("service registration", self._reconcile, backoff=_BACKOFF).wake

    async def _maintain_lease(self) -> float | None:
        if self._is_leaving:
            return None
        started_at_s = clock.monotonic_s()
        await self._renew()
        with contextlib.suppress(ServiceError):  # The spawner keeps its earlier deadline.
            await self.fence()
        return max(0.0, started_at_s + _RENEW_INTERVAL_S - clock.monotonic_s())

    async def _renew(self) -> None:
        if self._old_lease:  # It must not expire before the instances have moved to the new lease.
            with contextlib.suppress(LeaseNotFound):
                await self._keep_alive(self._old_lease)
        started_at_s = clock.monotonic_s()
        if self._lease:
            try:
                await self._keep_alive(self._lease)
            except LeaseNotFound:
                if self._is_leaving:
                    return
                log.warning("this host's lease has expired; registering its instances again")
                self._lease, self._fence_at_s = 0, started_at_s
                self._registered_keys.clear()
                with contextlib.suppress(Unavailable):
                    await self.fence()
        if not self._lease:
            self._lease = await self._store.lease_grant(LEASE_TTL_S)
            self._wake_registration()
        self._fence_at_s = started_at_s + FENCE_AFTER_S

    async def _keep_alive(self, lease: int) -> None:
        """Renew a lease. If the next renewal becomes due meanwhile, send it too, and take the first response.

        The first request may be waiting for a store leader that has died, and a new one reaches its successor.
        """
        requests = [asyncio.ensure_future(self._store.lease_keep_alive(lease))]
        try:
            done, _ = await asyncio.wait(requests, timeout=_RENEW_INTERVAL_S)
            if not done:
                requests.append(asyncio.ensure_future(self._store.lease_keep_alive(lease)))
                done, _ = await asyncio.wait(requests, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        finally:
            for request in requests:
                request.cancel()
            await asyncio.gather(*requests, return_exceptions=True)

    async def _reconcile(self) -> None:
        lease = self._lease
        if not lease or self._is_leaving:
            return
        try:
            if lease != self._saved_lease:
                await self._save_lease(lease)
                self._saved_lease = lease
            await self._apply_changes(lease)
            self._registration_error = ""
        except LeaseNotFound:
            self._wake_renewal()
        except ServiceError as error:
            self._registration_error = error.message
            raise

    async def _apply_changes(self, lease: int) -> None:
        for service, instance_id in list(self._pending_deregistrations):
            await self._services.deregister(service, instance_id)
            self._pending_deregistrations.pop((service, instance_id), None)
            self._progress.notify()
        for key, instance in list(self._desired_instances.items()):
            if key in self._registered_keys or self._desired_instances.get(key) is not instance:
                continue
            try:
                await self._services.register(instance, lease=lease)
            except Invalid as error:  # a retry cannot succeed, and must not block the other instances
                log.error("discovery rejected instance %s %s: %s", instance.service, instance.id, error.message)
                self._desired_instances.pop(key, None)
                self._progress.notify()
                continue
            if self._desired_instances.get(key) is instance and lease == self._lease:
                self._registered_keys.add(key)
            self._progress.notify()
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
                async with asyncio.timeout(_RENEW_INTERVAL_S):
                    await self._store.lease_revoke(self._lease)
            except (ServiceError, TimeoutError) as error:
                log.info("cannot revoke this host's lease, so it will expire instead: %r", error)
