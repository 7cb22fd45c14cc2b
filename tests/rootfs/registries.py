"""Registries for tests: a fake one with fault injection, and Debian's `docker-registry`."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from tests.rootfs.ociimages import ImageFiles
from tests.support.ports import free_port
from tests.support.waiting import wait_until

USER, PASSWORD = "reader", "opensesame"
_HTPASSWD = "reader:$2b$05$enJUzz1Lvhv9BqjvVbh0Eu21y6PrCY0WHsXMcQdYfjfmMB.dLQZyS\n"


class RegistryHandler(BaseHTTPRequestHandler):
    """Serves `manifests/REFERENCE` and `blobs/DIGEST` from the server's `files`, unless a fault handles the request."""

    server: Any
    protocol_version = "HTTP/1.1"

    def handle(self) -> None:
        if self.connection.recv(1, socket.MSG_PEEK) == b"G":  # skopeo tries TLS first
            super().handle()

    def do_GET(self) -> None:
        self.server.requests.append((self.path, dict(self.headers)))
        for fault in self.server.faults:
            if fault(self):
                self.close_connection = True
                return
        if self.path == "/v2/":
            return self.reply(200, b"{}")
        name = self.path.rpartition("/v2/app/")[2]
        if name not in self.server.files:
            return self.reply(404, b"{}")
        content = self.server.files[name]
        content_type = "application/octet-stream"
        if name.startswith("manifests/"):
            content_type = f"application/vnd.oci.image.{'index' if b'manifests' in content else 'manifest'}.v1+json"
        return self.reply(200, content, **{"Content-Type": content_type})

    def reply(self, status: int, content: bytes, **headers: str) -> None:
        self.send_response(status)
        for key, value in headers.items():
            self.send_header(key.replace("_", "-"), value)
        if "Content_Length" not in headers:
            self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        with contextlib.suppress(OSError):
            self.wfile.write(content)

    def log_message(self, *_: Any) -> None: ...


RegistryFault = Callable[[RegistryHandler], bool]


class FakeImageRegistry(ThreadingHTTPServer):
    """A registry with one repository, `app`."""

    daemon_threads = True
    block_on_close = False

    def __init__(self, files: ImageFiles) -> None:
        super().__init__(("127.0.0.1", 0), RegistryHandler)
        self.files = files
        self.faults: list[RegistryFault] = []
        self.requests: list[tuple[str, dict[str, str]]] = []

    @property
    def name(self) -> str:
        return f"127.0.0.1:{self.server_port}"

    def headers_of_requests(self, path_substring: str) -> list[dict[str, str]]:
        return [headers for path, headers in self.requests if path_substring in path]

    def handle_error(self, *_: Any) -> None: ...


def served_files(files: ImageFiles, tag: str = "latest") -> ImageFiles:
    """Convert an OCI layout to the files that a registry serves, by URL path."""
    files_by_path: ImageFiles = {}
    for name, content in files.items():
        if name.startswith("blobs/sha256/"):
            digest = name.removeprefix("blobs/sha256/")
            files_by_path[f"blobs/sha256:{digest}"] = files_by_path[f"manifests/sha256:{digest}"] = content
    manifest_digest = json.loads(files["index.json"])["manifests"][0]["digest"]
    files_by_path[f"manifests/{tag}"] = files_by_path[f"manifests/{manifest_digest}"]
    return files_by_path


@contextlib.contextmanager
def fake_registry(files: ImageFiles) -> Iterator[FakeImageRegistry]:
    with FakeImageRegistry(served_files(files)) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True)
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


def create_certificate(directory: Path) -> tuple[Path, Path]:
    """Return a self-signed certificate for 127.0.0.1, and a file that also has its key."""
    certificate, key, combined_pem = (directory / name for name in ("registry.pem", "registry.key", "both.pem"))
    command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", str(key), "-days", "2"]
    command += ["-subj", "/CN=registry.test", "-addext", "subjectAltName=IP:127.0.0.1", "-out", str(certificate)]
    subprocess.run(command, check=True, capture_output=True, timeout=60)
    combined_pem.write_bytes(certificate.read_bytes() + key.read_bytes())
    return certificate, combined_pem


@contextlib.contextmanager
def real_registry(directory: Path, *, certificate: Path | None = None) -> Iterator[str]:
    """Run Debian's `docker-registry` with Basic authentication, and yield its `HOST:PORT`."""
    program = shutil.which("docker-registry")
    assert program
    directory.mkdir()
    port = free_port()
    (directory / "htpasswd").write_text(_HTPASSWD)
    tls = f"\n  tls:\n    certificate: {certificate}\n    key: {certificate}" if certificate else ""
    (directory / "config.yml").write_text(
        f"version: 0.1\nlog:\n  level: error\nstorage:\n  filesystem:\n    rootdirectory: {directory}/data\n"
        f"http:\n  addr: 127.0.0.1:{port}{tls}\n"
        f"auth:\n  htpasswd:\n    realm: test\n    path: {directory}/htpasswd\n"
    )
    with (directory / "log").open("wb") as log:
        registry = subprocess.Popen([program, "serve", str(directory / "config.yml")], stdout=log, stderr=log)

    def is_listening() -> bool:
        assert registry.poll() is None, (directory / "log").read_text()
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), 1):
            return True
        return False

    try:
        wait_until("the registry is listening", is_listening)
        yield f"127.0.0.1:{port}"
    finally:
        registry.send_signal(signal.SIGTERM)
        registry.wait(20)


def push(registry: str, layout: Path, name: str, *options: str) -> None:
    """Push an OCI layout to a registry with skopeo."""
    command = [
        "skopeo",
        "--insecure-policy",
        "copy",
        "-q",
        "--dest-tls-verify=false",
        f"--dest-creds={USER}:{PASSWORD}",
    ]
    command += [*options, f"oci:{layout}", f"docker://{registry}/{name}"]
    result = subprocess.run(
        command, capture_output=True, text=True, timeout=60, env=dict(os.environ) | {"NO_PROXY": "*"}
    )
    assert result.returncode == 0, result.stderr
