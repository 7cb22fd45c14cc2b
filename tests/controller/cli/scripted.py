"""A controller with scripted responses, for states that a real one reaches only with several nodes or after a wait."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field
from typing import Any

from starlette.requests import Request

from discovery.wire.errors import ServiceError
from discovery.wire.http import server
from tests.controller.cli.fake_controller import FakeControllerApi


@dataclass
class ScriptedRequest:
    line: str
    body: Any
    query: dict[str, str] = field(default_factory=dict)
    key: str = ""


class ScriptedController(FakeControllerApi):
    """Answers the scripted requests itself, and all others as the fake controller does."""

    def __init__(self) -> None:
        super().__init__()
        self.add_app("shop")
        self.received: list[ScriptedRequest] = []
        self._responses: dict[str, list[object]] = {}

    def script(self, line: str, *responses: object) -> None:
        """Answer `METHOD PATH` with these values or errors in turn, and then keep repeating the last one."""
        self._responses[line] = [*responses] or [None]

    def changes(self) -> list[tuple[str, Any]]:
        """Return the scripted requests other than GET since the last call, with their bodies."""
        received, self.received = self.received, []
        return [(request.line, request.body) for request in received if not request.line.startswith("GET")]

    def application(self) -> Any:
        fallback = super().application()

        async def handle(scope: Any, receive: Any, send: Any) -> None:
            line = f"{scope.get('method')} {scope['path']}"
            if line not in self._responses:
                return await fallback(scope, receive, send)
            request = Request(scope, receive)
            key = server.password_of(request.headers.get("Authorization", "")) or ""
            body = json.loads(await request.body() or "null")
            self.received.append(ScriptedRequest(line, body, dict(request.query_params), key))
            responses = self._responses[line]
            value = responses.pop(0) if len(responses) > 1 else responses[0]
            response = server.error_response(value) if isinstance(value, ServiceError) else server.json_response(value)
            await response(scope, receive, send)

        vars(handle).update(headers=fallback.headers, on_stop=fallback.on_stop)
        return handle


def rows(text: str) -> list[str]:
    """Return the lines of a table, with its cells separated by `|`."""
    return [re.sub(r" {2,}", "|", line) for line in text.splitlines()]
