"""A WebSocket and a large upload survive changes to certificates, routes and apps."""

from __future__ import annotations

import hashlib
import http.client
import json
import os
import shutil
import socket
import ssl
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from importlib import import_module
from pathlib import Path

import pytest
from websockets.sync.client import connect

from discovery.wire.tls import certificates
from tests.lab.snapshots import start_empty_node
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(1800),
]
NAME = "live.example.test"
UPLOAD_BYTES, CHUNK_BYTES = 1024**3, 256 * 1024
PUBLIC_CA = certificates.create_ca("Public CA")
DEPLOY_SCRIPT = f"""
set -e
ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519
export EMAIL=me@lab.test GIT_SSH_COMMAND='ssh -o StrictHostKeyChecking=accept-new'
cd stream
git init -q -b main
git add .
git commit -q -m Stream
flynn key-add
flynn create stream
git push -q flynn main
flynn route add http {NAME}
"""


def deploy(node: Machine) -> None:
    """Deploy the app with copies of its libraries, so that the build needs no network."""
    directory = node.root / "root/stream"
    shutil.copytree(Path(__file__).with_name("stream"), directory)
    for name in ("click", "h11", "uvicorn", "wsproto"):
        shutil.copytree(import_module(name).__path__[0], directory / name, ignore=shutil.ignore_patterns("*.pyc"))
    node.run("bash", "-c", DEPLOY_SCRIPT)


def open_https(node: Machine, name: str, ca_pem: str, port: int = 443) -> http.client.HTTPConnection:
    connection = http.client.HTTPConnection(name)
    with socket.create_connection((node.address, port), 120) as tcp_socket:
        connection.sock = ssl.create_default_context(cadata=ca_pem).wrap_socket(tcp_socket, server_hostname=name)
    return connection


def wait_for_https(node: Machine, name: str, ca_pem: str, status: int, leaf_pem: str = "", port: int = 443) -> None:
    """Wait until a name has a valid certificate from this CA, and responds with this status."""

    def responds() -> bool:
        try:
            connection = open_https(node, name, ca_pem, port)
        except (ssl.SSLCertVerificationError, ConnectionRefusedError):
            return False
        try:
            assert isinstance(connection.sock, ssl.SSLSocket)
            served_pem = ssl.DER_cert_to_PEM_cert(connection.sock.getpeercert(binary_form=True) or b"")
            connection.request("GET", "/")
            with connection.getresponse() as response:
                return response.status == status and leaf_pem in ("", served_pem)
        finally:
            connection.close()

    wait_until(f"https://{name} responds with {status}", responds, 120)


def change_certificate(node: Machine, cluster_ca_pem: str, number: int) -> None:
    """Add, replace or remove the certificate of the name that the long connections use."""
    if number % 4 == 3:
        node.run("flynn", "-a", "stream", "cert", "remove", NAME)
        wait_for_https(node, NAME, cluster_ca_pem, 200)
        return
    subject, alt_names = certificates.subject_name(NAME), [certificates.host_alt_name(NAME)]
    pair = certificates.issue(PUBLIC_CA, subject, [certificates.SERVER_AUTH], alt_names)
    node.run("flynn", "-a", "stream", "cert", "add", "/dev/stdin", stdin=pair.pem.decode())
    wait_for_https(node, NAME, PUBLIC_CA.certificate_pem.decode(), 200, pair.certificate_pem.decode())


def change_route(node: Machine, cluster_ca_pem: str, number: int) -> None:
    """Make one of five kinds of change. Some of them reload HAProxy, and some change the route that is in use."""
    round_number, kind = divmod(number, 5)
    route, name = partial(node.run, "flynn", "-a", "stream", "route"), f"extra{round_number}.example.test"
    if kind == 0:
        route("add", "http", name)
        wait_for_https(node, name, cluster_ca_pem, 200)
    elif kind == 1:
        name, port = f"tcp-{name}", 3100 + round_number
        route("add", "tcp", "--port", str(port), "--tls", "terminate", "--domain", name)
        wait_for_https(node, name, cluster_ca_pem, 200, port=port)
    elif kind == 2:
        route("update", NAME, "--hsts-max-age", str(number))
    elif kind == 3:
        route("update", NAME, "--no-sticky" if round_number % 2 else "--sticky")
    else:
        route("remove", name)
        node.run("hostd", "router", "trust", f"203.0.113.{number}")  # This needs a reload.


def create_app(node: Machine, cluster_ca_pem: str, number: int) -> None:
    node.run("flynn", "create", f"app{number}")
    for domain in ("localhost", f"{node.address.replace('.', '-')}.sslip.io"):
        wait_for_https(node, f"app{number}.{domain}", cluster_ca_pem, 503)


def test_websocket_and_upload_survive_certificate_route_and_app_changes(lab: Lab) -> None:
    deploy(node := start_empty_node(lab))
    ca_pem = node.run("flynn", "cert", "ca")
    wait_for_https(node, NAME, ca_pem, 200)
    changes: list[Callable[[], None]] = []
    for number in range(50):
        actions = (change_certificate, change_route, create_app) if number < 20 else (create_app,)
        changes += [partial(action, node, ca_pem, number) for action in actions]

    upload, digest, chunk, sent_bytes = open_https(node, NAME, ca_pem), hashlib.sha256(), os.urandom(CHUNK_BYTES), 0
    upload.request("PUT", "/", headers={"Content-Length": str(UPLOAD_BYTES)})
    tcp_socket, context = socket.create_connection((node.address, 443)), ssl.create_default_context(cadata=ca_pem)
    with connect(f"wss://{NAME}/", sock=tcp_socket, ssl=context) as websocket, ThreadPoolExecutor(1) as executor:

        def exchange(size_bytes: int) -> None:
            nonlocal sent_bytes
            data = (str(sent_bytes).encode() + chunk)[:size_bytes]
            upload.send(data)
            digest.update(data)
            sent_bytes += size_bytes
            websocket.send(str(sent_bytes))
            assert websocket.recv(120) == str(sent_bytes)

        # Both connections carry data during every change, and the upload ends only after the last one.
        for number, change in enumerate(changes, 1):
            future = executor.submit(change)
            while sent_bytes < UPLOAD_BYTES * number // (len(changes) + 1):
                exchange(CHUNK_BYTES)
            while not wait([future], 0.05).done:
                exchange(100)
            future.result()
        while sent_bytes < UPLOAD_BYTES:
            exchange(min(CHUNK_BYTES, UPLOAD_BYTES - sent_bytes))
    with upload.getresponse() as response:
        assert (response.status, response.read().decode()) == (200, digest.hexdigest())
    upload.close()

    starts = node.run("flynn", "-a", "router", "log").count(" serves ")
    print(f"{len(changes)} changes, {sent_bytes} bytes uploaded, {starts} starts of HAProxy")
    assert starts > 4, "the test must include reloads"
    assert not [info for info in json.loads(node.run("flynn", "cert", "list", "--all", "--json")) if info["error"]]
