"""Open pages share updates only within a session."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from functools import partial

import pytest
from starlette.responses import Response

from controller.web.pacing import SESSION_STREAMS_MAX, UPDATE_INTERVAL_S, UpdatePacer
from discovery import clock
from discovery.wire.errors import Unavailable


async def test_pages_of_a_session_share_an_update_that_started_after_they_asked() -> None:
    pacer = UpdatePacer()
    rendered: list[str] = []

    async def render(text: str) -> Response:
        rendered.append(text)
        await asyncio.sleep(0)
        return Response(text)

    requests = [("ann", "/"), ("bob", "/"), ("ann", "/cluster")] * 30
    with pacer.open_stream("ann"), pacer.open_stream("bob"):
        replies = await asyncio.gather(
            *(pacer.update(token, url, partial(render, token + url)) for token, url in requests)
        )
        assert [reply.body for reply in replies] == [(token + url).encode() for token, url in requests]
        assert sorted(rendered) == ["ann/", "ann/cluster", "bob/"]
        assert (await pacer.update("ann", "/", partial(render, "later"))).body == b"later"


async def test_only_sessions_with_a_stream_take_turns_and_streams_are_limited() -> None:
    pacer, times_s = UpdatePacer(), list[float]()

    async def render() -> Response:
        times_s.append(clock.monotonic_s())
        return Response(status_code=404)

    with ExitStack() as stack:
        for _ in range(SESSION_STREAMS_MAX):
            stack.enter_context(pacer.open_stream("ann"))
        with pytest.raises(Unavailable):
            stack.enter_context(pacer.open_stream("ann"))
        for _ in range(3):
            assert (await pacer.update("ann", "/", render)).status_code == 404
    assert times_s[2] - times_s[0] > UPDATE_INTERVAL_S
    await asyncio.gather(*(pacer.update("ann", "/", render) for _ in range(2)))
    assert len(times_s) == 5
