"""Discovery clients extended with the API calls that only tests use."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass
from typing import Any

from discovery import client
from discovery.client import _encode_compare, _key_value, _prefix_range, _service_path
from discovery.types import (
    Compare,
    Delete,
    Instance,
    InstanceEvent,
    KeyValue,
    LeaderChoice,
    Service,
    ServiceMeta,
    WriteOperation,
)
from discovery.wire.errors import NotFound


@dataclass(frozen=True)
class Get:
    """A read inside a transaction."""

    key: str
    is_prefix: bool = False


@dataclass(frozen=True)
class TransactionReads:
    """The result of a transaction. `results` has the keys read or deleted by each operation that ran."""

    succeeded: bool
    results: list[list[KeyValue]]


def _encode_operation(operation: WriteOperation | Get) -> dict[str, Any]:
    if isinstance(operation, Get):
        return {
            "request_range": _prefix_range(operation.key) if operation.is_prefix else {"key": operation.key.encode()}
        }
    encoded = client._encode_operation(operation)
    if isinstance(operation, Delete):
        encoded["request_delete_range"]["prev_kv"] = True
    return encoded


class ExtendedStore(client.Store):
    """A store client that also supports reads in transactions and deletion by prefix."""

    async def transact(
        self,
        compares: Sequence[Compare],
        then: Sequence[WriteOperation | Get],
        otherwise: Sequence[WriteOperation | Get] = (),
    ) -> TransactionReads:
        """Run `then` if all `compares` hold, and `otherwise` if not. Return the keys that they read or deleted."""
        body = {
            "compare": [_encode_compare(compare) for compare in compares],
            "success": [_encode_operation(operation) for operation in then],
            "failure": [_encode_operation(operation) for operation in otherwise],
        }
        reply = await self._write("/v3/kv/txn", body)
        inner = [response.inner() for response in reply.responses]
        return TransactionReads(
            reply.succeeded, [[_key_value(kv) for kv in (result.kvs or result.prev_kvs)] for result in inner]
        )

    async def delete_prefix(self, prefix: str) -> int:
        """Delete all keys under a prefix and return their number."""
        return (await self._write("/v3/kv/deleterange", _prefix_range(prefix))).deleted


class ExtendedServices(client.Services):
    """A registry client that also manages services, their leaders and their metadata."""

    async def all(self) -> list[Service]:
        """List the services by name."""
        return await self._http.request("GET", "/services", into=list[Service])

    async def create(self, service: str, *, leader_type: str = "oldest") -> None:
        """Create a service, unless an identical one exists.

        Raises:
            Conflict: The service exists with another leader type.
        """
        body = Service(name=service, leader_type=leader_type)
        await self._http.request("PUT", _service_path(service), body=body)

    async def remove(self, service: str) -> None:
        """Remove a service with its instances and metadata.

        Raises:
            ServiceNotFound: The service does not exist.
        """
        await self._http.request("DELETE", _service_path(service))

    async def watch_leader(self, service: str) -> AsyncGenerator[Instance | None, None]:
        """Yield the current leader of a service (`None` if there is none), and then each new one."""
        leader: Instance | None = None
        is_caught_up = False
        async for event in self._http.events(_service_path(service, "leader"), InstanceEvent, {"follow": "true"}):
            is_caught_up = is_caught_up or event.kind == "current"
            leader = event.instance if event.kind == "leader" else leader
            if is_caught_up:
                yield leader

    async def leader(self, service: str) -> Instance | None:
        """Return the leader of a service, if there is one."""
        try:
            return await self._http.request("GET", _service_path(service, "leader"), into=Instance)
        except NotFound:
            return None

    async def set_leader(self, service: str, id: str) -> None:
        """Set the leader of a service whose leader type is `manual`.

        Raises:
            NotFound: The service or instance does not exist.
            Conflict: The leader type is `oldest`.
        """
        await self._http.request("PUT", _service_path(service, "leader"), body=LeaderChoice(id=id))

    async def meta(self, service: str) -> ServiceMeta:
        """Return the metadata, or empty metadata with index 0 if none is set.

        Raises:
            ServiceNotFound: The service does not exist.
        """
        return await self._http.request("GET", _service_path(service, "meta"), into=ServiceMeta)

    async def set_meta(self, service: str, meta: ServiceMeta) -> ServiceMeta:
        """Write metadata by compare-and-swap on its index, and return it with the new index.

        Raises:
            Conflict: The index has changed.
            ServiceNotFound: The service does not exist.
        """
        return await self._http.request("PUT", _service_path(service, "meta"), into=ServiceMeta, body=meta)
