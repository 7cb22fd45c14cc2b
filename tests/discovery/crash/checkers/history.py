"""The history of client operations, which the checker reads and a failed round saves as JSON Lines.

A key has a value and a version. As in etcd, the version counts the writes since the key was created, and 0 means that
the key does not exist. Values are unique, so a read identifies the write that it observed. The version reveals a write
that was applied twice. Times are in seconds on a single monotonic clock.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Literal

import msgspec

OperationKind = Literal["get", "put", "cas", "delete"]
RequestOutcome = Literal["ok", "unknown", "refused"]


class Observation(msgspec.Struct, frozen=True):
    """The state of a key as shown by a response. `version` is -1 if the response does not include it."""

    value: str | None
    version: int = -1


class ClientOperation(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One request by one client.

    The outcome `ok` means that the request succeeded. `refused` means that it was certainly not applied. With
    `unknown`, it may have been applied at any time after `start_s`, even after all other operations.

    `observed` is the state of the key just before the operation, if the response shows it. For a `get`, that is the
    value read. A successful `cas` shows nothing beyond `expected`. `succeeded` is the result of a `cas`.
    """

    client: int
    kind: OperationKind
    key: str
    start_s: float
    end_s: float = 0.0
    outcome: RequestOutcome = "ok"
    value: str | None = None
    expected: str | None = None
    succeeded: bool = True
    observed: Observation | None = None
    revision: int = 0
    """The store's revision in the response, or 0 if it has none."""
    member: str = ""
    """The member that received the request, to help debug a failed history."""

    @property
    def is_write(self) -> bool:
        return self.kind != "get"


def save(path: Path, history: Iterable[ClientOperation]) -> None:
    encoder = msgspec.json.Encoder()
    path.write_bytes(b"".join(encoder.encode(operation) + b"\n" for operation in history))


def load(path: Path) -> list[ClientOperation]:
    decoder = msgspec.json.Decoder(ClientOperation)
    return [decoder.decode(line) for line in path.read_bytes().splitlines()]
