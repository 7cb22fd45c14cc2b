"""The front door of discovery, with what its API offers and no daemon of ours asks for."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass
from typing import Any

from discovery import client
from discovery.client import _encode_compare, _key_value, _path, _prefix_range, compare_revision
from discovery.types import (
    Compare,
    Delete,
    Instance,
    InstanceEvent,
    KeyValue,
    LeaderChoice,
    Operation,
    Put,
    Service,
    ServiceMeta,
)
from discovery.wire.errors import NotFound


@dataclass(frozen=True)
class Get:
    """A read inside a transaction."""

    key: str
    is_prefix: bool = False


@dataclass(frozen=True)
class Done:
    """`answers` has, for each operation of the branch that ran, the keys read or removed."""

    succeeded: bool
    answers: list[list[KeyValue]]


def _step(step: Operation | Get) -> dict[str, Any]:
    if isinstance(step, Get):
        return {"request_range": _prefix_range(step.key) if step.is_prefix else {"key": step.key.encode()}}
    shown = client._encode_operation(step)
    if isinstance(step, Delete):
        shown["request_delete_range"]["prev_kv"] = True
    return shown


class Store(client.Store):
    async def transact(
        self, compares: Sequence[Compare], then: Sequence[Operation | Get], otherwise: Sequence[Operation | Get] = ()
    ) -> Done:
        """Run `then` if all `compares` hold, else `otherwise`; return what they read."""
        body = {
            "compare": [_encode_compare(compare) for compare in compares],
            "success": [_step(step) for step in then],
            "failure": [_step(step) for step in otherwise],
        }
        answer = await self._write("/v3/kv/txn", body)
        inner = [response.inner() for response in answer.responses]
        return Done(answer.succeeded, [[_key_value(kv) for kv in (one.kvs or one.prev_kvs)] for one in inner])

    async def delete_prefix(self, prefix: str) -> int:
        """Remove everything under a prefix; tell how many keys."""
        return (await self._write("/v3/kv/deleterange", _prefix_range(prefix))).deleted

    async def replace(self, key: str, value: bytes, *, mod_revision: int, lease: int = 0) -> int:
        """Write a key that must still be at `mod_revision`; return the new one.

        Raises:
            TransactionFailed: it has changed, or is gone.
        """
        compare = compare_revision(key, mod_revision)
        return await self._apply_if([compare], Put(key, value, lease), f"{key} is not at revision {mod_revision}")


class Services(client.Services):
    async def all(self) -> list[Service]:
        """List the services by name."""
        return await self._http.request("GET", "/services", into=list[Service])

    async def create(self, service: str, *, leader_type: str = "oldest") -> None:
        """Make a service; nothing happens if it exists so already (`register` also makes one).

        Raises:
            Conflict: it exists with another leader type.
        """
        body = Service(name=service, leader_type=leader_type)
        await self._http.request("PUT", _path(service), body=body)

    async def remove(self, service: str) -> None:
        """Remove a service with its instances and metadata.

        Raises:
            ServiceNotFound: there is none.
        """
        await self._http.request("DELETE", _path(service))

    async def watch_leader(self, service: str) -> AsyncGenerator[Instance | None, None]:
        """Yield who leads a service, `None` for nobody, at once and whenever it is another."""
        leader: Instance | None = None
        is_current = False
        async for event in self._http.events(_path(service, "leader"), InstanceEvent, {"follow": "true"}):
            is_current = is_current or event.kind == "current"
            leader = event.instance if event.kind == "leader" else leader
            if is_current:
                yield leader

    async def leader(self, service: str) -> Instance | None:
        """Return the instance that leads a service, if there is one."""
        try:
            return await self._http.request("GET", _path(service, "leader"), into=Instance)
        except NotFound:
            return None

    async def set_leader(self, service: str, id: str) -> None:
        """Say who leads a service that was created with leader type `manual`.

        Raises:
            NotFound: no such service or instance.
            Conflict: its leader is the oldest.
        """
        await self._http.request("PUT", _path(service, "leader"), body=LeaderChoice(id=id))

    async def meta(self, service: str) -> ServiceMeta:
        """Return the metadata; empty at index 0 where none was set.

        Raises:
            ServiceNotFound: there is no such service.
        """
        return await self._http.request("GET", _path(service, "meta"), into=ServiceMeta)

    async def set_meta(self, service: str, meta: ServiceMeta) -> ServiceMeta:
        """Write metadata by compare-and-swap on its index; return it with the new index.

        Raises:
            Conflict: somebody else was first.
            ServiceNotFound: there is no such service.
        """
        return await self._http.request("PUT", _path(service, "meta"), into=ServiceMeta, body=meta)
