"""A small ACME server (RFC 8555 and RFC 9773) that follows virtual time. It does not verify signatures.

`tests/controller/loops/certificates/acme/test_issuance.py` runs the same client against pebble, which is slower.
"""

from __future__ import annotations

import json
import ssl
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import josepy
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from discovery import clock
from discovery.wire.tls import certificates
from router.types import AcmeCa
from tests.support.acme import CannedResponse, problem

NOW_S, HOUR_S, DAY_S = 1_800_000_000, 3600, 86400
ROOT_CA = certificates.create_ca("stand-in")
TOKEN = "dG9rZW4tb2YtMTYtYnl0ZXM"
SERIAL = 1250
"""The client derives its time within a renewal window from the serial number. This one selects a quarter."""


def issue(name: str, issued_at: float, public_key: Any = None) -> str:
    """Return a PEM certificate that is valid for 90 days."""
    start, end = (datetime.fromtimestamp(time, UTC) for time in (issued_at, issued_at + 90 * DAY_S))
    subject, public_key = certificates.subject_name(name), public_key or ROOT_CA.key.public_key()
    builder = (
        x509.CertificateBuilder(ROOT_CA.certificate.subject, subject, public_key, SERIAL, start, end)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier(b"key", None, None), critical=False)
    )
    return builder.sign(ROOT_CA.key, hashes.SHA256()).public_bytes(Encoding.PEM).decode()


def json_response(body: object, status: int = 200, **headers: str) -> CannedResponse:
    return status, {"Content-Type": "application/json"} | headers, json.dumps(body).encode()


@dataclass
class StandInOrder:
    name: str
    status: str = "pending"
    authorization_status: str = "pending"
    certificate: str = ""


class StandInCa(ThreadingHTTPServer):
    """The CA. `faults` has responses that replace its next ones, and `payloads` what it received, both by resource."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _StandInCaHandler)
        self.host = f"127.0.0.1:{self.server_port}"
        self.orders: list[StandInOrder] = []
        self.faults: dict[str, list[CannedResponse]] = defaultdict(list)
        self.payloads: dict[str, list[dict[str, Any]]] = defaultdict(list)
        self.validate: Callable[[str], bool] = lambda challenge_type: challenge_type == "http-01"
        self.challenge_types = ["dns-01", "http-01"]
        self.finalized_status = "valid"
        self.renewal_window: tuple[float, float] | None = None
        self.retry_after = ""
        self.clock_offset_s = 0.0
        self.has_account = False

    @property
    def url(self) -> str:
        return f"{'https' if isinstance(self.socket, ssl.SSLSocket) else 'http'}://{self.host}"

    @property
    def directory(self) -> str:
        return f"{self.url}/directory"

    @property
    def settings(self) -> AcmeCa:
        root_pem = ROOT_CA.certificate_pem.decode()
        return AcmeCa(directory=self.directory, account_url=f"{self.url}/account", ca_pem=root_pem)

    def respond(self, path: str, payload: dict[str, Any]) -> CannedResponse:
        resource, *arguments = path.split("/")[1:]
        self.payloads[resource].append(payload)
        if self.faults[resource]:
            return self.faults[resource].pop(0)
        match resource:
            case "directory":
                names = ["newNonce", "newAccount", "newOrder", *["renewalInfo"] * bool(self.renewal_window)]
                meta = {"termsOfService": "https://ca.test/terms", "profiles": {"short": ""}}
                return json_response({name: f"{self.url}/{name}" for name in names} | {"meta": meta})
            case "newAccount" if payload.get("onlyReturnExisting") and not self.has_account:
                return problem(400, "accountDoesNotExist", "unknown key")
            case "newAccount":
                self.has_account = True
                return json_response({}, Location=f"{self.url}/account")
            case "newNonce" | "account":
                return json_response({"orders": f"{self.url}/orders/0"})
            case "orders":  # Each page has one order.
                index = int(arguments[0])
                link = {"Link": f'<{self.url}/orders/{index + 1}>; rel="next"'} if self.orders[index + 1 :] else {}
                return json_response({"orders": [f"{self.url}/order/{index}"] if self.orders else []}, 200, **link)
            case "newOrder":
                self.orders.append(StandInOrder(payload["identifiers"][0]["value"]))
                return json_response({}, 201, Location=f"{self.url}/order/{len(self.orders) - 1}")
            case "renewalInfo":
                start, end = (datetime.fromtimestamp(time, UTC).isoformat() for time in self.renewal_window or ())
                return json_response({"suggestedWindow": {"start": start, "end": end}})
        return self._respond_for_order(resource, payload, *arguments)

    def _respond_for_order(self, resource: str, payload: dict[str, Any], index: str, kind: str = "") -> CannedResponse:
        order = self.orders[int(index)]
        identifier = {"type": "dns", "value": order.name}
        match resource:
            case "challenge":
                is_valid = self.validate(kind)
                order.status, order.authorization_status = ("ready", "valid") if is_valid else ("invalid", "invalid")
            case "finalize":
                assert order.status == "ready"
                key = x509.load_der_x509_csr(josepy.b64decode(payload["csr"])).public_key()
                order.status, order.certificate = self.finalized_status, issue(order.name, clock.now_s(), key)
            case "certificate":
                return 200, {}, order.certificate.encode()
            case "authorization":
                state: dict[str, Any] = {"status": order.authorization_status, "token": TOKEN}
                if order.authorization_status == "invalid":
                    state["error"] = {"type": "urn:ietf:params:acme:error:unauthorized", "detail": "wrong answer"}
                challenges = [
                    state | {"type": name, "url": f"{self.url}/challenge/{index}/{name}"}
                    for name in self.challenge_types
                ]
                return json_response({"status": state["status"], "identifier": identifier, "challenges": challenges})
        urls = {name: f"{self.url}/{name}/{index}" for name in ("finalize", "certificate")}
        authorizations = [f"{self.url}/authorization/{index}"]
        return json_response(
            {"status": order.status, "identifiers": [identifier], "authorizations": authorizations} | urls
        )


class _StandInCaHandler(BaseHTTPRequestHandler):
    server: StandInCa
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        ca, body = self.server, self.rfile.read(int(self.headers.get("Content-Length", 0)))
        payload = json.loads(body)["payload"] if body else ""
        status, headers, content = ca.respond(self.path, json.loads(josepy.b64decode(payload) or "{}"))
        if not status:  # The request gets no response.
            self.close_connection = True
            return
        date = formatdate(clock.now_s() + ca.clock_offset_s, usegmt=True)
        defaults = {"Date": date, "Replay-Nonce": TOKEN, "Retry-After": ca.retry_after, "Content-Length": len(content)}
        self.send_response_only(status)
        for name, value in (defaults | headers).items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else content)

    do_HEAD = do_POST = do_GET


@contextmanager
def running_ca(tls: ssl.SSLContext | None = None) -> Iterator[StandInCa]:
    with StandInCa() as ca:
        if tls:
            ca.socket = tls.wrap_socket(ca.socket, server_side=True)
        threading.Thread(target=ca.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield ca
        finally:
            ca.shutdown()
