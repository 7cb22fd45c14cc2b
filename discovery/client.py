"""The front door of discovery: the store, the services, and name lookup, for every other room.

`Store` speaks etcd v3's JSON gateway, so it works against a real etcd as well; `Services` speaks
our own endpoints on the same socket; `resolve` needs nothing but the job's `/etc/resolv.conf`.
Reads and lease renewals are tried again while the member restarts, writes never (a lost answer may
hide a done write).
Watches never end by themselves: they reconnect, and bring the consumer up to date without gaps.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import ssl
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import Any, Self, TypeVar
from urllib.parse import quote

from discovery.errors import Compacted, LeaseNotFound, TransactionFailed
from discovery.etcd import replies
from discovery.etcd.replies import KeepAliveReply, Kv, Reply, WatchReply
from discovery.types import (
    COMPARED,
    Compare,
    Delete,
    Instance,
    InstanceEvent,
    KeyValue,
    Operation,
    Put,
    Range,
    TransactionResult,
    WatchEvent,
)
from discovery.wire import clock
from discovery.wire.errors import Invalid, NotFound, ServiceError, Unavailable
from discovery.wire.http.client import HttpClient

log = logging.getLogger(__name__)

VALUE_BYTES_MAX = 1024 * 1024
RETRY_FIRST_S = 0.05
RETRY_MAX_S = 2.0

T = TypeVar("T")


def compare_missing(key: str) -> Compare:
    """Hold when the key does not exist."""
    return Compare(key, "CREATE", "EQUAL", 0)


def compare_exists(key: str) -> Compare:
    """Hold when the key exists."""
    return Compare(key, "CREATE", "GREATER", 0)


def compare_revision(key: str, mod_revision: int) -> Compare:
    """Hold when the key was last changed at exactly this revision (0: does not exist)."""
    return Compare(key, "MOD", "EQUAL", mod_revision)


def compare_value(key: str, value: bytes) -> Compare:
    """Hold when the key has exactly this value."""
    return Compare(key, "VALUE", "EQUAL", value)


def compare_lease(key: str, lease: int) -> Compare:
    """Hold when the key is bound to this lease."""
    return Compare(key, "LEASE", "EQUAL", lease)


class _Asker:
    """What both front doors are: a caller with an address, to be closed."""

    def __init__(self, address: str, *, timeout_s: float = 10.0, tls: ssl.SSLContext | None = None) -> None:
        self.address = address
        self._timeout_s = timeout_s
        self._caller = HttpClient(address, timeout_s=timeout_s, tls=tls)

    async def close(self) -> None:
        """Close all connections."""
        await self._caller.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class Store(_Asker):
    """The key-value store at `address`; safe for many tasks.

    That is `unix:///run/…/discovery.sock`, or a job's `STORE_URL` with `tls`.

    All methods raise `Unavailable` when the store cannot be reached or has no leader, and
    `DeadlineExceeded` (a kind of it) when no answer came: a write may then be done.
    """

    async def get(self, key: str) -> KeyValue | None:
        """Read one key."""
        answer = await self._read("/v3/kv/range", {"key": key.encode()}, Reply)
        return _key_value(answer.kvs[0]) if answer.kvs else None

    async def range(self, prefix: str) -> Range:
        """Read everything under a prefix, in key order, as of one revision."""
        answer = await self._read("/v3/kv/range", _span(prefix), Reply)
        return Range(items=[_key_value(kv) for kv in answer.kvs], revision=answer.header.revision)

    async def put(self, key: str, value: bytes, *, lease: int = 0) -> int:
        """Write a key, bound to a lease unless that is 0; return the store's new revision.

        Raises:
            LeaseNotFound: there is no such lease.
            Invalid: the value is above `VALUE_BYTES_MAX`.
        """
        return (await self._write("/v3/kv/put", _put(Put(key, value, lease)))).header.revision

    async def delete(self, key: str) -> bool:
        """Remove a key; tell whether it existed."""
        return (await self._write("/v3/kv/deleterange", {"key": key.encode()})).deleted > 0

    async def txn(self, compares: Sequence[Compare], then: Sequence[Operation]) -> TransactionResult:
        """Carry out `then`, all at once, if all `compares` hold; a failed compare is no error here."""
        body = {"compare": [_compare(compare) for compare in compares], "success": [_step(step) for step in then]}
        answer = await self._write("/v3/kv/txn", body)
        return TransactionResult(succeeded=answer.succeeded, revision=answer.header.revision)

    async def create(self, key: str, value: bytes, *, lease: int = 0) -> int:
        """Write a key that must not exist; return the revision.

        Raises:
            TransactionFailed: it exists.
        """
        return await self._must([compare_missing(key)], Put(key, value, lease), f"{key} exists")

    async def replace(self, key: str, value: bytes, *, mod_revision: int, lease: int = 0) -> int:
        """Write a key that must still be at `mod_revision`; return the new one.

        Raises:
            TransactionFailed: it has changed, or is gone.
        """
        compare = compare_revision(key, mod_revision)
        return await self._must([compare], Put(key, value, lease), f"{key} is not at revision {mod_revision}")

    async def remove(self, key: str, *, mod_revision: int) -> int:
        """Remove a key that must still be at `mod_revision`; return the store's new revision.

        Raises:
            TransactionFailed: it has changed, or is gone.
        """
        compare = compare_revision(key, mod_revision)
        return await self._must([compare], Delete(key), f"{key} is not at revision {mod_revision}")

    async def watch(self, prefix: str, *, from_revision: int = 0) -> AsyncGenerator[WatchEvent, None]:
        """Yield the snapshot, one event with `is_current`, then every change; reconnects and resynchronises.

        Never ends and does not raise while the store is away. After a break it goes on from the next
        revision; if that is compacted by then, the difference to the present is made into changes.
        With `from_revision` there is no snapshot: `is_current` first, then every change from that
        revision (then, and only then, `Compacted` is raised if it is gone).
        """
        if from_revision:
            yield WatchEvent(is_current=True, revision=from_revision - 1)
            async for event in self._changes(prefix, from_revision):
                yield event
            return
        seen: dict[str, int] = {}
        is_current = False
        while True:
            snapshot = await _until_done(lambda: self.range(prefix), f"watch of {prefix}")
            for event in _difference(seen, snapshot):
                yield event
            if not is_current:
                is_current = True
                yield WatchEvent(is_current=True, revision=snapshot.revision)
            with contextlib.suppress(Compacted):
                async for event in self._changes(prefix, snapshot.revision + 1):
                    _note(seen, event)
                    yield event

    async def lease_grant(self, ttl_s: int) -> int:
        """Make a lease that ends `ttl_s` after its last renewal; return its id."""
        return (await self._write("/v3/lease/grant", {"TTL": ttl_s})).ID

    async def lease_keep_alive(self, lease: int) -> int:
        """Renew a lease; return its time to live in seconds. Tried again like a read.

        Raises:
            LeaseNotFound: it is gone.
        """
        ttl_s = (await self._read("/v3/lease/keepalive", {"ID": lease}, KeepAliveReply)).result.TTL
        if ttl_s <= 0:
            raise LeaseNotFound(f"lease {lease} is gone", hint="get a new one and write its keys again")
        return ttl_s

    async def lease_revoke(self, lease: int) -> None:
        """End a lease and remove the keys bound to it.

        Raises:
            LeaseNotFound: it is gone already.
        """
        await self._write("/v3/lease/revoke", {"ID": lease})

    async def _read(self, path: str, body: dict[str, Any], into: type[T]) -> T:
        """Ask, and ask again for as long as the deadline allows while the store is away."""
        raw = await _until_done(lambda: self._caller.request("POST", path, body=body), "", self._timeout_s)
        return replies.decode(raw, into)

    async def _write(self, path: str, body: dict[str, Any]) -> Reply:
        try:
            return replies.decode(await self._caller.request("POST", path, body=body), Reply)
        except NotFound as error:
            # the one thing that a write can fail to find
            raise LeaseNotFound("the lease is gone", hint="get a new one and write its keys again") from error

    async def _must(self, compares: Sequence[Compare], then: Operation, otherwise: str) -> int:
        result = await self.txn(compares, [then])
        if not result.succeeded:
            raise TransactionFailed(otherwise, hint="read it again, then decide")
        return result.revision

    async def _changes(self, prefix: str, revision: int) -> AsyncGenerator[WatchEvent, None]:
        """Yield every change from a revision on, over as many connections as it takes.

        Raises:
            Compacted: a revision that is still to be seen is gone.
        """
        pause_s = RETRY_FIRST_S
        while True:
            try:
                async for result in self._watch_once(prefix, revision):
                    pause_s = RETRY_FIRST_S
                    for event in result.events:
                        yield _watch_event(event)
                    if result.events:
                        revision = result.events[-1].kv.mod_revision + 1
            except Compacted:
                raise
            except ServiceError as error:
                log.debug("watch of %s from revision %d broke: %s", prefix, revision, error)
            pause_s = await _pause(pause_s)

    async def _watch_once(self, prefix: str, revision: int) -> AsyncGenerator[WatchReply, None]:
        body = {"create_request": _span(prefix) | {"start_revision": revision, "progress_notify": True}}
        async with self._caller.stream("POST", "/v3/watch", body=body) as parts:
            async for answer in replies.iter_watch_replies(parts):
                if answer.created and answer.header.revision + 1 < revision:
                    raise Compacted(f"the store is not yet at revision {revision}: it is another one")
                if answer.canceled:
                    raise Compacted(f"revision {revision} is compacted", compact_revision=answer.compact_revision)
                yield answer


class Services(_Asker):
    """The services at the same address; methods raise `Unavailable` as `Store` does."""

    async def register(self, instance: Instance, *, lease: int = 0) -> Instance:
        """Make or update an instance, bound to a lease; return it as stored. Saying the same twice costs nothing.

        Raises:
            LeaseNotFound: there is no such lease.
            Invalid: a name, the address or the port is not fit.
        """
        path = _path(instance.service, "instances", instance.id)
        query = {"lease": str(lease)} if lease else None
        return await self._caller.request("PUT", path, into=Instance, body=instance, query=query)

    async def deregister(self, service: str, id: str) -> None:
        """Remove an instance; nothing happens if there is none."""
        await self._caller.request("DELETE", _path(service, "instances", id))

    async def instances(self, service: str) -> list[Instance]:
        """List the instances, oldest first; an unknown service has none."""
        path = _path(service, "instances")
        return await _until_done(lambda: self._caller.request("GET", path, into=list[Instance]), "", self._timeout_s)

    async def watch(self, service: str = "") -> AsyncGenerator[InstanceEvent, None]:
        """Yield instances of one service, or of all: snapshot (`up`), `current` once, then changes; never ends.

        Does not raise while the store is away; after a break what has changed meanwhile comes as changes.
        """
        path = _path(service, "instances") if service else "/instances"
        seen: dict[tuple[str, str], Instance] = {}
        is_current = False
        pause_s = RETRY_FIRST_S
        while True:
            fresh: dict[tuple[str, str], Instance] | None = {}
            try:
                async for event in self._caller.events(path, InstanceEvent, {"follow": "true"}):
                    pause_s = RETRY_FIRST_S
                    if event.kind == "current" and fresh is not None:
                        for change in _instance_difference(seen, fresh):
                            yield change
                        seen, fresh = fresh, None
                        if not is_current:
                            is_current = True
                            yield event
                    elif event.instance is not None:
                        _follow(seen if fresh is None else fresh, event)
                        if fresh is None:
                            yield event
            except Invalid:
                raise  # no such name can ever exist: waiting will not help
            except ServiceError as error:
                log.debug("watch of %s broke: %s", service or "all services", error)
            pause_s = await _pause(pause_s)


async def resolve(
    service: str, *, timeout_s: float = 5.0, nameserver: str = "", port: int = 53
) -> list[tuple[str, int]]:
    """Ask DNS where a service answers, as (host, port) in random order; empty when it has no instance.

    `nameserver` stands in for those of `/etc/resolv.conf`.

    Raises:
        Unavailable: no name server answered in time.
    """
    import dns.asyncresolver  # 60 ms that only a caller of this pays
    import dns.exception
    import dns.resolver

    resolver = dns.asyncresolver.Resolver(configure=not nameserver)
    if nameserver:
        resolver.nameservers, resolver.port = [nameserver], port
    hosts: dict[Any, str] = {}
    answer: Any = ()
    for is_tcp in (False, True):  # by UDP there may be room for the names and not for all of their addresses
        try:
            answer = await resolver.resolve(
                f"{service}.discoverd.", "SRV", lifetime=timeout_s, search=False, tcp=is_tcp
            )
        except (dns.resolver.NXDOMAIN, dns.resolver.NoAnswer):
            return []
        except dns.exception.DNSException as error:
            raise Unavailable(f"{service}.discoverd could not be resolved: {error}") from error
        hosts = {
            rrset.name: rdata.address
            for rrset in answer.response.additional
            for rdata in rrset
            if hasattr(rdata, "address")
        }
        if all(srv.target in hosts for srv in answer):
            break
    found = [(hosts[srv.target], srv.port) for srv in answer if srv.target in hosts]
    random.shuffle(found)
    return found


async def _until_done(ask: Callable[[], Awaitable[T]], what: str, limit_s: float = 0.0) -> T:
    """Call until it works; only `Unavailable` is worth another try, and only within `limit_s` (0: for ever)."""
    deadline_s = clock.monotonic_s() + limit_s
    pause_s = RETRY_FIRST_S
    while True:
        try:
            return await ask()
        except Unavailable as error:
            if limit_s and clock.monotonic_s() + pause_s >= deadline_s:
                raise
            if what:
                log.debug("%s waits: %s", what, error)
        pause_s = await _pause(pause_s)


async def _pause(pause_s: float) -> float:
    """Sleep up to so long, which spreads the return of many clients after a restart; return the next pause."""
    await asyncio.sleep(pause_s * random.uniform(0.5, 1.0))  # noqa: S311 — no secret
    return min(pause_s * 2, RETRY_MAX_S)


def _key_value(kv: Kv) -> KeyValue:
    return KeyValue(
        key=kv.key.decode(),
        value=kv.value,
        create_revision=kv.create_revision,
        mod_revision=kv.mod_revision,
        version=kv.version,
        lease=kv.lease,
    )


def _span(prefix: str) -> dict[str, Any]:
    """Return the range of everything under a prefix; an empty prefix means all keys."""
    start = prefix.encode()
    if not start:
        return {"key": b"\x00", "range_end": b"\x00"}
    # UTF-8 never ends in 0xff, so raising the last byte is all that it takes
    return {"key": start, "range_end": start[:-1] + bytes((start[-1] + 1,))}


def _put(put: Put) -> dict[str, Any]:
    if len(put.value) > VALUE_BYTES_MAX:
        raise Invalid(f"the value of {put.key} has {len(put.value)} bytes", hint=f"at most {VALUE_BYTES_MAX}")
    return {"key": put.key.encode(), "value": put.value} | ({"lease": str(put.lease)} if put.lease else {})


def _step(step: Operation) -> dict[str, Any]:
    match step:
        case Put():
            return {"request_put": _put(step)}
        case Delete():
            return {"request_delete_range": _span(step.key) if step.is_prefix else {"key": step.key.encode()}}


def _compare(compare: Compare) -> dict[str, Any]:
    return {
        "key": compare.key.encode(),
        "target": compare.target,
        "result": compare.result,
        COMPARED[compare.target]: compare.value,
    }


def _watch_event(event: replies.WatchReplyEvent) -> WatchEvent:
    is_gone = event.type == "DELETE"
    return WatchEvent(
        key=event.kv.key.decode(), value=None if is_gone else event.kv.value, revision=event.kv.mod_revision
    )


def _note(seen: dict[str, int], event: WatchEvent) -> None:
    if event.value is None:
        seen.pop(event.key, None)
    else:
        seen[event.key] = event.revision


def _difference(seen: dict[str, int], snapshot: Range) -> list[WatchEvent]:
    """Say as changes what a snapshot has that was not seen, and bring `seen` up to it."""
    present = {item.key: item for item in snapshot.items}
    gone = [WatchEvent(key=key, value=None, revision=snapshot.revision) for key in seen if key not in present]
    changed = [
        WatchEvent(key=item.key, value=item.value, revision=item.mod_revision)
        for item in snapshot.items
        if seen.get(item.key) != item.mod_revision
    ]
    seen.clear()
    seen.update({key: item.mod_revision for key, item in present.items()})
    return gone + changed


def _path(*parts: str) -> str:
    return "/services/" + "/".join(quote(part, safe="") for part in parts)


def _follow(instances: dict[tuple[str, str], Instance], event: InstanceEvent) -> None:
    assert event.instance is not None
    place = (event.instance.service, event.instance.id)
    if event.kind == "down":
        instances.pop(place, None)
    else:
        instances[place] = event.instance


def _instance_difference(
    seen: dict[tuple[str, str], Instance], fresh: dict[tuple[str, str], Instance]
) -> list[InstanceEvent]:
    gone = [InstanceEvent(kind="down", instance=old) for place, old in seen.items() if place not in fresh]
    new = [
        InstanceEvent(kind="update" if place in seen else "up", instance=instance)
        for place, instance in fresh.items()
        if seen.get(place) != instance
    ]
    return gone + new
