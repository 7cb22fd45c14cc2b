"""What an operator rents: machines with systemd, an S3 bucket, DNS, a certificate authority, a chat and a forge."""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from discovery import clock
from tests.lab.temporary import private_lab
from tests.production.history import ReceivedAlert
from tests.production.visitor import DOMAIN
from tests.support.acme import KnotServer, PebbleCa, running_knot, running_pebble
from tests.support.checkout import content_digest
from tests.support.forge import ServedRepository, serve_repository
from tests.support.s3 import S3Server, best_engine, s3_server
from vagrant.lab.cluster import BASE_IMAGE, Lab, create_base_image
from vagrant.lab.machine import MACHINE_NAMES, Machine

PREPARED_IMAGES = ("stack", "postgres", "valkey", "restic")
PREPARED_INPUTS = ("rootfs/recipes", "requirements.lock", "packaging/build.lock", "pyproject.toml")
OPEN_FIREWALL = "flush ruleset\ntable inet filter { chain input { type filter hook input priority filter; }; }\n"
"""Like Debian's own /etc/nftables.conf."""


@dataclass(frozen=True)
class RentedServers:
    """`cores` is 0 for no limit."""

    count: int = 3
    memory_bytes: int = 2 * 2**30
    cores: int = 0


@dataclass(frozen=True)
class Infrastructure:
    servers: RentedServers
    lab: Lab
    s3: S3Server
    dns: KnotServer
    ca: PebbleCa
    webhook_url: str
    forge: ServedRepository
    prepared_image: Path
    """Libraries and unpacked layers, which do not depend on the code. It has no cluster and nothing of an app."""

    def add_machine(self) -> Machine:
        """Boot a machine on which hostd is not installed."""
        machine = next(item for item in map(self.lab.machine, MACHINE_NAMES) if not item.directory.exists())
        base_image = self.prepared_image
        if not base_image.exists():
            create_base_image(base_image := self.lab.directory / "empty.img")
        machine.create_disk(base_image, has_systemd=True, memory_bytes=self.servers.memory_bytes)
        machine.power_on()
        machine.run("rm", "-f", "/opt/hostd/venv")
        (machine.root / "root/s3-ca.pem").write_bytes(self.s3.ca_file.read_bytes())
        (machine.root / "root/acme-ca.pem").write_bytes(self.ca.ca_file.read_bytes())
        (machine.root / "etc/nftables.conf").write_text(OPEN_FIREWALL)
        machine.run("systemctl", "enable", "--now", "nftables")
        return machine

    def prepare_machines_from(self, node: Machine) -> None:
        """Create `prepared_image` from a new node, unless it is cached."""
        if self.prepared_image.exists():
            return
        node.run("hostd", "image", "build", *PREPARED_IMAGES, timeout_s=1800)
        for image in PREPARED_IMAGES:
            node.run("hostd", "run", "--image", image, "--entrypoint=", "true")  # This unpacks its layers.
        for old_image in sorted(BASE_IMAGE.parent.glob("production-*.img"), key=lambda path: path.stat().st_mtime)[:-1]:
            old_image.unlink(missing_ok=True)
        create_base_image(self.prepared_image, node=node)

    @property
    def floating_address(self) -> str:
        return f"{self.lab.subnet_prefix}.100"

    def publish_addresses(self, *, is_floating: bool) -> None:
        addresses = [self.floating_address] if is_floating else [machine.address for machine in self.lab.machines()]
        for name in (DOMAIN, f"*.{DOMAIN}"):
            self.dns.set(name, "A", *addresses)


@contextmanager
def _webhook(address: str, alerts: list[ReceivedAlert]) -> Iterator[str]:
    class AlertHandler(BaseHTTPRequestHandler):
        timeout = 10

        def do_POST(self) -> None:
            message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            problem, text = message["problem"], re.sub(r"\s+", " ", message["text"])
            details = (problem["id"], message["event"], problem["kind"], problem["started_at"], text)
            alerts.append(ReceivedAlert(clock.now_s(), *details))
            self.send_response_only(204)
            self.end_headers()

    with HTTPServer((address, 0), AlertHandler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://{address}:{server.server_port}/"
        finally:
            server.shutdown()


@contextmanager
def open_infrastructure(alerts: list[ReceivedAlert], servers: RentedServers) -> Iterator[Infrastructure]:
    """Start the services, and move this thread into their network. On exit, check that nothing is left behind."""
    if (engine := best_engine()) == "moto":
        print("The bucket is only emulated. For a real S3 server, install micromamba on x86_64.")
    with private_lab() as lab, ExitStack() as stack:
        s3 = stack.enter_context(s3_server(lab.directory, lab.gateway, has_tls=True, engine=engine))
        dns = stack.enter_context(running_knot(lab.directory / "knot", lab.gateway, 53))
        ca = stack.enter_context(running_pebble(lab.directory / "pebble", dns))
        webhook_url = stack.enter_context(_webhook(lab.gateway, alerts))
        forge = stack.enter_context(serve_repository(lab.directory / "forge", lab.gateway))
        image = BASE_IMAGE.with_stem(f"production-{content_digest(*PREPARED_INPUTS)}")
        yield Infrastructure(servers, lab, s3, dns, ca, webhook_url, forge, image)
