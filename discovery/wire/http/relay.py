"""Relay the messages of an attach connection between two WebSockets."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from starlette.websockets import WebSocketDisconnect

from discovery.wire.http.server import MessageSocket, iter_messages

_DISCONNECT_POLL_INTERVAL_S = 1.0
_CLOSE_ABNORMAL = 1006


async def relay(client: MessageSocket, host: MessageSocket, is_client_gone: Callable[[], bool]) -> int | None:
    """Relay messages in both directions until the host has sent the exit status or the client disconnects.

    Return the client's close code (RFC 6455, section 7.4.1) if the client disconnected first. Raises `OSError` if the
    connection to the host is lost.
    """

    async def to_client() -> OSError | None:
        try:
            with suppress(WebSocketDisconnect):
                async for message in iter_messages(host):
                    await client.send_bytes(message)
        except OSError as error:
            return error  # The task group would wrap it in an exception group.
        return None

    async def to_host() -> int:
        while (message := await client.receive())["type"] == "websocket.receive":
            if not is_client_gone():
                with suppress(OSError):  # the host has disconnected, but `to_client` may still deliver frames
                    await host.send_bytes(message["bytes"])
        return int(message.get("code", _CLOSE_ABNORMAL))

    async with asyncio.TaskGroup() as group:
        to_client_task, to_host_task = tasks = group.create_task(to_client()), group.create_task(to_host())
        # `to_host` cannot see a disconnect while it waits for the job to read its input.
        while not (to_client_task.done() or to_host_task.done() or is_client_gone()):
            await asyncio.wait(tasks, timeout=_DISCONNECT_POLL_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED)
        to_client_task.cancel()
        to_host_task.cancel()
    if not to_host_task.cancelled():
        return to_host_task.result()
    if is_client_gone():
        return await to_host()  # Discard the remaining input to reach the close code.
    if error := to_client_task.result():
        raise error
    return None
