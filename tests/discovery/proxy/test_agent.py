"""An agent mirrors the store through disconnects, restarts and compactions without missing a change."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path
from typing import Any

import dns.asyncquery
import dns.message
import dns.rcode
import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery import daemon as discovery_daemon
from discovery.client import compare_missing
from discovery.daemon import Daemon
from discovery.errors import Compacted, LeaseNotFound, ServiceNotFound, TransactionFailed
from discovery.etcd import replies, requests, tls_listener
from discovery.etcd.access import CONTROLLER_ROLE, HOST_ROLE, READ_ONLY_ROLE, Role
from discovery.proxy import encode, mirror
from discovery.proxy.agent import Agent
from discovery.proxy.upstream import Upstream
from discovery.raft import offline
from discovery.store.operations import Compact, Operation, PutRequest, RangeRequest, RequestRefused, TxnOp
from discovery.store.state import KeyValueState
from discovery.types import Delete, Instance, Put, Service, ServiceMeta, StoreStatus
from discovery.wire.errors import DeadlineExceeded, Invalid, ServiceError, Unavailable
from discovery.wire.http import server
from discovery.wire.http.client import HttpClient
from discovery.wire.tls.contexts import client_context
from hostd.node.ca import CertificateAuthority
from tests.discovery.client import ExtendedServices, ExtendedStore, Get
from tests.discovery.conftest import TIMEOUT_S, DaemonProcess, running_daemon
from tests.discovery.proxy.support import running_agent, wait_connected
from tests.discovery.store.support import DELETES, PUTS, TRANSACTIONS, with_relative_revisions
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until

ALL_KEYS = RangeRequest(key=b"\0", range_end=b"\0")


@pytest.fixture(autouse=True)
def _probe_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mirror, "PROBE_INTERVAL_S", 0.1)


@pytest.fixture
async def agent(daemon: Daemon, address: str, tmp_path: Path) -> AsyncIterator[Agent]:
    async with running_agent(tmp_path / "a.sock", address) as agent:
        await wait_connected(agent)
        yield agent


@pytest.fixture
def agent_address(agent: Agent, tmp_path: Path) -> str:
    del agent
    return f"unix://{tmp_path / 'a.sock'}"


async def assert_mirrored(agent: Agent, state: KeyValueState) -> None:
    await async_wait_until("the mirror catches up", lambda: agent.mirror.state.revision == state.revision)
    assert agent.mirror.state.read(ALL_KEYS) == state.read(ALL_KEYS)


async def test_agent_serves_the_same_api_as_a_member(agent_address: str, agent: Agent, daemon: Daemon) -> None:
    async with ExtendedStore(agent_address) as store, ExtendedServices(agent_address) as services:
        assert await store.put("a", b"1") == 2
        assert agent.mirror.state.revision == 2, "a client reads its own writes"
        assert await store.create("b", b"\xff\0", lease=await store.lease_grant(30)) == 3
        with pytest.raises(TransactionFailed):
            await store.create("b", b"2")
        with pytest.raises(LeaseNotFound):
            await store.put("c", b"1", lease=12345)
        result = await store.transact([compare_missing("x")], [Put("x", b"1"), Get("x"), Delete("a")])
        assert result.succeeded
        assert [[item.key for item in items] for items in result.results] == [[], ["x"], ["a"]]
        lease = await store.lease_grant(30)
        assert await store.lease_keep_alive(lease) == 30
        instance = await services.register(Instance(id="i", service="web", host="10.0.0.1", port=1), lease=lease)
        assert instance.created_index > 0
        assert await services.instances("web") == [instance] == list(agent.catalog.instances("web"))
        meta = await services.set_meta("web", ServiceMeta(data={"a": "1"}))
        assert await services.meta("web") == meta
        await services.create("db", leader_type="manual")
        await store.lease_revoke(lease)
        assert await services.instances("web") == []
        await services.remove("web")
        with pytest.raises(ServiceNotFound):
            await services.remove("web")
        assert await services.all() == [Service(name="db", leader_type="manual")]
    await assert_mirrored(agent, daemon.member.state)
    assert daemon.member.state.read(ALL_KEYS).count == 3


async def test_new_agent_copies_the_store_in_pages(daemon: Daemon, address: str, tmp_path: Path) -> None:
    async with ExtendedStore(address) as store:
        lease = await store.lease_grant(30)
        for number in range(30):
            await store.txn([], [Put(f"k/{number}/{n}", b"v" * n, lease if n == 3 else 0) for n in range(20)])
        await store.delete_prefix("k/7/")
        async with running_agent(tmp_path / "a.sock", address) as agent:
            await wait_connected(agent)
            await assert_mirrored(agent, daemon.member.state)
            await store.lease_revoke(lease)
            await store.put("k/7/1", b"again")
            await store.put("k/8/1", b"again")
            await assert_mirrored(agent, daemon.member.state)
            assert agent.mirror.resync_count == 1


async def test_disconnected_agent_serves_only_local_reads(process: DaemonProcess, tmp_path: Path) -> None:
    process.start()
    port = free_port()
    async with ExtendedStore(process.address) as store, ExtendedServices(process.address) as services:
        await services.register(Instance(id="i", service="web", host="10.0.0.1", port=1))
        await store.put("a", b"1")
    async with running_agent(tmp_path / "a.sock", process.address) as agent, asyncio.TaskGroup() as tasks:
        await wait_connected(agent)
        task = tasks.create_task(serve_dns(agent, port))
        process.kill()
        await async_wait_until("the agent disconnects", lambda: not agent.mirror.is_connected)
        local_address = f"unix://{tmp_path / 'a.sock'}"
        async with (
            ExtendedStore(local_address, timeout_s=1.0) as store,
            ExtendedServices(local_address, timeout_s=1.0) as services,
        ):
            assert [instance.host for instance in await services.instances("web")] == ["10.0.0.1"]
            assert (await query_dns(port, "web.discoverd")).answer[0][0].to_text() == "10.0.0.1"
            local_reply = await store._http.request("POST", "/v3/kv/range", body={"key": "YQ==", "serializable": True})
            assert b'"MQ=="' in local_reply
            with pytest.raises(Unavailable):
                await store.get("a")
            with pytest.raises(Unavailable):
                await store.put("a", b"2")
        process.start()
        async with ExtendedStore(local_address) as store:
            await store.put("a", b"3")
        await wait_connected(agent)
        assert agent.mirror.resync_count == 1
        task.cancel()


async def serve_dns(agent: Agent, port: int) -> None:
    from discovery.registry.dns import DnsServer
    from discovery.registry.resolvers import Resolvers

    await DnsServer(agent.catalog, Resolvers(Path("/nonexistent"), ""), agent.mirror.is_ready).run("127.0.0.1", port)


async def query_dns(port: int, name: str) -> dns.message.Message:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            try:
                return await dns.asyncquery.udp(dns.message.make_query(name, "A"), "127.0.0.1", timeout=1.0, port=port)
            except (dns.exception.Timeout, OSError):
                continue


async def test_agent_is_unavailable_before_its_first_snapshot(tmp_path: Path) -> None:
    port = free_port()
    async with (
        running_agent(tmp_path / "a.sock", f"unix://{tmp_path / 'missing'}") as agent,
        asyncio.TaskGroup() as tasks,
    ):
        task = tasks.create_task(serve_dns(agent, port))
        assert (await query_dns(port, "web.discoverd")).rcode() == dns.rcode.SERVFAIL
        async with ExtendedStore(f"unix://{tmp_path / 'a.sock'}", timeout_s=0.5) as store:
            with pytest.raises(Unavailable):
                await store.get("a")
            with pytest.raises(Unavailable):
                await store._http.request("POST", "/v3/kv/range", body={"key": "YQ==", "serializable": True})
        task.cancel()


async def test_watch_through_an_agent_survives_member_restarts(process: DaemonProcess, tmp_path: Path) -> None:
    process.start()
    received_events: list[bytes] = []
    async with running_agent(tmp_path / "a.sock", process.address) as agent, asyncio.TaskGroup() as tasks:

        async def watch() -> None:
            async with (
                ExtendedStore(f"unix://{tmp_path / 'a.sock'}") as store,
                aclosing(store.watch("w/", from_revision=2)) as events,
            ):
                async for event in events:
                    if event.value is not None and not event.is_current:
                        received_events.append(event.value)

        await agent.mirror.wait_ready()  # A later snapshot would not include revision 2.
        task = tasks.create_task(watch())
        expected = []
        for round in range(4):
            async with ExtendedStore(process.address) as store:
                for number in range(20):
                    expected.append(b"%d-%d" % (round, number))
                    await store.put(f"w/{number % 3}", expected[-1])
            process.kill()
            process.start()
        await async_wait_until("the watch delivers all writes", lambda: len(received_events) >= len(expected))
        assert received_events == expected
        assert agent.mirror.resync_count == 1
        task.cancel()


async def test_changes_compacted_while_disconnected_are_delivered_as_a_diff(
    process: DaemonProcess, tmp_path: Path
) -> None:
    process.start()
    received_events: list[tuple[str, str]] = []
    caught_up = asyncio.Event()
    async with ExtendedServices(process.address) as services:
        for id in ("unchanged", "removed", "modified"):
            await services.register(Instance(id=id, service="web", host="10.0.0.1", port=1))
    async with (
        running_agent(tmp_path / "a.sock", f"unix://{tmp_path / 'link'}") as agent,
        asyncio.TaskGroup() as tasks,
    ):

        async def watch() -> None:
            async with (
                ExtendedServices(f"unix://{tmp_path / 'a.sock'}") as services,
                aclosing(services.watch("web")) as events,
            ):
                async for event in events:
                    received_events.append((event.kind, event.instance.id if event.instance else ""))
                    if event.kind == "current":
                        caught_up.set()

        (tmp_path / "link").symlink_to(tmp_path / "d.sock")
        task = tasks.create_task(watch())
        async with asyncio.timeout(TIMEOUT_S):
            await caught_up.wait()
        assert sorted(received_events[:3]) == [("up", "modified"), ("up", "removed"), ("up", "unchanged")]
        del received_events[:]
        (tmp_path / "link").unlink()
        process.kill()  # Breaks the agent's connections. It cannot reconnect until the link is restored.
        process.start()
        async with ExtendedServices(process.address) as services, ExtendedStore(process.address) as store:
            await services.deregister("web", "removed")
            await services.register(Instance(id="modified", service="web", host="10.0.0.1", port=2))
            await services.register(Instance(id="added", service="web", host="10.0.0.1", port=1))
            revision = await store.put("x", b"1")
            await store._http.request("POST", "/v3/kv/compaction", body={"revision": revision})
        (tmp_path / "link").symlink_to(tmp_path / "d.sock")
        await async_wait_until("the watch delivers three events", lambda: len(received_events) >= 3)
        assert sorted(received_events) == [("down", "removed"), ("up", "added"), ("update", "modified")]
        assert agent.mirror.resync_count == 2
        assert [instance.id for instance in agent.catalog.instances("web")] == ["unchanged", "modified", "added"]
        task.cancel()


async def test_key_watches_do_not_skip_changes_that_a_new_snapshot_covers(
    daemon: Daemon, address: str, tmp_path: Path
) -> None:
    """A watch that began with a snapshot gets the difference. A watch from a revision fails as compacted."""
    link = tmp_path / "link.sock"
    async with (
        asyncio.timeout(TIMEOUT_S),
        running_agent(tmp_path / "a.sock", f"unix://{link}") as agent,
        ExtendedStore(address) as store,
        ExtendedStore(f"unix://{tmp_path / 'a.sock'}") as local_store,
        aclosing(local_store.watch("w/")) as from_snapshot,
        aclosing(local_store.watch("w/", from_revision=2)) as from_revision,
    ):
        async with server.listen_unix(daemon.application(), link):
            await wait_connected(agent)
            for watch in (from_snapshot, from_revision):
                assert (await anext(watch)).is_current
            await store.put("w/removed", b"1")
            for watch in (from_snapshot, from_revision):
                assert (await anext(watch)).key == "w/removed"
        await async_wait_until("the agent disconnects", lambda: not agent.mirror.is_connected)
        await store.delete("w/removed")
        await store.put("w/added", b"2")
        await daemon.member.propose(Compact(revision=await store.put("other", b"3")))
        async with server.listen_unix(daemon.application(), link):
            changes = [await anext(from_snapshot) for _ in range(2)]
            assert {change.key: change.value for change in changes} == {"w/removed": None, "w/added": b"2"}
            with pytest.raises(Compacted):
                await anext(from_revision)


async def test_replaced_store_triggers_a_new_snapshot(tmp_path: Path) -> None:
    """After `force-new-cluster` or a restore, the mirror must drop keys that the members no longer have."""
    socket = tmp_path / "d.sock"
    async with running_agent(tmp_path / "a.sock", f"unix://{socket}") as agent:
        async with running_daemon(tmp_path / "one", socket):
            async with ExtendedStore(f"unix://{socket}") as store:
                for number in range(10):
                    await store.put(f"old/{number}", b"1")
            await async_wait_until("the mirror catches up", lambda: agent.mirror.state.revision == 11)
        async with running_daemon(tmp_path / "two", socket) as daemon:
            async with ExtendedStore(f"unix://{socket}") as store:
                await store.put("new", b"1")
            await async_wait_until(
                "the agent takes a new snapshot", lambda: agent.mirror.is_connected and agent.mirror.resync_count == 2
            )
            await assert_mirrored(agent, daemon.member.state)


async def test_agent_fails_over_to_a_reachable_member(daemon: Daemon, address: str, tmp_path: Path) -> None:
    dead_addresses = [f"unix://{tmp_path / 'dead-1'}", f"unix://{tmp_path / 'dead-2'}"]
    second_socket = tmp_path / "second.sock"
    async with running_agent(tmp_path / "a.sock", *dead_addresses, f"unix://{second_socket}", *dead_addresses) as agent:
        async with server.listen_unix(daemon.application(), second_socket):
            await wait_connected(agent)
            async with ExtendedStore(f"unix://{tmp_path / 'a.sock'}") as store:
                await store.put("a", b"1")
        await async_wait_until("the agent disconnects", lambda: not agent.mirror.is_connected)
        del address


async def test_agent_disconnects_from_a_member_whose_watch_lags(
    agent: Agent, daemon: Daemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mirror, "LAG_MAX_S", 0.2)
    previous_failure_count = agent.mirror.failure_count
    monkeypatch.setattr(agent.watches, "on_applied", lambda _: None)
    monkeypatch.setattr(daemon.watches, "on_applied", lambda _: None)
    daemon.member.on_applied._listeners.clear()
    async with ExtendedStore(f"unix://{agent.upstream.address.removeprefix('unix://')}") as store:
        await store.put("a", b"1")
    await async_wait_until(
        "the agent records a connection failure", lambda: agent.mirror.failure_count > previous_failure_count
    )
    await assert_mirrored(agent, daemon.member.state)


async def test_mirror_history_is_bounded(agent: Agent, daemon: Daemon, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mirror, "HISTORY_EVENTS_MAX", 10)
    async with ExtendedStore(agent.upstream.address) as store:
        for number in range(50):
            await store.put("a", b"%d" % number)
    await assert_mirrored(agent, daemon.member.state)
    assert agent.mirror.state.history_event_count <= 11


@settings(max_examples=300, deadline=None)
@given(st.lists(PUTS | DELETES | TRANSACTIONS, max_size=8))
def test_results_round_trip_through_json(bodies: list[Operation]) -> None:
    """A mirror that applies the resulting events must also equal the store."""
    state, replica = KeyValueState(), KeyValueState()
    for body in bodies:
        operation = with_relative_revisions(body, state.revision)
        assert isinstance(operation, TxnOp)
        path, json = encode.gateway_request(operation)
        request_types: dict[str, Any] = {
            "put": requests.PutJson,
            "deleterange": requests.DeleteJson,
            "txn": requests.TxnJson,
        }
        request: Any = requests.decode(msgspec.json.encode(json), request_types[path.rpartition("/")[2]])
        try:
            outcome = state.apply(request.to_operation())
        except RequestRefused:
            continue
        raw = msgspec.json.encode(requests.encode_outcome(outcome))
        expected = _without_previous(msgspec.to_builtins(outcome.result))
        actual = encode.operation_result(operation, replies.decode(raw, replies.Reply))
        assert _without_previous(msgspec.to_builtins(actual)) == expected
        if outcome.events:
            assert replica.apply_mirrored([event.record for event in outcome.events]) == outcome.events
    assert replica.read(ALL_KEYS) == state.read(ALL_KEYS)
    assert replica.events_from(1) == state.events_from(1)
    if state.revision > 2:
        state.apply(Compact(revision=state.revision))


def _without_previous(value: object) -> object:
    """Remove `has_previous`, which depends on the request. An agent always requests the previous values."""
    if isinstance(value, dict):
        return {key: _without_previous(item) for key, item in value.items() if key != "has_previous"}
    if isinstance(value, list):
        return [_without_previous(item) for item in value]
    return value


async def test_write_with_unknown_outcome_is_not_retried(tmp_path: Path) -> None:
    """The first member serves a read, receives the write and dies. The write must not be sent to the second."""
    contacted_members: list[str] = []

    async def crash_on_write(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if not contacted_members:
            return await respond(reader, writer, "first")
        await reader.readuntil(b"\r\n\r\n")
        contacted_members.append("first")
        writer.close()

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, name: str = "second") -> None:
        await reader.readuntil(b"\r\n\r\n")
        contacted_members.append(name)
        body = b'{"header":{"revision":"7"},"kvs":[]}'
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
        writer.close()

    first_server = await asyncio.start_unix_server(crash_on_write, tmp_path / "first")
    second_server = await asyncio.start_unix_server(respond, tmp_path / "second")
    upstream = Upstream([f"unix://{tmp_path / name}" for name in ("missing", "first", "second")])
    while not upstream.address.endswith("missing"):
        upstream.fail_over(upstream.address)
    replica = mirror.Mirror(upstream, "agent")
    with pytest.raises(DeadlineExceeded):
        await replica.propose(PutRequest(key=b"a"))
    assert contacted_members == ["first", "first"]
    assert (await replica.read(RangeRequest(key=b"a"))).count == 0
    assert contacted_members == ["first", "first", "first", "second"], "a read may be retried"
    await upstream.close()
    first_server.close()
    second_server.close()


async def test_probe_reply_older_than_the_watch_causes_no_resync(
    agent: Agent, daemon: Daemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reply to a probe may be older than changes that the watch has delivered in the meantime."""
    real_request = agent.upstream.request_current

    async def delayed_request(path: str, body: Any) -> bytes:
        raw = await real_request(path, body)
        async with ExtendedStore(agent.upstream.address) as store:
            revision = await store.put("a", b"1")
        assert await agent.mirror.wait_revision(revision, TIMEOUT_S)
        return raw

    previous_revision = agent.mirror.state.revision
    monkeypatch.setattr(agent.upstream, "request_current", delayed_request)
    assert await agent.mirror._probe() >= previous_revision
    monkeypatch.setattr(agent.upstream, "request_current", real_request)
    await assert_mirrored(agent, daemon.member.state)
    assert (agent.mirror.resync_count, agent.mirror.failure_count) == (1, 0)


async def test_agent_authenticates_with_its_certificate_and_has_the_host_role(tmp_path: Path) -> None:
    ca = CertificateAuthority.ensure(tmp_path)
    ca_file, server_pem, host_pem = (tmp_path / name for name in ("ca.pem", "server.pem", "host.pem"))
    server_pem.write_bytes(ca.issue_server(["127.0.0.1"]))
    host_pem.write_bytes(ca.issue_client("host-9", role="host"))
    listener_config = tls_listener.TlsListenerConfig("127.0.0.1", 0, ca_file, server_pem)
    async with (
        running_daemon(tmp_path / "state") as daemon,
        tls_listener.listen(listener_config, daemon.application) as port,
    ):
        tls = client_context(str(host_pem), str(host_pem), ca_file.read_text())
        agent = Agent.create([f"https://127.0.0.1:{port}"], "host-9", tls)
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(agent.run())
            async with server.listen_unix(agent.application(), tmp_path / "a.sock"):
                await wait_connected(agent)
                local_address = f"unix://{tmp_path / 'a.sock'}"
                async with ExtendedStore(local_address) as store, ExtendedServices(local_address) as services:
                    lease = await store.lease_grant(30)
                    instance = await services.register(
                        Instance(id="i", service="web", host="10.0.0.1", port=1), lease=lease
                    )
                    assert await services.instances("web") == [instance]
                    assert await store.lease_keep_alive(lease) == 30
                    with pytest.raises(ServiceError, match="permission denied"):
                        await store.put("/forbidden/key", b"1")
                await assert_mirrored(agent, daemon.member.state)
            task.cancel()


@pytest.mark.parametrize(
    ("path", "is_allowed"),
    [("cluster/member/list", True), ("maintenance/status", True), ("maintenance/defragment", False)],
)
async def test_agent_lets_a_job_read_only_the_status_and_the_members(agent: Agent, path: str, is_allowed: bool) -> None:
    role = Role("job", (b"/app/",), (b"/app/",), may_lease=True)
    status, body = await agent.gateway.handle(f"/v3/{path}", b"{}", role)
    assert status == (200 if is_allowed else 403), body


def test_concurrent_failovers_skip_only_the_dead_member() -> None:
    upstream = Upstream(["unix:///one", "unix:///other"])
    dead_address = upstream.address
    for _ in range(2):
        upstream.fail_over(dead_address)
        assert upstream.address != dead_address


async def test_agent_checks_the_callers_role_before_it_forwards_with_its_own(agent: Agent, agent_address: str) -> None:
    async with ExtendedStore(agent_address) as store:
        own_lease, other_lease = await store.lease_grant(60), await store.lease_grant(60)
        await store.put("/app/a", b"", lease=own_lease)
        await store.put("/other/a", b"", lease=other_lease)
    job = Role("job", (b"/app/",), (b"/app/",), may_lease=True)
    for role, path, body, status in (
        (job, "lease/leases", {}, 403),
        (job, "lease/timetolive", {"ID": other_lease}, 403),
        (job, "kv/lease/revoke", {"ID": other_lease}, 403),
        (job, "lease/revoke", {"ID": own_lease}, 200),
        (Role("read-only", (b"",)), "lease/grant", {"TTL": 60}, 403),
        (Role("host", (b"",), may_lease=True), "kv/compaction", {"revision": 1}, 403),
    ):
        assert (await agent.gateway.handle(f"/v3/{path}", msgspec.json.encode(body), role))[0] == status, path
    assert [record.key for record in agent.mirror.state.read(ALL_KEYS).records] == [b"/other/a"]


async def test_daemon_in_agent_mode_serves_dns_and_snapshots_but_not_membership_changes(
    address: str, tmp_path: Path
) -> None:
    socket, dns_port = tmp_path / "run/a.sock", free_port()
    options = {
        "members": f" {address}/",
        "member_id": "host-9",
        "socket": socket,
        "state_dir": tmp_path / "state",
        "dns_address": f"127.0.0.1:{dns_port}",
    }
    defaults = {setting.name: setting.default for setting in discovery_daemon.SETTINGS}
    async with ExtendedStore(address) as store, ExtendedServices(address) as services:
        await store.put("leased", b"1", lease=await store.lease_grant(60))
        await services.register(Instance(id="i", service="web", host="10.0.0.1", port=1))
        unleased_keys = [item.key.encode() for item in (await store.range("")).items if not item.lease]
    async with asyncio.TaskGroup() as tasks, HttpClient(f"unix://{socket}") as client:
        task = tasks.create_task(discovery_daemon.run(defaults | options))

        async def connected_status() -> StoreStatus | None:
            status = await client.request("GET", "/status", into=StoreStatus) if socket.exists() else None
            return status if status and status.is_connected else None

        status = await async_wait_until("the agent is connected", connected_status)
        assert (status.role, status.member_id, status.upstream_address) == ("agent", "host-9", address)
        assert (status.key_count, status.instance_count) == (len(unleased_keys) + 1, 1)
        query = dns.message.make_query("web.discoverd", "A")
        response = await async_wait_until("DNS answers", lambda: dns.asyncquery.tcp(query, "127.0.0.1", port=dns_port))
        assert response.answer[0][0].address == "10.0.0.1"
        (tmp_path / "snapshot").write_bytes(await client.request("GET", "/snapshot"))
        state = offline.read_snapshot(tmp_path / "snapshot").state
        assert ([record.key for record in state.read(ALL_KEYS).records], state.revision) == (
            unleased_keys,
            status.revision,
        )
        with pytest.raises(Invalid, match="an agent cannot"):
            await client.request("POST", "/members/a/remove")
        task.cancel()


async def test_agent_forwards_maintenance_reads_only_for_hosts_and_the_controller(agent: Agent) -> None:
    for role, status in ((CONTROLLER_ROLE, 200), (HOST_ROLE, 200), (READ_ONLY_ROLE, 403)):
        assert (await agent.gateway.handle("/v3beta/maintenance/hash", b"", role))[0] == status
    for verb in ("add", "remove", "update", "promote"):
        assert (await agent.gateway.handle(f"/v3/cluster/member/{verb}", b"", HOST_ROLE))[0] == 403
