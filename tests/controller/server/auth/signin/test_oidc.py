"""Responses that a correct identity provider never sends."""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path

import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from controller.model.errors import SigninFailed
from controller.model.signin import OidcProvider
from controller.server.auth.signin import oidc
from discovery.wire.errors import Invalid
from discovery.wire.tls import certificates
from tests.support.web import serving


@pytest.mark.real_time
async def test_provider_needs_https_endpoints_and_must_return_an_id_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def respond(request: Request) -> Response:
        documents = {
            "/.well-known/openid-configuration": metadata | {"issuer": issuer},
            "/token_endpoint": {"access_token": "a", "token_type": "Bearer"},
        }
        return JSONResponse(documents[request.scope["path"]])

    for name in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"):  # A worker does not inherit these.
        monkeypatch.delenv(name, raising=False)
    ca, names = certificates.create_ca("CA"), [certificates.host_alt_name("127.0.0.1")]
    server = certificates.issue(ca, certificates.subject_name("provider"), [certificates.SERVER_AUTH], names)
    (tmp_path / "server.pem").write_bytes(server.pem)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "server.pem")
    metadata: dict[str, str] = {}
    async with serving(respond, tls=tls) as port:
        issuer = f"https://127.0.0.1:{port}/"
        provider = OidcProvider(
            name="ID", issuer=issuer, client_id="a", client_secret="b", ca_pem=ca.certificate_pem.decode()
        )
        secure = {name: issuer + name for name in ("authorization_endpoint", "token_endpoint", "jwks_uri")}
        for name in secure:
            metadata = secure | {name: "http://a.test"}
            with pytest.raises(Invalid, match=name):
                await asyncio.to_thread(oidc.start, provider, "https://dashboard.test")
        metadata = secure
        with pytest.raises(SigninFailed, match="no ID token"):
            await asyncio.to_thread(
                oidc.finish, provider, "https://dashboard.test", "code", {"code_verifier": "v", "nonce": "n"}
            )
