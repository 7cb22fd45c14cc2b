"""etcd's JSON gateway, tested with raw requests and with an unmodified client from PyPI."""

from __future__ import annotations

import asyncio
import base64
import json
import threading
from contextlib import closing
from pathlib import Path
from typing import Any

import etcd3gw
import pytest

from discovery import client
from discovery.daemon import Daemon
from discovery.etcd.gateway import encode_error, numeric_id
from discovery.types import Instance, Put, Service
from discovery.wire.errors import DeadlineExceeded, Internal, Invalid, NotFound, ServiceError, Unavailable
from discovery.wire.http import server
from discovery.wire.http.client import HttpClient
from tests.discovery.conftest import TIMEOUT_S
from tests.support.waiting import async_wait_until
from tests.support.web import HttpSession


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class RawClient:
    """Posts JSON and returns the status and decoded body, without an etcd client library."""

    def __init__(self, session: HttpSession) -> None:
        self.session = session

    async def post(self, path: str, body: object) -> tuple[int, dict[str, Any]]:
        async with self.session.post("http://unix" + path, data=json.dumps(body).encode()) as response:
            return response.status, await response.json()

    async def __call__(self, path: str, body: object) -> dict[str, Any]:
        status, reply = await self.post(path, body)
        assert status == 200, reply
        return reply


@pytest.fixture
async def raw_client(address: str) -> Any:
    return RawClient(HttpSession(unix=address.removeprefix("unix://")))


async def test_replies_use_etcds_json_format(raw_client: RawClient) -> None:
    reply = await raw_client("/v3/kv/put", {"key": b64("a"), "value": b64("1")})
    assert reply["header"]["revision"] == "2"
    assert reply["header"].keys() == {"cluster_id", "member_id", "revision", "raft_term"}
    reply = await raw_client("/v3/kv/range", {"key": b64("a")})
    expected = {"key": b64("a"), "create_revision": "2", "mod_revision": "2", "version": "1", "value": b64("1")}
    assert reply["kvs"] == [expected]
    assert reply["count"] == "1"
    reply = await raw_client("/v3/kv/range", {"key": b64("nothing")})
    assert reply.keys() == {"header"}
    reply = await raw_client("/v3/kv/deleterange", {"key": b64("a"), "range_end": b64("b"), "prev_kv": True})
    assert (reply["deleted"], reply["prev_kvs"]) == ("1", [expected])


async def test_numbers_may_be_strings_and_names_may_be_camel_case(raw_client: RawClient) -> None:
    for limit in (1, "1"):
        await raw_client(
            "/v3/kv/range", {"key": b64("a"), "rangeEnd": b64("b"), "limit": limit, "sortOrder": "DESCEND"}
        )
    txn = {
        "compare": [{"target": "CREATE", "key": b64("a"), "createRevision": "0", "result": 0}],
        "success": [{"requestPut": {"key": b64("a"), "value": b64("1")}}, {"requestRange": {"key": b64("a")}}],
    }
    reply = await raw_client("/v3/kv/txn", txn)
    assert reply["succeeded"] is True
    assert reply["responses"][0] == {"response_put": {"header": {"revision": "2"}}}
    assert reply["responses"][1]["response_range"]["kvs"][0]["value"] == b64("1")
    assert "succeeded" not in await raw_client("/v3/kv/txn", txn)


@pytest.mark.parametrize(
    ("path", "body", "status", "code"),
    [
        ("/v3/kv/put", {"value": "MQ=="}, 400, 3),
        ("/v3/kv/put", {"key": "not base64!"}, 400, 3),
        ("/v3/kv/put", [1], 400, 3),
        ("/v3/kv/range", {"key": "MQ==", "sort_order": "UP"}, 400, 3),
        ("/v3/kv/range", {"key": "MQ==", "revision": "99"}, 400, 11),
        ("/v3/kv/put", {"key": "MQ==", "lease": "77"}, 404, 5),
        ("/v3/lease/revoke", {"ID": "77"}, 404, 5),
        ("/v3/kv/compaction", {"revision": "9"}, 400, 11),
        ("/v3/auth/authenticate", {"name": "a", "password": "b"}, 412, 9),
        ("/v3/auth/user/add", {"name": "a", "password": "b"}, 501, 12),
        ("/v3/kv/txn", {"success": [{}]}, 400, 3),
        ("/v3/watch", {}, 400, 3),
    ],
)
async def test_errors_have_grpc_codes(raw_client: RawClient, path: str, body: object, status: int, code: int) -> None:
    actual_status, reply = await raw_client.post(path, body)
    assert (actual_status, reply["code"]) == (status, code), reply
    assert reply["error"] == reply["message"]


async def test_values_are_limited_to_one_mebibyte(raw_client: RawClient) -> None:
    value = base64.b64encode(bytes(1024 * 1024)).decode()
    await raw_client("/v3/kv/put", {"key": b64("a"), "value": value})
    status, reply = await raw_client.post(
        "/v3/kv/put", {"key": b64("a"), "value": base64.b64encode(bytes(1024 * 1024 + 1)).decode()}
    )
    assert (status, reply["message"]) == (400, "etcdserver: request is too large")
    status, reply = await raw_client.post("/v3/kv/put", {"key": b64("a"), "value": value * 6})
    assert status in (400, 413), reply


@pytest.mark.timing
async def test_keepalive_renews_a_lease_and_expiry_deletes_its_keys(raw_client: RawClient, daemon: Daemon) -> None:
    lease = (await raw_client("/v3/lease/grant", {"TTL": "1"}))["ID"]  # The minimum TTL is two seconds.
    await raw_client("/v3/kv/put", {"key": b64("a"), "lease": lease})
    log_index = daemon.member.applied_index
    for _ in range(4):
        await asyncio.sleep(0.7)
        reply = await raw_client("/v3/lease/keepalive", {"ID": lease})
        assert reply["result"]["TTL"] == "2"
    assert daemon.member.applied_index == log_index, "a renewal was written to the log"
    assert (await raw_client("/v3/lease/leases", {}))["leases"] == [{"ID": lease}]
    info = await raw_client("/v3/kv/lease/timetolive", {"ID": lease, "keys": True})
    assert (info["grantedTTL"], info["keys"]) == ("2", [b64("a")])

    async def is_deleted() -> bool:
        return "kvs" not in await raw_client("/v3/kv/range", {"key": b64("a")})

    await async_wait_until("the lease's key is deleted", is_deleted, TIMEOUT_S)
    assert "TTL" not in (await raw_client("/v3/lease/keepalive", {"ID": lease}))["result"]
    assert (await raw_client("/v3/lease/timetolive", {"ID": lease}))["TTL"] == "-1"


async def test_watch_replays_events_from_its_start_revision(raw_client: RawClient) -> None:
    for value in "123":
        await raw_client("/v3/kv/put", {"key": b64("w/a"), "value": b64(value)})
    await raw_client("/v3/kv/deleterange", {"key": b64("w/a")})
    create = {"key": b64("w/"), "range_end": b64("w0"), "start_revision": "3", "prev_kv": True}
    async with raw_client.session.post(
        "http://unix/v3/watch", data=json.dumps({"create_request": create}).encode()
    ) as response:
        lines = [json.loads(await response.line())["result"] for _ in range(2)]
        assert lines[0]["created"] is True
        events = lines[1]["events"]
        assert [event.get("type", "PUT") for event in events] == ["PUT", "PUT", "DELETE"]
        assert [event["kv"]["mod_revision"] for event in events] == ["3", "4", "5"]
        assert events[2]["prev_kv"]["value"] == b64("3")
        await raw_client("/v3/kv/put", {"key": b64("elsewhere")})
        await raw_client("/v3/kv/put", {"key": b64("w/b")})
        line = json.loads(await response.line())["result"]
        assert [event["kv"]["key"] for event in line["events"]] == [b64("w/b")]


async def test_watch_from_a_compacted_revision_is_cancelled(raw_client: RawClient) -> None:
    for _ in range(5):
        await raw_client("/v3/kv/put", {"key": b64("a")})
    await raw_client("/v3/kv/compaction", {"revision": "5"})
    body = json.dumps({"create_request": {"key": b64("a"), "start_revision": 2}})
    async with raw_client.session.post("http://unix/v3/watch", data=body.encode()) as response:
        lines = [json.loads(await response.line())["result"] for _ in range(2)]
    last = lines[-1]
    assert (last["canceled"], last["compact_revision"]) == (True, "5")


async def test_watch_filter_omits_put_events(raw_client: RawClient) -> None:
    body = json.dumps({"create_request": {"key": b64("a"), "filters": ["NOPUT"]}})
    async with raw_client.session.post("http://unix/v3/watch", data=body.encode()) as response:
        await response.line()
        await raw_client("/v3/kv/put", {"key": b64("a")})
        await raw_client("/v3/kv/deleterange", {"key": b64("a")})
        (event,) = json.loads(await response.line())["result"]["events"]
    assert event["type"] == "DELETE"


async def test_a_thousand_watchers_of_one_prefix_are_all_notified(
    raw_client: RawClient, daemon: Daemon, address: str
) -> None:
    notified_count = 0
    all_notified = asyncio.Event()

    async def follow(store: client.Store) -> None:
        nonlocal notified_count
        async for event in store.watch("w/"):
            if event.key == "w/a":
                notified_count += 1
                if notified_count == 1000:
                    all_notified.set()
                return

    async with client.Store(address) as store, asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as tasks:
        for _ in range(1000):
            tasks.create_task(follow(store))
        await async_wait_until("all watches are created", lambda: len(daemon.watches._ranges) >= 1000, TIMEOUT_S)
        await store.put("w/a", b"1")
        await all_notified.wait()
    assert notified_count == 1000


async def test_watch_is_removed_when_its_client_disconnects(raw_client: RawClient, daemon: Daemon) -> None:
    body = json.dumps({"create_request": {"key": b64("a")}})
    async with raw_client.session.post("http://unix/v3/watch", data=body.encode()) as response:
        await response.line()
        assert len(daemon.watches._by_key) == 1
        response.close()
    await async_wait_until("the watch is removed", lambda: not daemon.watches._by_key, TIMEOUT_S)


async def test_status_version_and_member_endpoints_describe_the_member(raw_client: RawClient) -> None:
    status = await raw_client("/v3/maintenance/status", {})
    assert status["leader"] == status["header"]["member_id"]
    assert int(status["raftTerm"]) >= 1
    assert (await raw_client("/v3/cluster/member/list", {}))["members"][0]["name"] == "test"
    async with raw_client.session.get("http://unix/version") as response:
        assert (await response.json())["etcdserver"] == "3.4.23"
    async with raw_client.session.get("http://unix/health") as response:
        assert (await response.json()) == {"health": "true"}


async def test_api_serves_unmodified_etcd3gw_client(daemon: Daemon) -> None:
    async with server.listen_tcp(daemon.application(), "127.0.0.1", 0) as port:
        await asyncio.to_thread(use_etcd3gw, etcd3gw.client(host="127.0.0.1", port=port))


def use_etcd3gw(etcd: Any) -> None:
    """Exercise the client's main methods as its documentation shows them."""
    assert etcd.status()["version"]
    assert etcd.members()[0]["name"] == "test"
    assert etcd.put("foo", "bar") is True
    assert etcd.get("foo") == [b"bar"]
    assert etcd.get("foo", metadata=True)[0][1]["version"] == "1"
    etcd.put("foo2", "baz")
    assert [value for value, _ in etcd.get_prefix("foo")] == [b"bar", b"baz"]
    assert len(etcd.get_all()) == 2
    assert etcd.create("foo", "other") is False
    assert etcd.create("new", "value") is True
    assert etcd.replace("foo", "bar", "bar2") is True
    assert etcd.replace("foo", "bar", "bar3") is False
    assert etcd.delete("foo") is True
    assert etcd.delete("foo") is False
    assert etcd.delete_prefix("foo") is True

    lease = etcd.lease(ttl=30)
    assert lease.ttl() <= 30
    etcd.put("leased", "x", lease=lease)
    assert lease.keys() == [b"leased"]
    assert lease.refresh() == 30
    assert lease.revoke() is True
    assert etcd.get("leased") == []

    with etcd.lock("my-lock", ttl=10) as lock:
        assert lock.is_acquired()
    events, cancel = etcd.watch("watched")
    timer = threading.Timer(0.2, lambda: etcd.put("watched", "seen"))
    timer.start()
    assert next(events)["kv"]["value"] == b"seen"
    timer.join()
    cancel()


async def test_store_client_and_raw_requests_share_one_keyspace(address: str, raw_client: RawClient) -> None:
    async with client.Store(address) as store:
        await store.txn([client.compare_missing("ä")], [Put("ä", b"\x00\xff")])
    (record,) = (await raw_client("/v3/kv/range", {"key": b64("ä")}))["kvs"]
    assert base64.b64decode(record["value"]) == b"\x00\xff"


@pytest.mark.parametrize(
    ("error", "status", "code"),
    [(DeadlineExceeded("m"), 504, 4), (Unavailable("m"), 503, 14), (Internal("m"), 500, 13)],
)
def test_error_code_distinguishes_an_unknown_outcome_from_a_refusal(
    error: ServiceError, status: int, code: int
) -> None:
    actual_status, body = encode_error(error)
    assert (actual_status, json.loads(body)["code"]) == (status, code)


async def test_member_that_is_starting_is_unhealthy_and_serves_no_data(tmp_path: Path) -> None:
    daemon = Daemon.create(tmp_path / "state", "test")
    with closing(daemon.member):
        async with server.listen_unix(daemon.application(), tmp_path / "s"), HttpClient(f"unix://{tmp_path}/s") as http:
            assert (daemon.is_ready(), daemon.status().role) == (False, "follower")
            assert json.loads(await http.request("GET", "/health")) == {"health": "false"}
            status = json.loads(await http.request("POST", "/v3/maintenance/status", body={}))
            assert (status["errors"], status.get("leader")) == (["etcdserver: no leader"], None)
            for method, path, body in (
                ("GET", "/snapshot", None),
                ("POST", "/v3/watch", {"create_request": {"key": b"a"}}),
                ("POST", "/v3/kv/range", {"key": b"a", "serializable": True}),
            ):
                with pytest.raises(Unavailable, match="the store is starting"):
                    await http.request(method, path, body=body)


async def test_impossible_cluster_operations_are_refused(raw_client: RawClient) -> None:
    member = {"ID": numeric_id("test")}
    cases: list[tuple[str, object, int, str]] = [
        ("cluster/member/add", {}, 400, "URLs are invalid"),
        ("cluster/member/add", {"peerURLs": ["https://a:1", "b"]}, 400, "URLs are invalid"),
        ("cluster/member/add", {"peerURLs": ["https://a:1"]}, 412, "standalone"),
        ("cluster/member/promote", member, 412, "only promote a learner"),
        ("cluster/member/update", member, 501, "cannot change"),
        ("cluster/member/update", {"ID": 1}, 404, "member not found"),
        ("maintenance/alarm", {"action": "ACTIVATE"}, 501, "not supported"),
        ("maintenance/alarm", {"action": 1}, 501, "not supported"),
    ]
    for path, body, expected_status, message in cases:
        status, reply = await raw_client.post(f"/v3/{path}", body)
        assert (status, message in reply["message"]) == (expected_status, True), (path, reply)


async def test_keepalive_stream_is_answered_up_to_its_first_invalid_message(daemon: Daemon) -> None:
    await daemon.leases.grant(600, 7)
    status, body = await daemon.gateway.handle("/v3/lease/keepalive", b'{"ID": 7}{"ID": 8}{"ID"')
    results = [json.loads(line)["result"] for line in body.splitlines()]
    assert (status, [(result["ID"], result.get("TTL")) for result in results]) == (200, [("7", "600"), ("8", None)])
    assert (await daemon.gateway.handle("/v3/lease/keepalive", b'{"ID"'))[0] == 400


async def test_registry_requires_the_path_and_the_body_to_agree(address: str) -> None:
    instance, service = (
        Instance(id="a", service="web", host="10.0.0.1", port=1),
        Service(name="web", leader_type="manual"),
    )
    async with HttpClient(address) as http:
        for path, body in (("db", service), ("db/instances/a", instance), ("web/instances/b", instance)):
            with pytest.raises(Invalid):
                await http.request("PUT", f"/services/{path}", body=body)
        await http.request("PUT", "/services/web", body=service)
        stored = await http.request("PUT", "/services/web/instances/a", body=instance, into=Instance)
        assert await http.request("GET", "/services/web", into=Service) == service
        assert await http.request("GET", "/instances", into=list[Instance]) == [stored]
        with pytest.raises(NotFound):
            await http.request("GET", "/services/web/leader")
