"""The client's list of nodes and its ssh settings, against real TLS servers and real OpenSSH."""

from __future__ import annotations

import asyncio
import json
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import asyncssh
import pytest

from controller.admin.bootstrap import secrets
from controller.cli import config
from tests.controller.cli.conftest import FlynnRunner

FIRST_ADDRESS, SECOND_ADDRESS = "127.0.0.2", "127.0.0.3"


class FakeRouters:
    """Two HTTPS servers with one certificate. Each drops the connection after it has read a POST."""

    def __init__(self, directory: Path) -> None:
        self.certificate = secrets.tls_certificate(["controller.example.test"])
        (directory / "server.pem").write_text(self.certificate["certificate"] + self.certificate["private_key"])
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(directory / "server.pem")
        self.host_key, self.addresses, self.port = secrets.ssh_key(), [FIRST_ADDRESS], 0
        self.post_paths: list[str] = []
        self.servers: dict[str, ThreadingHTTPServer] = {}
        routers = self

        class RouterRequestHandler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                info = {"version": "0", "domain": "example.test", "git_address": "", "addresses": routers.addresses}
                body = info | {"git_host_keys": [routers.host_key["public_key"]]} if self.path == "/cluster" else []
                self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + json.dumps(body).encode())

            def do_POST(self) -> None:
                routers.post_paths.append(self.path)

        for address in (FIRST_ADDRESS, SECOND_ADDRESS):
            server = self.servers[address] = ThreadingHTTPServer((address, self.port), RouterRequestHandler)
            server.socket, self.port = context.wrap_socket(server.socket, server_side=True), server.server_port
            threading.Thread(target=server.serve_forever, args=(0.05,)).start()

    def add_cluster(self, flynn: FlynnRunner, git_port: int = 2222) -> None:
        url, pin = f"https://controller.example.test:{self.port}", self.certificate["pin"]
        flynn.ok(
            "cluster",
            "add",
            "-f",
            "-p",
            pin,
            "-a",
            FIRST_ADDRESS,
            "-g",
            f"{FIRST_ADDRESS}:{git_port}",
            "lab",
            url,
            "k" * 16,
        )

    def freeze(self, address: str) -> None:
        """Stop serving. The kernel still accepts connections."""
        self.servers[address].shutdown()


@pytest.fixture
def routers(home: Path) -> Iterator[FakeRouters]:
    routers = FakeRouters(home)
    yield routers
    for server in routers.servers.values():
        server.shutdown()
        server.server_close()


def test_client_discovers_a_new_node_and_fails_over_to_it(
    unconfigured_flynn: FlynnRunner, routers: FakeRouters
) -> None:
    routers.add_cluster(unconfigured_flynn)
    routers.addresses.append(SECOND_ADDRESS)
    unconfigured_flynn.ok("apps")
    routers.freeze(FIRST_ADDRESS)
    started_s = time.monotonic()
    unconfigured_flynn.ok("apps")
    assert time.monotonic() - started_s < 8
    assert config.load().find("lab").addresses == (SECOND_ADDRESS, FIRST_ADDRESS)


def test_post_that_may_have_been_executed_is_not_repeated(
    unconfigured_flynn: FlynnRunner, routers: FakeRouters
) -> None:
    routers.addresses.append(SECOND_ADDRESS)
    routers.add_cluster(unconfigured_flynn)
    assert unconfigured_flynn("create", "site").code != 0
    assert routers.post_paths == ["/apps"]


def test_ssh_settings_apply_only_to_the_git_port(
    unconfigured_flynn: FlynnRunner, routers: FakeRouters, home: Path
) -> None:
    (home / ".gitconfig").write_text("[color]\nui = always\n")
    routers.add_cluster(unconfigured_flynn, 2222)
    for port, is_proxied in (("2222", True), ("22", False)):
        settings = subprocess.check_output(["ssh", "-GTF", ".ssh/config", "-p", port, f"git@{FIRST_ADDRESS}"])
        assert (b"cluster connect" in settings) is is_proxied


@pytest.mark.parametrize("has_old_settings", [False, True], ids=["current", "linux-0.3.0"])
def test_ssh_fails_over_and_trusts_the_current_host_key(
    unconfigured_flynn: FlynnRunner, routers: FakeRouters, home: Path, has_old_settings: bool
) -> None:
    class NoAuthServer(asyncssh.SSHServer):
        def begin_auth(self, username: str) -> bool:
            return False

    async def run_ssh(listener: socket.socket) -> subprocess.CompletedProcess[str]:
        key = asyncssh.import_private_key(routers.host_key["private_key"])
        async with asyncssh.listen(
            sock=listener,
            server_factory=NoAuthServer,
            server_host_keys=[key],
            process_factory=lambda process: process.exit(7),
        ):
            port = str(listener.getsockname()[1])
            command = [
                "ssh",
                "-F",
                f"{home}/.ssh/config",
                "-oBatchMode=yes",
                "-p",
                port,
                f"git@{FIRST_ADDRESS}",
                "true",
            ]
            return await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=60)

    routers.addresses.append(SECOND_ADDRESS)
    with socket.create_server((SECOND_ADDRESS, 0)) as listener:
        routers.add_cluster(unconfigured_flynn, listener.getsockname()[1])
        routers.host_key = secrets.ssh_key()
        routers.add_cluster(unconfigured_flynn, listener.getsockname()[1])
        if has_old_settings:
            settings = home / ".ssh/flynn_config"
            settings.write_text(settings.read_text().replace(f" --config {home}/.flynnrc", "\nProxyUseFdpass yes"))
        routers.freeze(FIRST_ADDRESS)
        result = asyncio.run(run_ssh(listener))
    assert result.returncode == 7, result.stderr
