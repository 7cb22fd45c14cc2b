"""The program of the compose job. It reads one order from the standard input, and prints a `ComposeReply`."""

from __future__ import annotations

import sys

import msgspec

from controller.compose.dialect import resolve_own_project
from controller.compose.reader import decode_project
from controller.compose.translate import translate_project
from controller.compose.types import ComposeReply, ResolveOrder, TranslateOrder
from discovery.wire.errors import ServiceError


def answer(request: bytes) -> bytes:
    """Carry out an order."""
    order = msgspec.json.decode(request, type=ResolveOrder | TranslateOrder)
    reply: ComposeReply[object]
    try:
        if isinstance(order, ResolveOrder):
            reply = ComposeReply(resolve_own_project(order))
        else:
            options = (order.kept_images, order.resource_services, order.unprivileged_services, order.published or ())
            reply = ComposeReply(translate_project(decode_project(order.project), order.state, *options))
    except ServiceError as error:
        reply = ComposeReply(error=error.to_body())
    return msgspec.json.encode(reply)


if __name__ == "__main__":
    sys.stdout.buffer.write(answer(sys.stdin.buffer.read()))
