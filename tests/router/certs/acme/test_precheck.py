"""The check that a name's addresses lead to this cluster. Each loopback address behaves like another kind of server."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from discovery.wire.tls.certificates import create_self_signed
from router.certs.acme.precheck import check_addresses
from router.errors import NameNotReady
from router.types import AcmeCa, AcmeJobRequest, AcmeSettings
from tests.router.certs.acme.conftest import NAME, AcmeJobHarness
from tests.router.certs.acme.stand_in_ca import DAY_S, NOW_S, StandInCa, issue
from tests.support.acme import KnotServer
from tests.support.ports import free_port

ROUTER, OTHER_CLUSTER, NOT_FOUND, NOT_HTTP, SILENT, CLOSED = (f"127.0.1.{number}" for number in range(1, 7))


async def answer_challenge(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer):
        address, head = writer.get_extra_info("sockname")[0], (await reader.readuntil(b"\r\n\r\n")).decode()
        token = head.split()[1].removeprefix("/.well-known/acme-challenge/")
        status = 404 if address == NOT_FOUND or f"\r\nHost: {NAME}\r\n" not in head else 200
        body = f"{token}.{'other' if address == OTHER_CLUSTER else 'thumbprint'}\n"
        if address == SILENT:
            await reader.read()
        elif address == NOT_HTTP:
            writer.write(b"SSH-2.0-OpenSSH\r\n")
        else:
            writer.write(f"HTTP/1.1 {status} X\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())


@pytest.fixture
async def job_request() -> AsyncIterator[AcmeJobRequest]:
    settings, port = AcmeSettings(thumbprint="thumbprint", cas=(AcmeCa(directory="d", ca_pem="private"),)), free_port()
    async with await asyncio.start_server(answer_challenge, [ROUTER, OTHER_CLUSTER, NOT_FOUND, NOT_HTTP, SILENT], port):
        yield AcmeJobRequest(job_id="", settings=settings, http_port=port)


@pytest.mark.parametrize(
    ("addresses", "is_renewal", "message"),
    [
        ([], True, "has no A or AAAA record"),
        ([ROUTER, "169.254.169.254"], True, "169.254.169.254, which the CA cannot reach"),
        (["::ffff:224.0.0.1"], True, "which the CA cannot reach"),
        (["::"], True, "which the CA cannot reach"),
        ([ROUTER, OTHER_CLUSTER], True, rf"{OTHER_CLUSTER}, which is not this cluster: .* \(HTTP status 200\)"),
        ([NOT_FOUND], False, r"wrongly \(HTTP status 404\)"),
        ([ROUTER, NOT_HTTP], True, "sent an invalid response"),
        ([ROUTER, SILENT], False, rf"{SILENT}, which does not respond on port \d+$"),
        ([ROUTER, CLOSED], False, r"does not respond on port \d+ \(connection refused\)"),
        ([CLOSED, SILENT], True, f"{CLOSED}, which does not respond"),
    ],
)
async def test_name_that_the_ca_would_fail_to_validate_is_refused(
    job_request: AcmeJobRequest, addresses: list[str], is_renewal: bool, message: str
) -> None:
    with pytest.raises(NameNotReady, match=message):
        await check_addresses(NAME, addresses, job_request, is_renewal=is_renewal)


async def test_renewal_tolerates_nodes_that_are_down(job_request: AcmeJobRequest) -> None:
    await check_addresses(NAME, [CLOSED, SILENT, ROUTER], job_request, is_renewal=True)


async def test_name_is_ordered_only_once_its_dns_records_are_right(
    job: AcmeJobHarness, ca: StandInCa, knot: KnotServer, job_request: AcmeJobRequest
) -> None:
    job.request = replace(job.request, http_port=job_request.http_port)
    job.configure(has_precheck=True, resolver=(knot.address, knot.port), thumbprint="thumbprint")
    assert (await job.attempt()).error.startswith(f"{NAME} has no A or AAAA record; add one")
    result = await job.attempt("outside.example")
    assert (result.error.split(";")[0], result.error_kind) == (
        "the DNS lookup of outside.example (A) failed",
        "precheck",
    )
    knot.set(NAME, "A", CLOSED, ROUTER)
    knot.set(NAME, "AAAA", "fe80::1")
    assert (await job.attempt()).dns_answers == (ROUTER, CLOSED, "fe80::1")
    knot.set(NAME, "AAAA")
    result = await job.attempt()
    assert result.error.endswith("; correct or remove that A record, or open the port")
    assert (result.error_kind, ca.orders) == ("precheck", [])
    assert (await job.attempt(certificate=issue(NAME, NOW_S - 80 * DAY_S))).record


async def test_private_address_is_accepted_only_with_a_private_ca(job_request: AcmeJobRequest) -> None:
    def with_cas(*cas: AcmeCa) -> AcmeJobRequest:
        return replace(job_request, settings=replace(job_request.settings, cas=cas))

    public_ca = AcmeCa(directory="public")
    await check_addresses(NAME, [ROUTER], with_cas(public_ca, *job_request.settings.cas), is_renewal=False)
    with pytest.raises(NameNotReady, match="the CA cannot reach"):
        await check_addresses(NAME, [ROUTER], with_cas(public_ca), is_renewal=False)


async def test_redirect_leads_only_to_tls_at_the_same_address_and_a_large_answer_fails(
    job_request: AcmeJobRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    response = b"HTTP/1.1 302 X\r\nLocation: http://169.254.169.254/\r\n\r\n"
    server_names: list[str | None] = []

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(response)

    (tmp_path / "pem").write_bytes(create_self_signed("cdn", ["other.test"]).pem)
    tls, tls_port = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), free_port()
    tls.load_cert_chain(tmp_path / "pem")
    tls.sni_callback = lambda _socket, name, _context: server_names.append(name)
    monkeypatch.setattr("router.certs.acme.precheck._HTTPS_PORT", tls_port)
    async with (
        await asyncio.start_server(answer, CLOSED, job_request.http_port),
        await asyncio.start_server(answer_challenge, CLOSED, tls_port, ssl=tls),
    ):
        await check_addresses(NAME, [CLOSED], job_request, is_renewal=False)
        response = b"HTTP/1.1 200 X\r\n\r\n" + b" " * 40_000
        with pytest.raises(NameNotReady, match=r"wrongly \(HTTP status 200\)"):
            await check_addresses(NAME, [CLOSED], job_request, is_renewal=False)
    assert server_names == [NAME]
