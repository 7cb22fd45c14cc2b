"""One caller's requests wait for that caller's share, and a refused caller's body is never read."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, ExitStack, aclosing, suppress

import msgspec
import pytest

from controller.daemon import ControllerDaemon
from controller.model.apps import NewApp
from controller.model.auth import RoleGrant
from controller.model.errors import TooManyRequests
from controller.server.api import fairness
from controller.server.api.app import ENDPOINTS
from discovery import clock
from hostd.types.logs import LOG_BUFFER_MIN_BYTES, LogLine
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.controller.server.api.access import connect, fill_path, name_of
from tests.controller.server.api.support import held_request, object_kind
from tests.support.users import sign_in


async def test_object_of_another_team_is_refused_before_the_body(
    controller: ControllerDaemon, own: dict[str, str]
) -> None:
    key = await sign_in(controller, "eve")
    for endpoint in ENDPOINTS:
        if endpoint.body_type and object_kind(endpoint):
            async with held_request(controller, fill_path(name_of(endpoint), own), key) as (status, _, _):
                assert status == b"404", name_of(endpoint)


async def test_large_bodies_delay_only_their_user_with_all_tokens(controller: ControllerDaemon) -> None:
    grant, directory = RoleGrant(role="deployer"), controller.backend.directory
    eve_key, alice_key = await sign_in(controller, "eve", grant), await sign_in(controller, "alice", grant)
    _, second_key = await directory.create_token((await directory.read()).user("eve").id, "cli")
    body = msgspec.json.encode({"name": "a" * 1_000_000})

    async def duration_s(key: str, count: int) -> float:
        started_s = clock.monotonic_s()
        async with connect(controller, key) as http:
            for _ in range(count):
                assert (await http.exchange("POST", "/apps", data=body, timeout_s=60))[0] == 400
        return clock.monotonic_s() - started_s

    assert await duration_s(eve_key, 5) < 1
    eve_s, alice_s, root_s = await asyncio.gather(
        duration_s(second_key, 1), duration_s(alice_key, 4), duration_s(KEY, 7)
    )
    assert eve_s > 3
    assert max(alice_s, root_s) < 1


async def test_small_request_pays_for_what_it_reads(controller: ControllerDaemon, client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="large"))
    await new_release(client, app, env={"A": "x" * 100_000})
    with controller.backend.flows.open("eve") as flow:
        await controller.store.releases(app.id)
        assert fairness.BURST_UNITS - flow.balance_units() > 100_000 / fairness.TRANSFER_BYTES_PER_UNIT


async def test_one_large_message_costs_more_than_its_bytes_in_small_ones() -> None:
    large, small = fairness.RequestFlow(), fairness.RequestFlow()
    large.charge_message(2**20)
    for _ in range(64):
        small.charge_message(2**14)
    assert fairness.BURST_UNITS - large.balance_units() > 4 * (fairness.BURST_UNITS - small.balance_units())


@pytest.mark.parametrize(("spent_units", "seat_count"), [(0, fairness.SEAT_COUNT), (fairness.BURST_UNITS, 1)])
async def test_request_without_a_seat_is_refused_after_the_timeout(spent_units: int, seat_count: int) -> None:
    flow = fairness.RequestFlow()
    flow.charge_body(spent_units * fairness.BODY_BYTES_PER_UNIT)

    async def occupy() -> None:
        async with flow.seat():
            await asyncio.sleep(2 * fairness.QUEUE_TIMEOUT_S)

    results = await asyncio.gather(*(occupy() for _ in range(fairness.SEAT_COUNT)), occupy(), return_exceptions=True)
    assert isinstance(results[1 if spent_units else -1], TooManyRequests)
    assert results[: seat_count + 1].count(None) == seat_count
    await occupy()


def test_open_requests_are_limited_and_a_lone_caller_gets_a_higher_rate() -> None:
    flows = fairness.RequestFlows()
    with ExitStack() as stack:
        for _ in range(fairness.OPEN_REQUESTS_MAX):
            assert stack.enter_context(flows.open("eve")).units_per_s == fairness.UNCONTENDED_UNITS_PER_S
        with pytest.raises(TooManyRequests):
            stack.enter_context(flows.open("eve"))
        stack.enter_context(flows.open("alice"))
    with flows.open("eve") as flow:
        assert flow.units_per_s == fairness.UNITS_PER_S


async def test_each_user_has_few_log_streams_and_two_large_buffers(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fairness, "LOG_SLOT_COUNT", 3)
    await running_app(client, host, 1)
    (job,) = host.up_jobs()
    host.write_log(job.spec.id, "hello")
    eve, alice = [await sign_in(controller, name, RoleGrant(role="deployer")) for name in ("eve", "alice")]
    stack = AsyncExitStack()

    async def open_log(key: str, query: str = "follow=true") -> int:
        http = await stack.enter_async_context(connect(controller, key))
        await anext(await stack.enter_async_context(aclosing(http.events(f"/apps/example/log?{query}", LogLine))))
        return host.log_buffers_bytes[-1]

    large_bytes = fairness.LARGE_LOG_BUFFER_BYTES
    async with stack:
        assert [await open_log(eve) for _ in range(3)] == [large_bytes, large_bytes, LOG_BUFFER_MIN_BYTES]
        for query in ("follow=true", "lines=1", f"job={job.spec.id}", "search=%7B%7D"):
            with pytest.raises(TooManyRequests):
                await open_log(eve, query)
        assert await open_log(alice) == large_bytes
    await asyncio.sleep(1)
    async with stack:
        assert await open_log(eve, "lines=1") == large_bytes


async def test_log_streams_of_all_users_are_limited_and_leave_room_for_others() -> None:
    flows = fairness.RequestFlows()
    for _ in range(2):  # Closed streams return their slots and buffers.
        buffers_bytes, served_users = [], set()
        with ExitStack() as stack:
            for user in range(50):
                flow = stack.enter_context(flows.open(str(user)))
                with suppress(TooManyRequests):
                    while True:
                        buffers_bytes.append(stack.enter_context(flow.log_buffer(1)))
                        served_users.add(user)
        assert (len(buffers_bytes), buffers_bytes.count(fairness.LARGE_LOG_BUFFER_BYTES)) == (128, 8)
        assert len(served_users) == 9
