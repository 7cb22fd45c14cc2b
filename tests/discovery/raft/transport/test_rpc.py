"""Every request to a peer ends with its own result, and is then forgotten."""

from __future__ import annotations

import asyncio
from typing import Any

from discovery.raft.transport.messages import OkReply, Probe, RpcResponse
from discovery.raft.transport.rpc import RpcClient
from tests.support.virtual_time import VirtualTimeLoop


def test_call_ends_with_a_response_a_disconnection_or_a_timeout() -> None:
    async def scenario() -> None:
        request_ids: dict[str, int] = {}

        def send(id: str, request: Any) -> bool:
            request_ids[id] = request.id
            return id != "unreachable"

        rpc = RpcClient(send)
        async with asyncio.TaskGroup() as tasks:
            calls = [tasks.create_task(rpc.call(id, Probe(), 5)) for id in ("up", "lost", "unreachable", "silent")]
            await asyncio.sleep(1)
            rpc.on_disconnected("lost")
            rpc.handle_response(RpcResponse(request_ids["up"], OkReply(7)))
            await asyncio.sleep(1)
            assert [call.done() for call in calls] == [True, True, True, False]
            assert (await asyncio.gather(*calls), len(rpc)) == ([OkReply(7), None, None, None], 0)

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))
