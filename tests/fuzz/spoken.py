"""Targets of discovery's wires: what members say to each other, and streams of messages from clients."""

from __future__ import annotations

import json
import random
from collections.abc import Iterable

from discovery.etcd.jsonstream import JsonSplitter
from discovery.raft.transport import messages as peerwire
from discovery.raft.transport.messages import (
    ErrorReply,
    Join,
    LeaseTtls,
    MembershipChange,
    Message,
    OkReply,
    Propose,
    RenewLeases,
    RpcRequest,
    RpcResponse,
)
from discovery.store import codec
from discovery.store.codec import CodecError
from discovery.store.operations import PutRequest, RequestRefused, StoreCommand
from tests.fuzz import mutation
from tests.fuzz.harness import Violation


class PeerMessages:
    """Decode what another member sends: a message that comes back the same, or `InvalidPeerMessage`."""

    def open(self) -> None: ...
    def close(self) -> None: ...

    def seeds(self) -> Iterable[bytes]:
        payload = codec.encode_command(StoreCommand(id=1, time_ms=2, operation=PutRequest(key=b"a", value=b"1")))
        messages: list[Message] = [
            RpcRequest(1, Propose(payload)),
            RpcRequest(2, RenewLeases([1, 2, 3])),
            RpcRequest(3, Join("127.0.0.1:4001", 7)),
            RpcRequest(4, MembershipChange("add", "b", "127.0.0.1:4002")),
            RpcResponse(1, OkReply(5)),
            RpcResponse(2, LeaseTtls([10, 0])),
            RpcResponse(3, ErrorReply("not_leader", "b leads")),
        ]
        for message in messages:
            yield peerwire.encode(message)[peerwire.LENGTH.size :]

    def mutate(self, data: bytes, dice: random.Random) -> bytes:
        return mutation.of_bytes(data, dice)

    def run(self, data: bytes) -> str:
        try:
            message = peerwire.decode(data)
        except peerwire.InvalidPeerMessage:
            return "unreadable"
        again = peerwire.encode(message)[peerwire.LENGTH.size :]
        if peerwire.decode(again) != message:
            raise Violation("a message comes back as another")
        if isinstance(message, RpcRequest) and isinstance(message.call, Propose):
            try:
                codec.decode_command(message.call.command)
            except CodecError:
                return "Ask Propose of nonsense"
        inner = getattr(message, "call", None) or getattr(message, "result", None)
        return f"{type(message).__name__} {type(inner).__name__ if inner is not None else ''}"


class Streams:
    """Cut a stream of messages: however it arrives, the same objects, which are all of it; else `Refused`."""

    def open(self) -> None: ...
    def close(self) -> None: ...

    def seeds(self) -> Iterable[bytes]:
        create = {"create_request": {"key": "YQ==", "filters": ["NOPUT"]}}
        yield json.dumps(create).encode()
        yield json.dumps(create).encode() + b" \n" + json.dumps({"cancel_request": {"watch_id": 1}}).encode()
        yield b'{"a":"\\"}{\\\\"}{"b":{}}{}'

    def mutate(self, data: bytes, dice: random.Random) -> bytes:
        return mutation.of_bytes(data, dice) if dice.random() < 0.7 else data + mutation.of_json_text(data, dice)

    def run(self, data: bytes) -> str:
        whole, rest, refused = self._cut([data])
        dice = random.Random(len(data))
        cuts = sorted(dice.randrange(len(data) + 1) for _ in range(5))
        parts = [data[a:b] for a, b in zip([0, *cuts], [*cuts, len(data)], strict=True)]
        if self._cut(parts) != (whole, rest, refused):
            raise Violation("it matters how the bytes arrive")
        if not refused and b"".join(data.split()) != b"".join(b"".join([*whole, rest]).split()):
            raise Violation("something got lost")
        for message in whole:
            if not (message.startswith(b"{") and message.endswith(b"}")):
                raise Violation(f"no object: {message[:50]!r}")
        return f"{min(len(whole), 4)} objects{', refused' if refused else ''}{', rest' if rest else ''}"

    @staticmethod
    def _cut(parts: Iterable[bytes]) -> tuple[list[bytes], bytes, bool]:
        messages, found = JsonSplitter(), []
        for part in parts:
            messages.feed(part)
            try:
                for message in messages.take():
                    found.append(message)
            except RequestRefused:
                return found, b"", True
        return found, bytes(messages._buffer), False
