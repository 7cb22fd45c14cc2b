"""A client sends its key only to a server whose certificate names the service. A replaced CA is reloaded."""

from __future__ import annotations

import asyncio
import ssl
from contextlib import suppress
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from discovery import clock
from discovery.wire.errors import Unavailable
from discovery.wire.http.client import HttpClient
from discovery.wire.tls.services import ServicePeer, TlsFiles
from hostd.jobs.health import probe
from hostd.node.ca import CertificateAuthority
from hostd.types.health import HealthCheck
from tests.discovery.wire.tls.support import ensure_tls_dir, job_environment, serving


async def request(port: int, peer: ServicePeer | None) -> str:
    async with HttpClient(f"https://127.0.0.1:{port}", key="marker", peer=peer) as client:
        return await client.request("GET", "/", into=str)


async def test_key_is_not_sent_to_another_service_or_another_cluster(tmp_path: Path) -> None:
    local_dir, foreign_dir = ensure_tls_dir(tmp_path / "local"), ensure_tls_dir(tmp_path / "foreign")
    peer, auth_headers = (
        ServicePeer.from_environment("controller", job_environment(local_dir, "gitreceive")),
        list[str](),
    )
    for directory, service in ((local_dir, "blobstore"), (foreign_dir, "controller")):
        async with serving(directory, service, auth_headers) as port:
            with pytest.raises(Unavailable, match="certificate verify failed"):
                await request(port, peer)
    assert auth_headers == []
    async with serving(local_dir, "controller") as port:
        assert await request(port, peer) == "controller"


async def test_running_client_and_server_reload_a_replaced_ca(tmp_path: Path) -> None:
    directory = ensure_tls_dir(tmp_path / "tls")
    (tmp_path / "old.pem").write_bytes((directory / "ca.pem").read_bytes())
    peer = ServicePeer.from_environment("controller", job_environment(directory, "gitreceive"))
    async with serving(directory, "controller") as port:
        assert await request(port, peer) == "controller"
        CertificateAuthority.ensure(directory, replace=True)
        ensure_tls_dir(directory)
        assert await request(port, peer) == "controller"
        with pytest.raises(Unavailable, match="certificate verify failed"):
            await request(port, ServicePeer("controller", TlsFiles(tmp_path / "old.pem")))


@pytest.mark.parametrize("offset_days", [-400, 400])
async def test_certificate_issued_with_clock_skew_is_valid_after_the_clock_is_corrected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, offset_days: int
) -> None:
    CertificateAuthority.ensure(tmp_path)
    skewed_now_s = clock.now_s() + offset_days * 86400
    with monkeypatch.context() as patch:
        patch.setattr(clock, "now_s", lambda: skewed_now_s)
        ensure_tls_dir(tmp_path)
    async with serving(tmp_path, "controller") as port:
        assert await request(port, ServicePeer("controller", TlsFiles(tmp_path / "ca.pem"))) == "controller"


def test_service_directory_has_no_ca_key_and_no_client_certificate(tmp_path: Path) -> None:
    directory = ensure_tls_dir(tmp_path) / "services" / "blobstore"
    assert sorted(path.name for path in directory.iterdir()) == ["ca.pem", "cert.pem"]
    assert "PRIVATE" not in (directory / "ca.pem").read_text()
    extensions = x509.load_pem_x509_certificate((directory / "cert.pem").read_bytes()).extensions
    assert list(extensions.get_extension_for_class(x509.ExtendedKeyUsage).value) == [ExtendedKeyUsageOID.SERVER_AUTH]


async def test_https_health_check_reports_the_http_status(tmp_path: Path) -> None:
    async with serving(ensure_tls_dir(tmp_path), "controller") as port:
        assert await probe("127.0.0.1", port, HealthCheck(kind="https", path="/ping")) == ""
        assert "404" in await probe("127.0.0.1", port, HealthCheck(kind="https", path="/nothing"))


@pytest.mark.parametrize(
    "data", [b"\0" * 100, b"GET /ping HTTP/1.1\r\nHost: x\r\n\r\n" * 5000], ids=["garbage", "pipeline"]
)
async def test_server_survives_a_refused_request_that_arrives_with_the_handshake(tmp_path: Path, data: bytes) -> None:
    peer = ServicePeer("controller", TlsFiles(ensure_tls_dir(tmp_path) / "ca.pem"))
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = peer.files.client_context().wrap_bio(incoming, outgoing, server_hostname=peer.name)
    async with serving(tmp_path, "controller") as port, asyncio.timeout(30):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        while not tls.version():
            try:
                tls.do_handshake()
            except ssl.SSLWantReadError:
                writer.write(outgoing.read())
                incoming.write(await reader.read(65536))
        tls.write(data)
        writer.write(outgoing.read())  # the last handshake message and the request in one segment
        with suppress(ConnectionError):
            await reader.read(1)
        writer.close()
        assert await request(port, peer) == "controller"
