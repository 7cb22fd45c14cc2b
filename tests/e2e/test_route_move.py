"""A domain with its own certificate moves between two apps while visitors use it over HTTPS."""

from __future__ import annotations

import socket
import ssl
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest

from tests.controller.loops.certificates.support import PUBLIC_CA, new_certificate
from tests.support.waiting import wait_until
from vagrant.lab.registry import LabRegistry
from vagrant.lab.sandbox import Sandbox, entered_namespace

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(900)]

DOMAIN = "site.test"
MOVE_COUNT = 50
SERVICE = """
  {name}:
    image: {registry}/library/tiny
    command: sh -c 'mkdir /tmp/www; printf {name} >/tmp/www/index.html; exec httpd -f -p 8080 -h /tmp/www'
    expose: ["8080"]
"""


def visit(sandbox: Sandbox, tls: ssl.SSLContext, request_count: int) -> list[str]:
    """Send requests over one new connection. Return the status and page of each, and the error that ended them."""
    outcomes = []
    try:
        with entered_namespace(sandbox.name), closing(HTTPConnection(DOMAIN)) as connection:
            plain = socket.create_connection((sandbox.host_ip, 443), timeout=20)
            connection.sock = tls.wrap_socket(plain, server_hostname=DOMAIN)
            for _ in range(request_count):
                connection.request("GET", "/")
                response = connection.getresponse()
                outcomes.append(f"{response.status} {response.read().decode()[:40]}")
    except (OSError, HTTPException) as error:
        outcomes.append(repr(error))
    return outcomes


@contextmanager
def visitors(sandbox: Sandbox, tls: ssl.SSLContext) -> Iterator[list[str]]:
    """Yield the outcomes of three visitors who connect for each request, and of one who keeps the connection."""
    outcomes: list[str] = []
    stop = threading.Event()

    def run(request_count: int) -> None:
        while not stop.wait(0.005):
            outcomes.extend(visit(sandbox, tls, request_count))

    threads = [threading.Thread(target=run, args=(count,)) for count in (1, 1, 1, 50)]
    for thread in threads:
        thread.start()
    try:
        yield outcomes
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def test_domain_moves_between_two_apps_without_a_failed_request(
    sandbox: Sandbox, registry: LabRegistry, tmp_path: Path
) -> None:
    """The services only expose a port, so neither has `APP-web`. The route must find that port by itself."""
    services = "".join(SERVICE.format(name=name, registry=registry.address) for name in ("blue", "green"))
    (tmp_path / "compose.yaml").write_text(f"name: shop\nservices:{services}")
    certificate = new_certificate(DOMAIN)
    (tmp_path / "cert.pem").write_text(certificate.certificate)
    (tmp_path / "key.pem").write_text(certificate.private_key)
    sandbox.run("flynn", "registry", "add", registry.address, "--insecure")
    sandbox.run("flynn", "compose", "up", "-y", cwd=tmp_path, timeout_s=600)
    sandbox.run(
        "flynn", "-a", "shop-blue", "route", "add", "http", DOMAIN, "-c", "cert.pem", "-k", "key.pem", cwd=tmp_path
    )
    tls = ssl.create_default_context(cadata=PUBLIC_CA.certificate_pem.decode())

    def wait_for_page(name: str) -> None:
        wait_until(f"{name} answers", lambda: visit(sandbox, tls, 1) == [f"200 {name}"], 30)

    wait_for_page("blue")
    with visitors(sandbox, tls) as outcomes:
        for source, target in [("blue", "green"), ("green", "blue")] * (MOVE_COUNT // 2):
            sandbox.run("flynn", "-a", f"shop-{source}", "route", "move", DOMAIN, "--to", f"shop-{target}")
            wait_for_page(target)
    print(f"{MOVE_COUNT} moves: {Counter(outcomes)}")
    assert set(outcomes) == {"200 blue", "200 green"}
