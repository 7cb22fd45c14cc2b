"""The service registry, stored as keys in the store, and an in-memory catalog of it.

    /discoverd/services/SERVICE         a `Service`
    /discoverd/instances/SERVICE/ID     an `Instance`, attached to the lease of the process that registered it
    /discoverd/meta/SERVICE             user-defined metadata
    /discoverd/leaders/SERVICE          the leader's instance ID, if the leader type is `manual`

`Catalog` tracks the store and serves reads from memory, even without a quorum. `ServiceRegistry` performs writes. Names
are validated here because they are used as path segments and DNS labels.

A service or instance whose record becomes unreadable keeps its last readable value, if this process has seen one.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import re
from collections.abc import AsyncIterator

import msgspec

from discovery.errors import LeaseNotFound, RecordUnreadable, ServiceNotFound
from discovery.raft.replica import Listeners, Replica
from discovery.store.operations import (
    NOT_FOUND,
    OUT_OF_RANGE,
    UNAVAILABLE,
    ApplyResult,
    CompareClause,
    DeleteRequest,
    KeyEvent,
    KeyVersion,
    PutRequest,
    RangeRequest,
    RequestRefused,
    TxnRequest,
    TxnResult,
    prefix_end,
)
from discovery.store.state import KeyValueState
from discovery.store.watches import WatchRegistry
from discovery.types import Instance, InstanceEvent, Service, ServiceMeta
from discovery.wire.errors import Conflict, Internal, Invalid, NotFound, ServiceError, Unavailable
from discovery.wire.fields import DECODE_ERRORS, encode_update

SERVICES_PREFIX = b"/discoverd/services/"
INSTANCES_PREFIX = b"/discoverd/instances/"
META_PREFIX = b"/discoverd/meta/"
LEADERS_PREFIX = b"/discoverd/leaders/"

_REGISTRY_PREFIX = b"/discoverd/"
_DNS_LABEL_PATTERN = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_PROTOCOLS = ("tcp", "udp")


def check_label(text: str, noun: str) -> str:
    """Return `text` if it is a valid path segment and DNS label. Otherwise raise `Invalid`."""
    if not _DNS_LABEL_PATTERN.fullmatch(text):
        raise Invalid(
            f"invalid {noun} name {text[:80]!r}",
            hint="use 1 to 63 lowercase letters, digits and dashes, with no dash at either end",
        )
    return text


def check_instance(instance: Instance) -> Instance:
    """Return the instance if its names, address and port are valid. Otherwise raise `Invalid`."""
    check_label(instance.service, "service")
    check_label(instance.id, "instance")
    try:
        is_unscoped_ip = not getattr(ipaddress.ip_address(instance.host), "scope_id", None)
    except ValueError:
        is_unscoped_ip = False
    if not is_unscoped_ip:
        raise Invalid(
            f"invalid instance host {instance.host[:80]!r}", hint="use an IP address that every node can reach"
        )
    if not 0 < instance.port < 65536 or instance.protocol not in _PROTOCOLS:
        raise Invalid(
            f"invalid instance port {instance.port}/{instance.protocol}",
            hint="use a port from 1 to 65535, and tcp or udp",
        )
    return instance


def decode_instance(record: KeyVersion) -> Instance | None:
    """Decode an instance and set `created_index` from its key. Return `None` if the key holds invalid data."""
    try:
        instance = check_instance(msgspec.json.decode(record.value, type=Instance))
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, Invalid):
        return None
    if record.key != _instance_key(instance.service, instance.id):
        return None
    return msgspec.structs.replace(instance, created_index=record.create_revision)


def to_service_error(refusal: RequestRefused) -> ServiceError:
    """Convert a store refusal into the corresponding `ServiceError`."""
    if refusal.code == NOT_FOUND:
        return LeaseNotFound("the lease has expired or was revoked", hint="create a new lease and register again")
    if refusal.code == OUT_OF_RANGE:
        return Unavailable("the watch fell too far behind", hint="connect again")
    if refusal.code == UNAVAILABLE:
        return Unavailable(refusal.message, hint="connect again")
    return Invalid(refusal.message)


class Catalog:
    """An in-memory index of services and instances, as of the last applied command."""

    def __init__(self, state: KeyValueState) -> None:
        self._services: dict[str, Service] = {}
        self._instances: dict[str, dict[str, Instance]] = {}
        self._manual_leaders: dict[str, str] = {}
        self._sorted_instances: dict[str, tuple[Instance, ...]] = {}
        self.on_changed = Listeners[str]()
        """Notified with the name of each service that changes."""
        self._state = state
        self.on_reset(0)

    def on_reset(self, _: int) -> None:
        """Rebuild the index from the store."""
        previous_names = {*self._services, *self._instances, *self._manual_leaders}
        result = self._state.read(RangeRequest(key=_REGISTRY_PREFIX, range_end=prefix_end(_REGISTRY_PREFIX)))
        self._manual_leaders.clear()
        self._sorted_instances.clear()
        for name in list(self._services):
            if self._state.value(SERVICES_PREFIX + name.encode()) is None:
                del self._services[name]
        for instance in self.all_instances():
            if self._state.value(_instance_key(instance.service, instance.id)) is None:
                self._remove_instance(instance.service, instance.id)
        self.on_applied([KeyEvent(record, None) for record in result.records])
        for service in previous_names:
            self.on_changed.notify(service)

    def on_applied(self, events: list[KeyEvent]) -> None:
        """Update the index from store events."""
        for event in events:
            key = event.record.key
            if not key.startswith(_REGISTRY_PREFIX):
                continue
            if key.startswith(INSTANCES_PREFIX):
                self._apply_instance(event.record)
            elif key.startswith(SERVICES_PREFIX):
                self._apply_service(event.record)
            elif key.startswith(LEADERS_PREFIX):
                self._apply_leader(event.record)

    def counts(self) -> tuple[int, int]:
        """Return the number of services and the number of instances."""
        return len(self._services), sum(map(len, self._instances.values()))

    def services(self) -> list[Service]:
        """Return all services, sorted by name."""
        return [self._services[name] for name in sorted(self._services)]

    def service(self, name: str) -> Service | None:
        """Return a service, if it exists."""
        return self._services.get(name)

    def instances(self, service: str) -> tuple[Instance, ...]:
        """Return the instances of a service, oldest first."""
        sorted_instances = self._sorted_instances.get(service)
        if sorted_instances is None and service in self._instances:
            instances = self._instances[service].values()
            sorted_instances = tuple(sorted(instances, key=lambda instance: (instance.created_index, instance.id)))
            self._sorted_instances[service] = sorted_instances
        return sorted_instances or ()

    def all_instances(self) -> list[Instance]:
        """Return the instances of all services, in no particular order."""
        return [instance for instances in self._instances.values() for instance in instances.values()]

    def instance(self, service: str, id: str) -> Instance | None:
        """Return an instance, if it exists."""
        return self._instances.get(service, {}).get(id)

    def leader(self, service: str) -> Instance | None:
        """Return the leader: the oldest instance, or the manually chosen one if it is registered."""
        definition = self._services.get(service)
        if definition is not None and definition.leader_type == "manual":
            return self.instance(service, self._manual_leaders.get(service, ""))
        instances = self.instances(service)
        return instances[0] if instances else None

    def _apply_instance(self, record: KeyVersion) -> None:
        service, _, id = record.key.removeprefix(INSTANCES_PREFIX).decode("utf-8", "replace").partition("/")
        self._sorted_instances.pop(service, None)
        if not record.version:
            self._remove_instance(service, id)
        elif instance := decode_instance(record):
            self._instances.setdefault(service, {})[id] = instance
        self.on_changed.notify(service)

    def _remove_instance(self, service: str, id: str) -> None:
        instances = self._instances.get(service, {})
        instances.pop(id, None)
        if not instances:
            self._instances.pop(service, None)

    def _apply_service(self, record: KeyVersion) -> None:
        name = record.key.removeprefix(SERVICES_PREFIX).decode("utf-8", "replace")
        service = self._services.pop(name, Service())
        if record.version:
            with contextlib.suppress(*DECODE_ERRORS):
                service = msgspec.json.decode(record.value, type=Service)
            self._services[name] = Service(name=name, leader_type=service.leader_type)
        self.on_changed.notify(name)

    def _apply_leader(self, record: KeyVersion) -> None:
        name = record.key.removeprefix(LEADERS_PREFIX).decode("utf-8", "replace")
        self._manual_leaders.pop(name, None)
        if record.version:
            self._manual_leaders[name] = record.value.decode("utf-8", "replace")
        self.on_changed.notify(name)


class ServiceRegistry:
    """Writes and watches services and instances."""

    def __init__(self, member: Replica, catalog: Catalog, watches: WatchRegistry) -> None:
        self._member = member
        self._catalog = catalog
        self._watches = watches

    def get(self, name: str) -> Service:
        """Return a service. Raises `ServiceNotFound`."""
        service = self._catalog.service(name)
        if service is None:
            raise ServiceNotFound(f"service {name[:80]} does not exist")
        return service

    async def create(self, service: Service) -> Service:
        """Create a service, or return an identical existing one. Raises `Invalid` or `Conflict`."""
        check_label(service.name, "service")
        if service.leader_type not in ("oldest", "manual"):
            raise Invalid(f"invalid leader type {service.leader_type[:80]!r}", hint="use oldest or manual")
        key = SERVICES_PREFIX + service.name.encode()
        put = PutRequest(key=key, value=msgspec.json.encode(service))
        await self._propose(TxnRequest(compare=(_compare_missing(key),), success=(put,)))
        stored_service = self.get(service.name)
        if stored_service.leader_type != service.leader_type:
            raise Conflict(f"service {service.name} exists with leader type {stored_service.leader_type}")
        return stored_service

    async def remove(self, name: str) -> None:
        """Remove a service with its instances, metadata and leader. Raises `ServiceNotFound`."""
        key, prefix = SERVICES_PREFIX + name.encode(), INSTANCES_PREFIX + name.encode() + b"/"
        deletions = (
            DeleteRequest(key=key),
            DeleteRequest(key=prefix, range_end=prefix_end(prefix)),
            DeleteRequest(key=META_PREFIX + name.encode()),
            DeleteRequest(key=LEADERS_PREFIX + name.encode()),
        )
        if _succeeded(await self._propose(TxnRequest(compare=(_compare_missing(key),), failure=deletions))):
            raise ServiceNotFound(f"service {name} does not exist")

    async def register(self, instance: Instance, lease: int) -> Instance:
        """Create or update an instance, creating its service if needed. Raises `Invalid` or `LeaseNotFound`."""
        check_instance(instance)
        key = _instance_key(instance.service, instance.id)
        value = _encode_instance(msgspec.structs.replace(instance, created_index=0), self._member.state.value(key))
        if not self._is_stored(key, value, lease):
            service_key = SERVICES_PREFIX + instance.service.encode()
            put_service = PutRequest(key=service_key, value=msgspec.json.encode(Service(name=instance.service)))
            put = PutRequest(key=key, value=value, lease=lease)
            await self._propose(
                TxnRequest(compare=(_compare_missing(service_key),), success=(put_service, put), failure=(put,))
            )
        return self._catalog.instance(instance.service, instance.id) or instance  # It may already be deleted.

    async def deregister(self, service: str, id: str) -> None:
        """Remove an instance, if it exists."""
        if self._member.state.value(_instance_key(service, id)) is not None:
            await self._propose(TxnRequest(success=(DeleteRequest(key=_instance_key(service, id)),)))

    async def set_leader(self, service: str, id: str) -> None:
        """Set the leader of a `manual` service. Raises `ServiceNotFound`, `NotFound` or `Conflict`."""
        if self.get(service).leader_type != "manual":
            raise Conflict(f"the leader of {service} is its oldest instance", hint="create it with leader type manual")
        if self._catalog.instance(service, id) is None:
            raise NotFound(f"service {service} has no instance {id}")
        await self._propose(TxnRequest(success=(PutRequest(key=LEADERS_PREFIX + service.encode(), value=id.encode()),)))

    async def meta(self, service: str) -> ServiceMeta:
        """Return the metadata, or empty metadata with index 0 if none is set. Raises `ServiceNotFound`."""
        self.get(service)
        result = await self._member.read(RangeRequest(key=META_PREFIX + service.encode()))
        if not result.records:
            return ServiceMeta()
        try:
            data = msgspec.json.decode(result.records[0].value, type=dict[str, str])
        except DECODE_ERRORS:
            key, hint = result.records[0].key.decode(), "as root on a node, repair it with `hostd discovery put`"
            raise RecordUnreadable(f"the record {key} is unreadable", hint=hint, key=key) from None
        return ServiceMeta(data=data, index=result.records[0].mod_revision)

    async def set_meta(self, service: str, meta: ServiceMeta) -> ServiceMeta:
        """Write the metadata if it is still at `meta.index`. Raises `ServiceNotFound` or `Conflict`."""
        self.get(service)
        key = META_PREFIX + service.encode()
        compare = CompareClause(key=key, target="MOD", result="EQUAL", value=meta.index)
        put = PutRequest(key=key, value=msgspec.json.encode(meta.data))
        outcome = await self._propose(TxnRequest(compare=(compare,), success=(put,)))
        if not _succeeded(outcome):
            raise Conflict(f"the metadata of {service} is not at index {meta.index}", hint="read it again")
        return ServiceMeta(data=meta.data, index=outcome.revision)

    async def follow(self, service: str) -> AsyncIterator[InstanceEvent]:
        """Yield the instances of a service (all services if empty), `current`, then changes. Raises `Unavailable`."""
        self._member.check_ready()
        prefix = INSTANCES_PREFIX + (service.encode() + b"/" if service else b"")
        state = self._member.state
        instances = self._catalog.instances(service) if service else self._catalog.all_instances()
        announced = {_instance_key(instance.service, instance.id): instance for instance in instances}
        with self._watches.open(prefix, prefix_end(prefix), state.revision + 1) as watch:
            for key in sorted(announced):
                yield InstanceEvent(kind="up", instance=announced[key])
            yield InstanceEvent(kind="current")
            try:
                async for events in watch.changes():
                    for event in events:
                        if change := _announce(event.record, announced):
                            yield change
            except RequestRefused as refusal:
                raise to_service_error(refusal) from refusal

    async def follow_leader(self, service: str) -> AsyncIterator[InstanceEvent]:
        """Yield the leader of a service, `current`, then each new leader (`None` if there is none).

        Raises:
            Unavailable: The daemon is not ready, or is stopping.
        """
        self._member.check_ready()
        wakeup, start_revision = asyncio.Event(), self._member.state.revision + 1
        prefix, name = INSTANCES_PREFIX + service.encode() + b"/", service.encode()
        watches = [
            self._watches.add(key, b"", start_revision, wakeup)
            for key in (SERVICES_PREFIX + name, LEADERS_PREFIX + name)
        ]
        watches.append(self._watches.add(prefix, prefix_end(prefix), start_revision, wakeup))
        try:
            leader = self._catalog.leader(service)
            if leader is not None:
                yield InstanceEvent(kind="leader", instance=leader)
            yield InstanceEvent(kind="current")
            while True:
                await wakeup.wait()
                wakeup.clear()
                if any(watch.is_closed for watch in watches):
                    raise Unavailable("server stopped", hint="connect again")
                for watch in watches:
                    # Compacted changes do not matter, because the catalog has the latest state.
                    with contextlib.suppress(RequestRefused):
                        watch.next_batch()
                if (new_leader := self._catalog.leader(service)) != leader:
                    leader = new_leader
                    yield InstanceEvent(kind="leader", instance=leader)
        finally:
            for watch in watches:
                self._watches.remove(watch)

    def _is_stored(self, key: bytes, value: bytes, lease: int) -> bool:
        records = self._member.state.read(RangeRequest(key=key)).records
        return bool(records) and records[0].value == value and records[0].lease == lease

    async def _propose(self, txn: TxnRequest) -> ApplyResult:
        try:
            return await self._member.propose(txn)
        except RequestRefused as refusal:
            raise to_service_error(refusal) from refusal


def _compare_missing(key: bytes) -> CompareClause:
    return CompareClause(key=key, target="CREATE", result="EQUAL", value=0)


def _succeeded(outcome: ApplyResult) -> bool:
    if not isinstance(outcome.result, TxnResult):
        raise Internal("the store returned an unexpected result type for a transaction")
    return outcome.result.succeeded


def _instance_key(service: str, id: str) -> bytes:
    return INSTANCES_PREFIX + f"{service}/{id}".encode()


def _encode_instance(instance: Instance, stored: bytes | None) -> bytes:
    """Encode an instance with the unknown fields of the record that it replaces, if that is readable."""
    if stored is not None:
        with contextlib.suppress(*DECODE_ERRORS):
            return encode_update(stored, msgspec.json.decode(stored, type=Instance), instance)
    return msgspec.json.encode(instance)


def _announce(record: KeyVersion, announced: dict[bytes, Instance]) -> InstanceEvent | None:
    """Apply a change to the instances that one watcher knows, and return the event to send, if any."""
    if not record.version:
        return InstanceEvent(kind="down", instance=announced.pop(record.key)) if record.key in announced else None
    instance = decode_instance(record)
    if instance is None:
        return None
    kind = "update" if record.key in announced else "up"
    announced[record.key] = instance
    return InstanceEvent(kind=kind, instance=instance)
