"""Send the same requests to the gateway and to a real etcd, and require the same status and reply.

Values that must differ are removed first: cluster, member and lease IDs, the term, sizes, and the text of JSON parse
errors.
"""

from __future__ import annotations

import asyncio
import base64
import functools
import json
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.etcd.requests import Json
from discovery.wire.http import server
from tests.discovery.conftest import TIMEOUT_S, running_daemon
from tests.support.ports import free_ports
from tests.support.waiting import async_wait_until
from tests.support.web import HttpSession

GatewayRequest = tuple[str, Any]
ACCEPTED_BY_ETCD_35 = ("'YQ'", "'UP'", "/v3/maintenance/alarm")
"""Substrings of requests that etcd 3.5 (Debian 13) accepts, but etcd 3.4 and the gateway reject."""


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Run a single-member etcd for the whole module, and yield its address."""
    directory = tmp_path_factory.mktemp("etcd")
    client, peer = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen(
            ["etcd", "--name", "one", "--data-dir", str(directory / "data"),
             "--listen-client-urls", client, "--advertise-client-urls", client,
             "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer, "--initial-cluster", f"one={peer}"],
            stderr=log,
            stdout=log,
        )  # fmt: skip
    try:
        yield client
    finally:
        process.kill()
        process.wait()


class NormalizingClient:
    """A client of one server. Lease IDs differ, so requests refer to them as `$0`, `$1`, ... in creation order."""

    def __init__(self, session: HttpSession, address: str) -> None:
        self._session = session
        self.address = address
        self._leases: list[str] = []

    async def post(self, path: str, body: Any) -> tuple[int, Any]:
        raw = body if isinstance(body, bytes) else json.dumps(body).encode()
        for number, id in enumerate(self._leases):
            raw = raw.replace(b"$%d" % number, id.encode())
        async with self._session.post(self.address + path, data=raw) as response:
            text = await response.text()
            lines = [self._normalize(json.loads(line)) for line in text.splitlines() if line.startswith("{")]
            return response.status, lines or text

    def _normalize(self, reply: Any) -> Any:
        if isinstance(reply, list):
            return [self._normalize(item) for item in reply]
        if not isinstance(reply, dict):
            return self._leases.index(reply) if reply in self._leases else reply
        if "TTL" in reply and "ID" in reply and reply["ID"] not in self._leases:
            self._leases.append(reply["ID"])
        ignored_fields = ("cluster_id", "member_id", "raft_term", "hash")
        return {key: self._normalize(value) for key, value in reply.items() if key not in ignored_fields}

    async def wait_ready(self) -> None:
        await async_wait_until(
            f"{self.address} accepts requests", lambda: self.post("/v3/kv/range", {"key": "AA=="}), TIMEOUT_S
        )

    async def clear(self) -> None:
        """Remove all keys and leases."""
        await self.post("/v3/kv/deleterange", {"key": "AA==", "range_end": "AA=="})
        async with self._session.post(self.address + "/v3/lease/leases", data=b"{}") as response:
            for lease in (await response.json()).get("leases", []):
                await self.post("/v3/lease/revoke", lease)

    async def advance(self, revision_count: int) -> None:
        """Advance an empty store by `revision_count` (0, or at least 2) and leave it empty."""
        for _ in range(revision_count - 1):
            await self.post("/v3/kv/put", {"key": b64("filler")})
        await self.clear()

    async def revision(self) -> int:
        _, (reply,) = await self.post("/v3/kv/range", {"key": "AA=="})
        return int(reply["header"]["revision"])

    async def watch(self, messages: list[Any], created: asyncio.Event) -> list[Json]:
        """Open a stream and set `created` once its watches exist. Return its lines when it is idle after `zend`."""
        lines: list[Json] = []
        has_seen_end_key = False
        pending_create_count = sum("create_request" in message or "createRequest" in message for message in messages)
        body = b"\n".join(json.dumps(message).encode() for message in messages)
        async with self._session.post(self.address + "/v3/watch", data=body) as response:
            while True:
                try:
                    async with asyncio.timeout(0.5 if has_seen_end_key else None):
                        raw = await response.line()
                except TimeoutError:
                    response.close()
                    return lines
                if raw.strip():
                    lines.append(self._normalize(json.loads(raw)["result"]))
                    has_seen_end_key |= any(event["kv"]["key"] == b64("zend") for event in lines[-1].get("events", ()))
                    pending_create_count -= "created" in lines[-1]
                    if not pending_create_count:
                        created.set()


@pytest.fixture
async def clients(etcd: str, tmp_path: Path) -> AsyncIterator[tuple[NormalizingClient, NormalizingClient]]:
    """Yield the gateway and etcd at the same revision. etcd outlives each test, so it is never behind."""
    async with (
        running_daemon(tmp_path / "state") as daemon,
        server.listen_tcp(daemon.application(), "127.0.0.1", 0) as port,
    ):
        session = HttpSession()
        gateway_client, etcd_client = (
            NormalizingClient(session, f"http://127.0.0.1:{port}"),
            NormalizingClient(session, etcd),
        )
        await etcd_client.wait_ready()
        for client in (gateway_client, etcd_client):
            await client.clear()
        if await etcd_client.revision() - await gateway_client.revision() == 1:
            await etcd_client.advance(2)
        await gateway_client.advance(await etcd_client.revision() - await gateway_client.revision())
        yield gateway_client, etcd_client


def is_parse_error(reply: Any) -> bool:
    """Return whether a reply is a JSON parse error, whose text depends on the parser."""
    return bool(isinstance(reply, list) and reply[0].get("code") == 3 and "etcdserver: " not in reply[0]["message"])


@functools.cache
def is_etcd_34() -> bool:
    return "etcd Version: 3.4." in subprocess.run(["etcd", "--version"], capture_output=True, text=True).stdout


def as_etcd_34(status: int, reply: Any) -> tuple[int, Any]:
    """Convert an error from etcd 3.5 (Debian 13) to the format of etcd 3.4 and the gateway."""
    if isinstance(reply, list) and "code" in reply[0] and "error" not in reply[0]:
        reply[0]["error"] = reply[0]["message"]
        status = 412 if reply[0]["code"] == 9 else status
    return status, reply


async def assert_same_replies(
    clients: tuple[NormalizingClient, NormalizingClient], requests: list[GatewayRequest]
) -> None:
    for path, body in requests:
        if not is_etcd_34() and any(text in f"{path} {body}" for text in ACCEPTED_BY_ETCD_35):
            continue
        actual, expected = await clients[0].post(path, body), as_etcd_34(*await clients[1].post(path, body))
        if is_parse_error(expected[1]):
            assert (actual[0], actual[1][0]["code"]) == (expected[0], 3), (path, body, actual)
        else:
            assert actual == expected, (path, body)


KEY_A, KEY_B, KEY_AA, ALL_KEYS = b64("a"), b64("b"), b64("aa"), "AA=="


async def test_puts_and_deletes_match_etcd(clients: tuple[NormalizingClient, NormalizingClient]) -> None:
    await assert_same_replies(clients, [("/v3/kv/put", body) for body in (
        {"key": KEY_A, "value": b64("1")}, {"key": KEY_A}, {}, b"", b"[1]", b"{", b"nonsense",
        {"key": "not base64!"}, {"key": "YQ"}, {"key": KEY_A, "colour": 1}, {"key": KEY_A, "colour": {"deep": [1]}},
        {"key": KEY_A, "lease": "77"}, {"key": KEY_A, "lease": 77.5}, {"key": KEY_A, "lease": "x"},
        {"key": KEY_A, "lease": "99999999999999999999"},
        {"key": KEY_A, "prev_kv": True, "value": b64("2")}, {"key": KEY_A, "prevKv": True, "value": b64("3")},
        {"key": KEY_A, "ignore_value": True}, {"key": KEY_A, "ignore_value": True, "value": b64("x")},
        {"key": KEY_B, "ignore_value": True}, {"key": KEY_B, "ignore_lease": True},
        {"key": KEY_A, "ignore_lease": True, "lease": "5"}, {"key": None, "value": None}, {"key": KEY_A, "value": None},
    )])  # fmt: skip
    await assert_same_replies(clients, [("/v3/kv/deleterange", body) for body in (
        {}, {"key": b64("none")}, {"key": b64("none"), "prev_kv": True}, {"key": KEY_A, "prev_kv": True},
        {"key": KEY_B, "range_end": KEY_A}, {"key": ALL_KEYS, "rangeEnd": ALL_KEYS},
    )])  # fmt: skip


async def test_ranges_match_etcd(clients: tuple[NormalizingClient, NormalizingClient]) -> None:
    for number, name in enumerate(("a", "ab", "abc", "ac", "b", "ä")):
        await assert_same_replies(
            clients, [("/v3/kv/put", {"key": b64(name), "value": b64(name[::-1] * (6 - number))})]
        )
    await assert_same_replies(
        clients, [("/v3/kv/put", {"key": b64("ab"), "prev_kv": True}), ("/v3/kv/deleterange", {"key": b64("ac")})]
    )
    revision = await clients[0].revision()
    span = {"key": KEY_A, "range_end": KEY_B}
    await assert_same_replies(clients, [("/v3/kv/range", body) for body in (
        {}, {"key": KEY_A}, {"key": b64("none")}, {"range_end": KEY_A}, span, {"key": KEY_A, "range_end": KEY_A},
        {"key": KEY_B, "range_end": KEY_A}, {"key": KEY_A, "range_end": ALL_KEYS},
        {"key": ALL_KEYS, "range_end": ALL_KEYS},
        {"key": ALL_KEYS, "rangeEnd": ALL_KEYS, "keysOnly": True},
        {"key": ALL_KEYS, "range_end": ALL_KEYS, "count_only": True},
        span | {"limit": 1}, span | {"limit": "2"}, span | {"limit": 9}, span | {"limit": -1},
        span | {"sort_order": "DESCEND"}, span | {"sort_order": "ASCEND", "sort_target": "KEY"},
        span | {"sort_order": 2, "limit": 2}, span | {"sort_order": "UP"},
        span | {"sort_target": "MOD", "sort_order": "DESCEND"}, span | {"sort_target": "CREATE"},
        span | {"sort_target": "VALUE"}, span | {"sort_target": 4, "sort_order": "DESCEND", "limit": 1},
        span | {"sort_target": "MOD", "sort_order": "ASCEND", "keys_only": True},
        span | {"min_mod_revision": str(revision - 2)}, span | {"max_mod_revision": str(revision - 3)},
        span | {"min_create_revision": str(revision - 4), "limit": 1}, span | {"max_create_revision": 1},
        span | {"max_create_revision": str(revision - 4), "count_only": True},
        span | {"revision": str(revision - 1)}, span | {"revision": revision - 2, "sort_order": "DESCEND"},
        span | {"revision": "99999"}, span | {"revision": "-1"}, span | {"serializable": True},
    )])  # fmt: skip
    for prefix in ("/v3beta",):
        await assert_same_replies(clients, [(prefix + "/kv/range", span)])


def compare_txn(**clause: Any) -> Json:
    return {"compare": [{"key": KEY_A} | clause], "failure": [{"request_range": {"key": KEY_A}}]}


async def test_transactions_match_etcd(clients: tuple[NormalizingClient, NormalizingClient]) -> None:
    put, get, delete = (
        {"request_put": {"key": KEY_A}},
        {"request_range": {"key": KEY_A}},
        {"request_delete_range": {"key": KEY_A}},
    )
    inner = {
        "request_txn": {"success": [get, {"request_put": {"key": KEY_AA}}, {"request_txn": compare_txn(version="9")}]}
    }
    bodies: tuple[Json, ...] = (
        {}, {"success": [{}]}, {"compare": [{}]}, compare_txn(), compare_txn(target="VALUE", value=""),
        compare_txn(target="VALUE"),
        compare_txn(target="CREATE", create_revision="0", result="EQUAL"),
        {"success": [put, get, delete]}, {"success": [put, put]}, {"success": [delete, put]},
        {"success": [{"request_put": {"key": KEY_A, "value": KEY_A, "prev_kv": True}}, get,
                     {"request_delete_range": {"key": KEY_B}}]},
        {"success": [delete, delete, {"request_delete_range": {"key": KEY_AA}}]},
        {"success": [put, inner]}, {"success": [inner, put]},
        {"success": [{"request_txn": {"success": [put], "failure": [put]}}]},
        {"success": [{"request_txn": {"success": [put]}}, {"request_txn": {"success": [put]}}]},
        compare_txn(target="VERSION", version="2", result="GREATER"),
        compare_txn(target="VERSION", version=1, result="LESS"),
        compare_txn(target="VERSION", version=1, result="NOT_EQUAL"), compare_txn(target="VERSION", mod_revision="0"),
        compare_txn(target="MOD", modRevision="0", result=3), compare_txn(target=4, lease="0"),
        compare_txn(target="UP"),
        compare_txn(target="VALUE", value=KEY_A, result="GREATER"),
        compare_txn(range_end=KEY_B, target="CREATE", result="GREATER"),
        compare_txn(range_end=KEY_B, target="VERSION", version=1, result="EQUAL"),
        {"success": [{"request_put": {}}]}, {"success": [{"request_range": {"key": KEY_A, "revision": "99999"}}]},
        {"success": [{"request_put": {"key": KEY_A, "lease": "9"}}, get]},
        {"failure": [{"request_put": {"key": KEY_A, "lease": "9"}}]},
        {"success": [{"request_put": {"key": b64(f"k{n}")}} for n in range(128)]},
        {"success": [{"request_put": {"key": b64(f"k{n}")}} for n in range(129)]},
        {"success": [{"requestPut": {"key": KEY_A, "prevKv": True}},
                     {"requestDeleteRange": {"key": b64("k"), "rangeEnd": b64("l")}}]},
        {"success": [{"request_put": {"key": KEY_A, "ignore_value": True}}]},
    )  # fmt: skip
    await assert_same_replies(clients, [("/v3/kv/txn", body) for body in bodies])


async def test_compaction_matches_etcd(clients: tuple[NormalizingClient, NormalizingClient]) -> None:
    for _ in range(6):
        await assert_same_replies(clients, [("/v3/kv/put", {"key": KEY_A})])
    revision = await clients[0].revision()
    await assert_same_replies(clients, [
        ("/v3/kv/compaction", {"revision": revision - 4}), ("/v3/kv/compaction", {"revision": str(revision - 4)}),
        ("/v3/kv/compaction", {"revision": revision - 3, "physical": True}),
        ("/v3/kv/compaction", {"revision": revision + 1}), ("/v3/kv/compaction", {}),
        ("/v3/kv/range", {"key": KEY_A, "revision": revision - 4}),
        ("/v3/kv/range", {"key": KEY_A, "revision": revision - 3}),
        ("/v3/kv/txn", {"success": [{"request_range": {"key": KEY_A, "revision": 1}}]}),
    ])  # fmt: skip


async def test_leases_match_etcd(clients: tuple[NormalizingClient, NormalizingClient]) -> None:
    await assert_same_replies(clients, [
        ("/v3/lease/grant", {"TTL": "600"}), ("/v3/lease/grant", {"TTL": 6000, "ID": "77"}),
        ("/v3/lease/grant", {"TTL": "60", "ID": 77}), ("/v3/lease/grant", {"TTL": "9000000001"}),
        ("/v3/lease/grant", {"TTL": "60000", "ID": "-7"}),
        ("/v3/kv/put", {"key": KEY_A, "lease": "$0"}),
        ("/v3/kv/put", {"key": KEY_A, "ignore_lease": True, "prev_kv": True}),
        ("/v3/kv/put", {"key": KEY_B, "lease": "77"}), ("/v3/kv/range", {"key": KEY_A, "range_end": ALL_KEYS}),
        ("/v3/lease/keepalive", {"ID": "77"}), ("/v3/lease/keepalive", {"ID": "777"}), ("/v3/lease/keepalive", {}),
        ("/v3/lease/keepalive", b'{"ID":"77"}{"ID":"777"}\n {"ID":-7}'),
        ("/v3/lease/keepalive", b'{"ID":"77"}\n{"ID":"x"}'), ("/v3/lease/keepalive", b""),
        ("/v3/lease/timetolive", {"ID": "777"}), ("/v3/lease/timetolive", {}),
        ("/v3/lease/leases", {}), ("/v3/kv/lease/leases", {}),
        ("/v3/lease/revoke", {"ID": "777"}), ("/v3/lease/revoke", {"ID": "$0"}), ("/v3/kv/lease/revoke", {"ID": "-7"}),
        ("/v3/kv/lease/revoke", {"ID": "77"}),
        ("/v3/kv/range", {"key": KEY_A, "range_end": ALL_KEYS}), ("/v3/lease/leases", {}),
        ("/v3/lease/grant", {"TTL": "-5", "ID": "5"}), ("/v3/lease/grant", {"ID": "6"}),
        ("/v3/lease/revoke", {"ID": 5}),
    ])  # fmt: skip


async def test_time_to_live_matches_etcd(clients: tuple[NormalizingClient, NormalizingClient]) -> None:
    """The remaining TTL may change between the two requests, so it is checked separately."""
    lease = {"ID": "78", "keys": True}
    for client in clients:
        await client.post("/v3/lease/grant", {"TTL": "600", "ID": "78"})
        await client.post(
            "/v3/kv/txn", {"success": [{"request_put": {"key": key, "lease": "78"}} for key in (KEY_B, KEY_A)]}
        )
    for path in ("/v3/lease/timetolive", "/v3/kv/lease/timetolive"):
        replies = [(await client.post(path, lease))[1][0] for client in clients]
        assert all(590 <= int(reply.pop("TTL")) <= 600 for reply in replies)
        for reply in replies:
            reply["keys"].sort()  # etcd returns them unordered.
        assert replies[0] == replies[1]


async def test_cluster_maintenance_and_auth_endpoints_match_etcd(
    clients: tuple[NormalizingClient, NormalizingClient],
) -> None:
    await assert_same_replies(clients, [
        ("/v3/cluster/member/add", {}), ("/v3/cluster/member/add", {"peerURLs": ["bad"]}),
        ("/v3/cluster/member/remove", {"ID": "4"}), ("/v3/cluster/member/promote", {"ID": "4"}),
        ("/v3/cluster/member/update", {"ID": "4", "peerURLs": ["http://127.0.0.1:1"]}),
        ("/v3/maintenance/alarm", {}), ("/v3/maintenance/defragment", {}), ("/v3/maintenance/hash", {}),
        ("/v3/auth/enable", {}), ("/v3/auth/disable", {}), ("/v3/auth/authenticate", {"name": "a", "password": "b"}),
        ("/v3/auth/user/list", {}), ("/v3/auth/role/list", {}), ("/v3/auth/user/get", {"name": "x"}),
        ("/v3/auth/user/delete", {"name": "x"}), ("/v3/auth/role/get", {"role": "x"}),
        ("/v3/auth/role/delete", {"role": "x"}),
    ])  # fmt: skip
    results = []
    for client in clients:
        assert (await client.post("/v3/nothing", {}))[0] == 404
        _, (status,) = await client.post("/v3/maintenance/status", {})
        _, (members,) = await client.post("/v3/cluster/member/list", {})
        assert members["members"][0]["ID"] == status["leader"]
        results.append((status.keys(), members["header"]))
    assert results[0] == results[1]


WATCHED_CHANGES = [
    ("/v3/kv/put", {"key": b64("w"), "value": b64("1")}), ("/v3/kv/put", {"key": b64("v"), "value": b64("2")}),
    ("/v3/kv/deleterange", {"key": b64("w")}),
    ("/v3/kv/txn", {"success": [{"request_put": {"key": b64("w2")}}, {"request_put": {"key": b64("w1")}}]}),
    ("/v3/kv/put", {"key": b64("w1"), "value": b64("3")}),
]  # fmt: skip


def create_watch(key: str, **fields: Any) -> Json:
    return {"create_request": {"key": b64(key)} | fields}


PREFIX_RANGE = {"range_end": b64("x")}
END_WATCH = create_watch("zend", watch_id="99")
STREAMS: list[list[Any]] = [
    [create_watch("w")],
    [create_watch("w", **PREFIX_RANGE, prev_kv=True)],
    [create_watch("w", **PREFIX_RANGE), create_watch("v", watch_id="7"), create_watch("z")],
    [create_watch("w", watch_id="7"), create_watch("v", watch_id="7")],
    [create_watch("w"), create_watch("v"), {"cancel_request": {"watch_id": "0"}}],
    [create_watch("w"), {"cancel_request": {"watch_id": "44"}}],
    [create_watch("nothing"), {"progress_request": {}}],
    [
        create_watch("w", **PREFIX_RANGE, filters=["NOPUT"]),
        create_watch("w", **PREFIX_RANGE, filters=["NODELETE"], prevKv=True),
    ],
    [create_watch("w", **PREFIX_RANGE, filters=[1])],
    [create_watch("w", watch_id="-3")],
    [{"create_request": {"key": ALL_KEYS, "range_end": ALL_KEYS}}],
    [{"create_request": {"range_end": ALL_KEYS}}, {"create_request": {}}],
    [create_watch("z", range_end=b64("a"))],
    [create_watch("w", **PREFIX_RANGE, fragment=True, progress_notify=True)],
    [{"createRequest": {"key": b64("w"), "rangeEnd": b64("x"), "watchId": "4"}}],
    [create_watch("w", start_revision="99999")],
]


async def collect_watch_lines(
    client: NormalizingClient, streams: list[list[Any]], changes: list[GatewayRequest]
) -> list[dict[str, list[Json]]]:
    """Open the streams, apply the changes, and return each stream's lines grouped by watch."""
    created = [asyncio.Event() for _ in streams]
    async with asyncio.timeout(2 * TIMEOUT_S), asyncio.TaskGroup() as tasks:
        watch_tasks = [
            tasks.create_task(client.watch([*stream, END_WATCH], event))
            for stream, event in zip(streams, created, strict=True)
        ]
        for event in created:
            await event.wait()
        for path, body in [*changes, ("/v3/kv/put", {"key": b64("zend")})]:
            assert (await client.post(path, body))[0] == 200
    return [group_by_watch(task.result()) for task in watch_tasks]


async def test_watches_match_etcd(clients: tuple[NormalizingClient, NormalizingClient]) -> None:
    """Lines are compared per watch, because a server may batch any number of events in a line."""
    gateway_streams, etcd_streams = await asyncio.gather(
        *(collect_watch_lines(client, STREAMS, WATCHED_CHANGES) for client in clients)
    )
    for messages, gateway_lines, etcd_lines in zip(STREAMS, gateway_streams, etcd_streams, strict=True):
        assert gateway_lines == etcd_lines, messages


async def test_watches_from_past_revisions_match_etcd(clients: tuple[NormalizingClient, NormalizingClient]) -> None:
    start = await clients[0].revision() + 1
    await assert_same_replies(clients, [*WATCHED_CHANGES, ("/v3/kv/compaction", {"revision": start + 1})])
    streams: list[list[Any]] = [
        [
            create_watch("w", **PREFIX_RANGE, start_revision=start),
            create_watch("w", **PREFIX_RANGE, start_revision=start + 1),
            create_watch("w", **PREFIX_RANGE, start_revision=start + 3, prev_kv=True),
            create_watch("v", start_revision="1"),
        ]
    ]
    gateway_streams, etcd_streams = await asyncio.gather(
        *(collect_watch_lines(client, streams, []) for client in clients)
    )
    assert gateway_streams == etcd_streams


def group_by_watch(lines: list[Json]) -> dict[str, list[Json]]:
    grouped: dict[str, list[Json]] = {}
    for line in lines:
        watch_lines = grouped.setdefault(line.pop("watch_id", "0"), [])
        if events := line.pop("events", None):
            line.pop("header")  # The header's revision depends on timing.
            watch_lines += [{"event": event} for event in events]
        if line:
            watch_lines.append(line)
    return grouped
