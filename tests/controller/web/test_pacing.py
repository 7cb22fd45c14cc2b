"""Open pages share updates only within a session."""

from __future__ import annotations

import asyncio
from functools import partial

from starlette.responses import Response

from controller.web.pacing import UpdatePacer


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
