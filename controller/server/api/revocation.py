"""End a stream or a terminal when its caller is no longer allowed to open it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from dataclasses import replace
from typing import Any

import msgspec
from starlette.types import Message
from starlette.websockets import WebSocket, WebSocketDisconnect, WebSocketState

from controller.model.apps import App
from controller.model.errors import AppNotFound
from controller.model.permissions import Permission, check_permission
from controller.server.api.routing import ApiHandler, ApiRequest
from controller.server.auth.authenticator import SNAPSHOT_AGE_MAX_S, token_principal
from controller.server.auth.directory import store_deadline
from discovery.wire.attach import frames
from discovery.wire.errors import ServiceError
from discovery.wire.http.server import RESPONSE_SENT

# Together with SNAPSHOT_AGE_MAX_S, these add up to less than the 5 s that docs/users.md promises.
CHECK_INTERVAL_S = 0.5
CHECK_TIMEOUT_S = 3.5
_ERROR_SEND_TIMEOUT_S = 0.2


async def call_while_allowed(handler: ApiHandler, permission: Permission, request: ApiRequest[Any]) -> object:
    """Call a streaming handler. Cancel it, and tell the client why, once the permission cannot be confirmed."""
    has_started = False

    async def send(message: Message) -> None:
        nonlocal has_started
        has_started = True
        await request.http.send(message)

    response = asyncio.ensure_future(handler(replace(request, http=replace(request.http, send=send))))
    denial = asyncio.ensure_future(_wait_for_denial(permission, request))
    try:
        await asyncio.wait([response, denial], return_when=asyncio.FIRST_COMPLETED)
        if response.done():
            return response.result()
        error, connection = denial.result(), request.http.raw
        request.audit.fail(error)
        if isinstance(connection, WebSocket) and connection.application_state is not WebSocketState.CONNECTING:
            await _close(request, connection.send_bytes(frames.encode(frames.ErrorFrame(error.to_body()))))
        elif has_started:
            event = b"event: error\ndata: " + msgspec.json.encode(error.to_body()) + b"\n\n"
            await _close(request, request.http.send({"type": "http.response.body", "body": event}))
        else:
            raise error
        return RESPONSE_SENT
    finally:
        response.cancel()
        denial.cancel()
        await asyncio.gather(response, denial, return_exceptions=True)


async def _close(request: ApiRequest[Any], send_error: Awaitable[None]) -> None:
    """Send the last message. A client that stops reading must not be able to keep its terminal."""
    try:
        async with asyncio.timeout(_ERROR_SEND_TIMEOUT_S):
            await send_error
    except (OSError, RuntimeError, WebSocketDisconnect):
        request.http.transport.abort()


async def _wait_for_denial(permission: Permission, request: ApiRequest[Any]) -> ServiceError:
    backend, target, checked_snapshot = request.backend, request.target, None
    while True:
        await asyncio.sleep(CHECK_INTERVAL_S)
        try:
            async with store_deadline(CHECK_TIMEOUT_S):
                snapshot = await backend.directory.read(SNAPSHOT_AGE_MAX_S)
                if snapshot is not checked_snapshot and isinstance(target, App):  # It may be in another team now.
                    with suppress(AppNotFound):
                        target, _ = await backend.store.app_with_revision(target.id)
            checked_snapshot = snapshot
            check_permission(token_principal(snapshot, request.principal.token_id), permission, target)
        except ServiceError as error:
            return error
