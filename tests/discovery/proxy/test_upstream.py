"""A request is repeated only if that cannot apply a write twice."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext

import pytest
from starlette.requests import HTTPConnection
from starlette.responses import JSONResponse, Response

from discovery.proxy.upstream import Upstream
from discovery.store.operations import RequestRefused
from discovery.wire.errors import DeadlineExceeded, Internal
from tests.support.virtual_time import VirtualTimeLoop
from tests.support.web import serving


@pytest.mark.parametrize(
    ("is_write", "status", "body", "error_class"),
    [
        (True, 503, {"code": 14, "message": "no leader"}, None),
        (True, 500, {"code": 14, "message": "leader changed"}, DeadlineExceeded),
        (True, 408, {"code": 4}, DeadlineExceeded),
        (False, 408, {"code": 4}, None),
        (True, 400, {"code": 3, "message": "bad connection"}, RequestRefused),
        (False, 502, "text", Internal),
    ],
)
def test_error_decides_whether_the_next_member_is_tried(
    is_write: bool, status: int, body: object, error_class: type[Exception] | None
) -> None:
    async def scenario() -> None:
        ports: dict[str, list[int | None]] = {"/v3/kv/range": [], "/v3/kv/txn": []}

        async def handler(request: HTTPConnection) -> Response:
            ports[request.url.path].append(request.scope["server"][1])
            return JSONResponse(body, status) if len(ports["/v3/kv/txn"]) == 1 else Response(b"ok")

        async with serving(handler) as first, serving(handler) as second:
            upstream = Upstream([f"http://127.0.0.1:{port}" for port in (first, second)])
            with pytest.raises(error_class) if error_class else nullcontext():
                assert await upstream.request("/v3/kv/txn", {}, is_write=is_write) == b"ok"
            await upstream.close()
        assert [len(set(asked)) for asked in ports.values()] == [int(is_write), 1 if error_class else 2]

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))
