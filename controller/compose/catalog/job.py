"""The program of the catalog job. It reads one order from the standard input, and prints a `ComposeReply`."""

from __future__ import annotations

import sys

import msgspec

from controller.compose.catalog.fetch import fetch_blueprint, fetch_index
from controller.compose.catalog.render import render_template
from controller.compose.catalog.types import BlueprintOrder, IndexOrder, RenderOrder
from controller.compose.types import ComposeReply
from controller.model.catalog import printable
from discovery.wire.errors import Invalid, ServiceError


def answer(request: bytes) -> bytes:
    """Carry out an order."""
    reply: ComposeReply[object]
    try:
        match msgspec.json.decode(request, type=IndexOrder | BlueprintOrder | RenderOrder):
            case IndexOrder(url):
                reply = ComposeReply(fetch_index(url))
            case BlueprintOrder(url, name):
                reply = ComposeReply(fetch_blueprint(url, name))
            case order:
                reply = ComposeReply(render_template(order))
    except ServiceError as error:
        reply = ComposeReply(error=Invalid(printable(error.message), hint=printable(error.hint)).to_body())
    return msgspec.json.encode(reply)


if __name__ == "__main__":
    sys.stdout.buffer.write(answer(sys.stdin.buffer.read()))
