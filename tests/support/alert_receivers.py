"""A real SMTP server and a real webhook receiver that record what they accept."""

from __future__ import annotations

import asyncio
import email.policy
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from email.message import EmailMessage
from pathlib import Path
from typing import Any

import msgspec
from aiosmtpd.smtp import SMTP, AuthResult, Envelope
from cryptography.x509.oid import ExtendedKeyUsageOID
from starlette.responses import Response

from controller.model.alerts import SendRequest
from controller.state.alerts.send import send
from discovery.wire.http.server import Application, Endpoint, RequestContext, listen_tcp, routes_of
from discovery.wire.tls import certificates

SMTP_USER, SMTP_PASSWORD = "bot@example.test", "smtp-password-1"


@dataclass
class MailReceiver:
    url: str = ""
    ca_pem: str = ""
    messages: list[EmailMessage] = field(default_factory=list)

    async def handle_DATA(self, server: SMTP, session: object, envelope: Envelope) -> str:
        self.messages.append(email.message_from_bytes(envelope.original_content or b"", policy=email.policy.default))
        return "250 OK"

    def subjects(self, text: str = "") -> list[str]:
        return [str(message["Subject"]) for message in self.messages if text in message["Subject"]]


def _authenticate(*args: Any) -> AuthResult:
    return AuthResult(success=tuple(args[-1]) == (SMTP_USER.encode(), SMTP_PASSWORD.encode()), handled=False)


@asynccontextmanager
async def mail_receiver(
    directory: Path, scheme: str = "smtp", address: str = "127.0.0.1"
) -> AsyncIterator[MailReceiver]:
    """Run aiosmtpd. With the scheme `smtp`, it requires STARTTLS and a login."""
    ca = certificates.create_ca("mail CA")
    names = [certificates.host_alt_name(address)]
    leaf = certificates.issue(ca, certificates.subject_name("mail"), [ExtendedKeyUsageOID.SERVER_AUTH], names)
    (directory / "mail.pem").write_bytes(leaf.pem)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(directory / "mail.pem")
    receiver, has_starttls = MailReceiver(ca_pem=ca.certificate_pem.decode()), scheme == "smtp"

    def protocol() -> SMTP:
        return SMTP(
            receiver,
            hostname="mail.example.test",
            tls_context=tls if has_starttls else None,
            require_starttls=has_starttls,
            auth_required=has_starttls,
            auth_require_tls=has_starttls,
            authenticator=_authenticate,
        )

    server = await asyncio.get_running_loop().create_server(
        protocol, address, 0, ssl=tls if scheme == "smtps" else None
    )
    receiver.url = f"{scheme}://{address}:{server.sockets[0].getsockname()[1]}"
    try:
        yield receiver
    finally:
        server.close()


@dataclass
class HookReceiver:
    url: str = ""
    status: int = 200
    requests: list[tuple[dict[str, str], bytes]] = field(default_factory=list)
    refused_ids: list[str] = field(default_factory=list)

    async def receive(self, request: RequestContext) -> Response:
        body = await request.raw.body()  # type: ignore[union-attr]
        if self.status == 200:
            self.requests.append((dict(request.raw.headers), body))
        else:
            self.refused_ids.append(json.loads(body)["id"])
        return Response(self.url, self.status, {"Location": self.url})

    def events(self) -> list[tuple[str, str]]:
        return [(item["event"], item["problem"]["kind"]) for item in (json.loads(body) for _, body in self.requests)]


@asynccontextmanager
async def hook_receiver() -> AsyncIterator[HookReceiver]:
    receiver = HookReceiver()
    application = Application(routes_of(Endpoint("POST", "/secret-path", receiver.receive, "")))
    async with listen_tcp(application, "127.0.0.1", 0, None) as port:
        receiver.url = f"http://127.0.0.1:{port}/secret-path"
        yield receiver


async def run_sender_in_thread(request: bytes) -> bytes:
    """Replace `channels._run_sender`, which starts a Python process for each message."""
    return msgspec.json.encode(await asyncio.to_thread(send, msgspec.json.decode(request, type=SendRequest)))
