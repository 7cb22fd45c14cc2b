"""Authorization by certificate role, tested through the real TLS listener."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import ssl
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from discovery.daemon import Daemon, _start_tls_listener
from discovery.etcd import tls_listener
from discovery.etcd.access import CONTROLLER_ROLE, NO_ACCESS, READ_ONLY_ROLE, Role, role_of
from discovery.kit.supervisor import supervise
from discovery.store.operations import (
    CompareClause,
    DeleteRequest,
    PutRequest,
    RangeRequest,
    RequestRefused,
    TxnOp,
    TxnRequest,
)
from discovery.wire.errors import Unavailable
from discovery.wire.tls.contexts import client_context
from hostd.node.ca import CertificateAuthority
from tests.discovery.conftest import TIMEOUT_S, running_daemon
from tests.support.waiting import async_wait_until
from tests.support.web import INSECURE_TLS, HttpSession


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class TlsApi:
    """The daemon's TLS listener, and a factory for clients with any kind of certificate."""

    def __init__(self, directory: Path, ca: CertificateAuthority, port: int, daemon: Daemon) -> None:
        self.directory = directory
        self.ca = ca
        self.port = port
        self.daemon = daemon
        self.client_count = 0

    def context(self, **options: Any) -> ssl.SSLContext:
        ca: CertificateAuthority = options.pop("ca", self.ca)
        bundle = self.directory / f"client{self.client_count}.pem"
        self.client_count += 1
        bundle.write_bytes(ca.issue_client("client", **options))
        return client_context(str(bundle), str(bundle), (self.directory / "ca.pem").read_text())

    def client(self, **options: Any) -> TlsGatewayClient:
        return TlsGatewayClient(HttpSession(f"https://127.0.0.1:{self.port}", tls=self.context(**options)))


class TlsGatewayClient:
    def __init__(self, session: HttpSession) -> None:
        self.session = session

    async def __call__(self, path: str, body: object) -> tuple[int, Any]:
        async with self.session.post(path, data=json.dumps(body).encode()) as response:
            return response.status, await response.json()

    async def status(self, path: str, body: object) -> int:
        return (await self(path, body))[0]


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[TlsApi]:
    ca = CertificateAuthority.ensure(tmp_path)
    (tmp_path / "server.pem").write_bytes(ca.issue_server(["127.0.0.1"]))
    config = tls_listener.TlsListenerConfig("127.0.0.1", 0, tmp_path / "ca.pem", tmp_path / "server.pem")
    async with running_daemon(tmp_path / "state") as daemon:
        async with tls_listener.listen(config, daemon.application) as port:
            yield TlsApi(tmp_path, ca, port, daemon)


RANGE_PATH, PUT_PATH = "/v3/kv/range", "/v3/kv/put"
READS = [
    (RANGE_PATH, {"key": b64("app/a")}),
    ("/v3/lease/leases", {}),
    ("/v3/maintenance/status", {}),
    (RANGE_PATH, {"key": "AA==", "range_end": "AA=="}),
]
WRITES = [
    (PUT_PATH, {"key": b64("app/a")}), ("/v3/kv/deleterange", {"key": b64("app/a")}), ("/v3/lease/grant", {"TTL": 60}),
    ("/v3/kv/txn", {"success": [{"request_put": {"key": b64("app/a")}}]}),
    ("/v3/kv/txn", {"failure": [{"request_txn": {"failure": [{"request_put": {"key": b64("app/a")}}]}}]}),
]  # fmt: skip
OPERATOR_REQUESTS = [
    ("/v3/kv/compaction", {"revision": 1}),
    ("/v3/maintenance/defragment", {}),
    ("/v3/auth/disable", {}),
    ("/v3/cluster/member/add", {"peerURLs": ["http://127.0.0.1:1"]}),
    *((f"/v3/cluster/member/{verb}", {"ID": 1}) for verb in ("remove", "update", "promote")),
    ("/v3/maintenance/alarm", {"action": "ACTIVATE"}),
    ("/v3/maintenance/alarm", {"action": 1}),
    ("/v3/maintenance/snapshot", {}),
    ("/v3/maintenance/transfer-leadership", {}),
    ("/v3/auth/user/list", {}),
    ("/v3/auth/role/list", {}),
]
HOST_WRITES = [(PUT_PATH, {"key": b64("/discoverd/x")}), ("/v3/lease/keepalive", {"ID": 5})]


@pytest.mark.parametrize(
    ("options", "allowed_requests", "denied_requests"),
    [
        ({"role": "controller"}, [*READS, *WRITES, *HOST_WRITES], []),
        ({"role": "host"}, [*READS, *HOST_WRITES], [WRITES[0], WRITES[1], *WRITES[3:], *OPERATOR_REQUESTS]),
        ({"role": "read-only"}, READS, [*WRITES, *HOST_WRITES, *OPERATOR_REQUESTS]),
        ({}, [READS[2]], [*READS[:2], READS[3], *WRITES, *HOST_WRITES, *OPERATOR_REQUESTS]),
        (
            {"role": "job", "prefixes": ["app/"]},
            [READS[0], READS[2], *WRITES],
            [READS[1], READS[3], HOST_WRITES[0], *OPERATOR_REQUESTS],
        ),
        (
            {"role": "job", "prefixes": ["other/"]},
            [READS[2], HOST_WRITES[1]],
            [READS[0], WRITES[0], WRITES[3], *OPERATOR_REQUESTS],
        ),
    ],
)
async def test_each_role_has_exactly_its_permissions(
    api: TlsApi, options: Any, allowed_requests: list[Any], denied_requests: list[Any]
) -> None:
    client = api.client(**options)
    before = api.daemon.member.state.revision
    for path, body in denied_requests:
        assert await client.status(path, body) == 403, (path, body)
    assert api.daemon.member.state.revision == before
    for path, body in allowed_requests:
        assert await client.status(path, body) == 200, (path, body)


async def test_job_is_refused_a_range_that_only_starts_in_its_prefix(api: TlsApi) -> None:
    job = api.client(role="job", prefixes=["app/"])
    for range_end, status in (("app0", 200), ("app1", 403), ("\0", 403)):
        keys = {"key": b64("app/"), "range_end": b64(range_end)}
        for path, body in (
            (RANGE_PATH, keys),
            ("/v3/kv/deleterange", keys),
            ("/v3/kv/txn", {"success": [{"request_range": keys}]}),
            ("/v3/kv/txn", {"compare": [keys]}),
        ):
            assert await job.status(path, body) == status, (path, body)
        async with job.session.post("/v3/watch", data=json.dumps({"create_request": keys}).encode()) as response:
            assert json.loads(await response.line())["result"].get("canceled", False) == (status == 403)
            response.close()


async def test_lease_and_checksum_requests_need_their_own_permissions(api: TlsApi) -> None:
    await api.client(role="controller")("/v3/lease/grant", {"ID": 7, "TTL": 600})
    await api.client(role="controller")(PUT_PATH, {"key": b64("secret"), "lease": 7})
    clients = [api.client(), api.client(role="job", prefixes=["app/"]), api.client(role="read-only")]
    for path, body, statuses in (
        ("/v3/maintenance/hash", {}, [403, 403, 200]),
        ("/v3/maintenance/alarm", {}, [200, 200, 200]),
        ("/v3/cluster/member/list", {}, [200, 200, 200]),
        ("/v3/kv/lease/leases", {}, [403, 403, 200]),
        ("/v3/kv/lease/timetolive", {"ID": 7}, [403, 200, 200]),
        ("/v3/kv/lease/timetolive", {"ID": 7, "keys": True}, [403, 403, 200]),
        ("/v3/kv/lease/revoke", {"ID": 7}, [403, 403, 403]),
        ("/v3/kv/lease/revoke", {"ID": 8}, [403, 404, 403]),
    ):
        assert [await client.status(path, body) for client in clients] == statuses, (path, body)
    _, reply = await clients[1]("/v3/lease/timetolive", {"ID": 7})
    assert "keys" not in reply


async def test_service_registry_uses_the_same_roles(api: TlsApi) -> None:
    for options, get, put in (
        ({"role": "controller"}, 200, 200), ({"role": "host"}, 200, 200), ({"role": "read-only"}, 200, 403),
        ({}, 403, 403), ({"role": "job", "prefixes": ["/"]}, 403, 403),
    ):  # fmt: skip
        session = api.client(**options).session
        async with session.get("/services") as response:
            assert response.status == get, options
        async with session.request("PUT", "/services/web", b"{}") as response:
            assert response.status == put, options


async def test_job_cannot_watch_keys_or_revoke_leases_outside_its_prefix(api: TlsApi) -> None:
    root, job = api.client(role="controller"), api.client(role="job", prefixes=["app/"])
    _, own_lease = await root("/v3/lease/grant", {"TTL": 600})
    _, other_lease = await root("/v3/lease/grant", {"TTL": 600})
    await root(PUT_PATH, {"key": b64("app/mine"), "lease": own_lease["ID"]})
    await root(PUT_PATH, {"key": b64("secret"), "lease": other_lease["ID"]})
    assert await job.status("/v3/lease/timetolive", {"ID": own_lease["ID"], "keys": True}) == 200
    assert await job.status("/v3/lease/timetolive", {"ID": other_lease["ID"], "keys": True}) == 403
    assert await job.status("/v3/lease/revoke", {"ID": other_lease["ID"]}) == 403
    assert (await job("/v3/lease/revoke", {"ID": own_lease["ID"]}))[0] == 200
    messages = [
        {"create_request": {"key": b64("secret")}},
        {"create_request": {"key": "AA==", "range_end": "AA=="}},
        {"create_request": {"key": b64("app/"), "range_end": b64("app0")}},
    ]
    body = "".join(map(json.dumps, messages)).encode()
    async with job.session.post("/v3/watch", data=body) as response:
        lines = [json.loads(await response.line())["result"] for _ in messages]
        assert [line.get("canceled", False) for line in lines] == [True, True, False]
        assert lines[0]["cancel_reason"] == "etcdserver: permission denied"
        await root(PUT_PATH, {"key": b64("secret")})
        await root(PUT_PATH, {"key": b64("app/b")})
        line = json.loads(await response.line())["result"]
        assert [event["kv"]["key"] for event in line["events"]] == [b64("app/b")]
        response.close()


async def test_job_certificate_is_valid_only_while_its_grant_exists(api: TlsApi) -> None:
    root, serial = api.client(role="controller"), 1 << 158
    bundle = api.directory / "granted.pem"
    bundle.write_bytes(api.ca.issue_job("me", "one", serial, ["app/"]))
    tls = client_context(str(bundle), str(bundle), (api.directory / "ca.pem").read_text())
    job = TlsGatewayClient(HttpSession(f"https://127.0.0.1:{api.port}", tls=tls))
    watch = json.dumps({"create_request": {"key": b64("app/a")}}).encode()
    grant = {"key": b64("/discoverd/grants/me/one"), "value": b64(f"{serial:X}")}
    for body in (None, {**grant, "value": b64("1")}, {**grant, "key": b64("/discoverd/grants/me/other")}):
        if body is not None:
            await root(PUT_PATH, body)
        assert await job.status(PUT_PATH, {"key": b64("app/a")}) == 403
        assert await job.status("/v3/lease/grant", {"TTL": 60}) == 403
        async with job.session.post("/v3/watch", data=watch) as response:
            assert json.loads(await response.line())["result"]["canceled"]
    await root(PUT_PATH, grant)
    assert await job.status(PUT_PATH, {"key": b64("app/a")}) == 200
    assert await job.status(PUT_PATH, {"key": b64("secret")}) == 403
    async with job.session.post("/v3/watch", data=watch) as response:
        assert "canceled" not in json.loads(await response.line())["result"]
        await root("/v3/kv/deleterange", {"key": grant["key"]})
        await root(PUT_PATH, {"key": b64("app/a"), "value": b64("after revocation")})
        assert await response.line() == b""
    assert await job.status(PUT_PATH, {"key": b64("app/a")}) == 403


async def test_listener_failure_does_not_stop_the_store(api: TlsApi) -> None:
    member, config = (
        api.daemon.member,
        tls_listener.TlsListenerConfig("127.0.0.1", api.port, api.directory / "no", api.directory / "no"),
    )
    async with supervise() as supervisor:
        settings = {"api_listen": f"127.0.0.1:{api.port}", "api_url": "", "api_ca": config.ca, "api_cert": config.ca}
        _start_tls_listener(supervisor, settings, api.daemon.application, member)
        await async_wait_until("the listener is retried", lambda: supervisor.health.failure_counts["TLS listener"] > 1)
        assert await api.client(role="controller").status(PUT_PATH, {"key": b64("a")}) == 200
        with pytest.raises(Unavailable):
            async with tls_listener.listen(replace(config, port=0), api.daemon.application):
                pass
        port_in_use = tls_listener.TlsListenerConfig(
            "127.0.0.1", api.port, api.directory / "ca.pem", api.directory / "server.pem"
        )
        with pytest.raises(Unavailable, match="cannot listen"):
            async with tls_listener.listen(port_in_use, api.daemon.application):
                pass


async def test_replaced_ca_is_trusted_without_a_restart(api: TlsApi) -> None:
    config = tls_listener.TlsListenerConfig("127.0.0.1", 0, api.directory / "ca.pem", api.directory / "server.pem")
    async with tls_listener.listen(config, api.daemon.application) as api.port:
        old = api.context(role="host")
        api.ca = CertificateAuthority.ensure(api.directory, replace=True)
        (api.directory / "server.pem").write_bytes(api.ca.issue_server(["127.0.0.1"]))
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                with contextlib.suppress(OSError):
                    await _server_serial(api.port, api.context(role="host"))
                    break
                await asyncio.sleep(0.05)
        with pytest.raises(OSError):
            await _server_serial(api.port, old)


async def test_dropping_a_ca_closes_only_its_connections(api: TlsApi) -> None:
    ca_file, old, new = api.directory / "ca.pem", api.ca, CertificateAuthority.create()
    ca_file.write_bytes(old.trusted_pem + new.trusted_pem)
    config = tls_listener.TlsListenerConfig("127.0.0.1", 0, ca_file, api.directory / "server.pem")
    async with (
        tls_listener.listen(config, api.daemon.application) as port,
        asyncio.timeout(TIMEOUT_S),
    ):
        connections = []
        for ca in (old, new):
            context = api.context(role="host", ca=ca)
            connections.append(await asyncio.open_connection("127.0.0.1", port, ssl=context))

        async def ping(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(b"GET /ping HTTP/1.1\r\nHost: store\r\n\r\n")
            await reader.readuntil(b"ok\n")

        for connection in connections:
            await ping(*connection)
        ca_file.write_bytes(new.trusted_pem)
        assert await connections[0][0].read() == b""
        await ping(*connections[1])
        for _, writer in connections:
            writer.transport.abort()


async def test_client_without_a_trusted_certificate_is_rejected(api: TlsApi) -> None:
    with pytest.raises(OSError):
        async with HttpSession(tls=INSECURE_TLS).get(f"https://127.0.0.1:{api.port}/version"):
            pass
    foreign_client = api.client(role="controller", ca=CertificateAuthority.create())
    with pytest.raises(OSError):
        await foreign_client(RANGE_PATH, {"key": "AA=="})


async def test_renewed_certificate_is_used_for_the_next_handshake(api: TlsApi) -> None:
    config = tls_listener.TlsListenerConfig("127.0.0.1", 0, api.directory / "ca.pem", api.directory / "server.pem")
    async with tls_listener.listen(config, api.daemon.application) as port:
        first = await _server_serial(port, api.context(role="host"))
        (api.directory / "server.pem").write_bytes(api.ca.issue_server(["127.0.0.1"]))
        async with asyncio.timeout(TIMEOUT_S):
            while await _server_serial(port, api.context(role="host")) == first:
                await asyncio.sleep(0.05)


async def _server_serial(port: int, context: ssl.SSLContext) -> str:
    _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    try:
        return str(writer.get_extra_info("peercert")["serialNumber"])
    finally:
        writer.transport.abort()


async def test_member_publishes_its_client_url_once(api: TlsApi) -> None:
    member, url = api.daemon.member, "https://127.0.0.1:1"
    await tls_listener.publish_client_url(member, "https://previous:1")
    files = {"api_ca": api.directory / "ca.pem", "api_cert": api.directory / "server.pem"}
    async with supervise() as supervisor:
        _start_tls_listener(
            supervisor, {"api_listen": "127.0.0.1:0", "api_url": url, **files}, api.daemon.application, member
        )
        await async_wait_until(
            "the URL is published", lambda: url in tls_listener.client_urls(member, member.member_id)
        )
    _, reply = await api.client(role="read-only")("/v3/cluster/member/list", {})
    assert reply["members"][0]["clientURLs"] == [url]
    revision = member.state.revision
    await tls_listener.publish_client_url(member, url)
    assert member.state.revision == revision


def certificate(organizational_unit: str, *uris: str) -> dict[str, Any]:
    return {
        "subject": ((("organizationalUnitName", organizational_unit),), (("commonName", "x"),)),
        "subjectAltName": tuple(("URI", uri) for uri in uris),
    }


JOB_ROLE = role_of(certificate("job", "hostd:prefix:/a/", "hostd:prefix:b%FF", "https://elsewhere"))


@pytest.mark.parametrize(
    ("key", "end", "is_allowed"),
    [
        (b"/a/", b"", True), (b"/a/x", b"", True), (b"/a", b"", False), (b"/b", b"", False), (b"", b"", False),
        (b"/a/", b"/a0", True), (b"/a/x", b"/a/y", True), (b"/a/", b"/a1", False), (b"/a/", b"\0", False),
        (b"\0", b"\0", False), (b"/", b"/a0", False), (b"b\xff", b"", True), (b"b\xff", b"c", True),
        (b"b", b"c", False), (b"b\xff\x01", b"c\0", False), (b"/a/z", b"/a/b", True),
    ],
)  # fmt: skip
def test_range_must_be_within_a_granted_prefix(key: bytes, end: bytes, is_allowed: bool) -> None:
    operations: list[TxnOp] = [
        RangeRequest(key=key, range_end=end),
        DeleteRequest(key=key, range_end=end),
        TxnRequest(compare=(CompareClause(key=key, range_end=end, target="MOD", result="LESS"),)),
        TxnRequest(failure=(TxnRequest(success=(DeleteRequest(key=key, range_end=end),)),)),
        *([] if end else [PutRequest(key=key)]),
    ]
    for operation in operations:
        if is_allowed:
            JOB_ROLE.check_operation(operation)
        else:
            with pytest.raises(RequestRefused):
                JOB_ROLE.check_operation(operation)


def test_role_is_derived_from_the_certificate() -> None:
    assert role_of(None) is CONTROLLER_ROLE
    assert role_of({}) is NO_ACCESS
    assert role_of(certificate("root")) is NO_ACCESS
    assert role_of(certificate("discovery-member")) is NO_ACCESS
    assert role_of(certificate("read-only", "hostd:prefix:/a/")) is READ_ONLY_ROLE
    two_role_certificate = {
        "subject": ((("organizationalUnitName", "job"),), (("organizationalUnitName", "controller"),))
    }
    assert role_of(two_role_certificate) is NO_ACCESS
    assert role_of(certificate("job", "hostd:prefix:")).read_prefixes == ()


async def test_only_the_controller_may_download_snapshots_or_change_members(api: TlsApi) -> None:
    requests = [("GET", "/status"), ("GET", "/metrics"), ("GET", "/snapshot"), ("POST", "/members/b/promote?address=b")]
    for role, expected in (("controller", [200, 200, 200, 400]), ("host", [200, 200, 403, 403]), ("job", [403] * 4)):
        session = api.client(role=role, prefixes=["/"] if role == "job" else []).session
        for (method, path), status in zip(requests, expected, strict=True):
            async with session.request(method, path) as response:
                assert response.status == status, (role, path)


@pytest.mark.parametrize(
    "operation",
    [
        PutRequest(key=b"r"),
        DeleteRequest(key=b"r"),
        DeleteRequest(key=b"w", range_end=b"y"),
        PutRequest(key=b"w", prev_kv=True),
        DeleteRequest(key=b"w", prev_kv=True),
        TxnRequest(compare=(CompareClause(key=b"r", range_end=b"t", target="MOD", result="EQUAL"),)),
    ],
)
def test_forbidden_access_is_refused_in_either_branch_of_a_transaction(operation: TxnOp) -> None:
    role = Role("job", read_prefixes=(b"r",), write_prefixes=(b"v", b"w"))
    role.check_operation(TxnRequest(success=(PutRequest(key=b"v"), DeleteRequest(key=b"w", range_end=b"x"))))
    for txn in (TxnRequest(success=(operation,)), TxnRequest(failure=(operation,))):
        with pytest.raises(RequestRefused):
            role.check_operation(txn)
