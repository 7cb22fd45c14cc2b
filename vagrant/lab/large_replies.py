"""A server that stands for any party outside the cluster, and sends far more than a reader should accept."""

from __future__ import annotations

import json
import ssl
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from discovery.wire.tls import certificates
from hostd.types.limits import MIB

REPLY_BYTES = 512 * MIB
_DATE = "<LastModified>2020-01-01T00:00:00Z</LastModified>"
_OBJECTS = "".join(f"<Contents><Key>{n}</Key><Size>1</Size>{_DATE}</Contents>" for n in range(1000))
_LISTING = f"<ListBucketResult>{_OBJECTS}<NextContinuationToken>a</NextContinuationToken></ListBucketResult>"


class LargeReplyServer(ThreadingHTTPServer):
    """Each reply has `REPLY_BYTES`, except a registry's login, the metadata of the issuer `url`, and an S3 listing.

    A listing always has another page. `sent_bytes` includes what is still in the sockets' buffers.
    """

    url = ca_pem = ""
    sent_bytes = 0


class _LargeReplyHandler(BaseHTTPRequestHandler):
    server: LargeReplyServer

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        urls = dict.fromkeys(("authorization_endpoint", "token_endpoint", "jwks_uri"), f"{self.server.url}/large")
        urls["issuer"] = self.server.url
        small = {"/v2/": "{}", "/.well-known/openid-configuration": json.dumps(urls)}.get(self.path, "")
        small = _LISTING if "list-type=2" in self.path else small
        chunks = [small.encode()] if small else [b" " * MIB] * (REPLY_BYTES // MIB)
        self.send_response(200)
        self.send_header("Content-Length", str(sum(map(len, chunks))))
        with suppress(OSError):
            self.end_headers()
            for chunk in chunks:
                self.wfile.write(chunk)
                self.server.sent_bytes += len(chunk)

    def do_POST(self) -> None:
        self.do_GET()

    def log_message(self, format: str, *args: object) -> None:
        pass


@contextmanager
def serve_large_replies(host: str = "127.0.0.1", *, has_tls: bool = True) -> Iterator[LargeReplyServer]:
    with (
        LargeReplyServer((host, 0), _LargeReplyHandler) as server,
        tempfile.NamedTemporaryFile(buffering=0) as pem_file,
    ):
        server.url = f"http{'s' if has_tls else ''}://{host}:{server.server_port}"
        if has_tls:
            ca, names = certificates.create_ca("outside"), [certificates.host_alt_name(host)]
            pem_file.write(
                certificates.issue(ca, certificates.subject_name(host), [certificates.SERVER_AUTH], names).pem
            )
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(pem_file.name)
            server.socket = context.wrap_socket(server.socket, server_side=True)
            server.ca_pem = ca.certificate_pem.decode()
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
