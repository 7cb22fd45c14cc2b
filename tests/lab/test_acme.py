"""Automatic certificates on three nodes, against pebble and Knot, while requests run all the time."""

from __future__ import annotations

import base64
import json
import os
import socket
import ssl
import subprocess
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from hostd.types.jobs import Job
from router.certs.acme.renewal import certificate_id
from tests.support.acme import CaExchange, KnotServer, PebbleCa, running_knot, running_pebble
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

pytestmark = [
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.e2e,
    pytest.mark.needs_root,
    pytest.mark.timeout(1800),
]
TIMEOUT_S = 240
NODE_PROBLEM_KINDS = {"node-down", "node-unreachable", "store", "leader", "app-degraded"}
FALLBACK_LIFETIME_S = 150
HOOK_SCRIPT = """#!/usr/bin/python3
import os, sys, dns.query, dns.tsig, dns.update
action, record, value = sys.argv[1:]
update = dns.update.UpdateMessage("test", keyring=dns.tsig.Key("acme-key", os.environ["SECRET"]))
update.add(record, 1, "TXT", value) if action == "present" else update.delete(record, "TXT", value)
sys.exit(dns.query.tcp(update, os.environ["SERVER"], 30).rcode())
"""


def fetch(address: str, name: str, roots: str) -> x509.Certificate:
    """Request the app's page over HTTPS, and return the certificate, which must be valid for the name."""
    with closing(HTTPConnection(name, timeout=30)) as connection:
        connection.sock = socket.create_connection((address, 443), 30)
        connection.sock = tls = ssl.create_default_context(cadata=roots).wrap_socket(
            connection.sock, server_hostname=name
        )
        certificate = x509.load_der_x509_certificate(tls.getpeercert(True) or b"")
        connection.request("GET", "/")
        response = connection.getresponse()
        assert (response.status, response.read()) == (200, b"Hello\n"), response.status
        return certificate


@dataclass
class HttpsVisitors:
    """Requests every name in `names` from every node in `nodes`, with verification, and records all failures."""

    roots: str
    nodes: list[Machine]
    names: list[str] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    power_cuts: Counter[str] = field(default_factory=Counter)
    failures: list[str] = field(default_factory=list)

    @contextmanager
    def running(self) -> Iterator[None]:
        stop = threading.Event()
        threads = [threading.Thread(target=self._visit, args=(node, stop)) for node in self.nodes]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            stop.set()
            for thread in threads:
                thread.join()

    def _visit(self, node: Machine, stop: threading.Event) -> None:
        while not stop.wait(0.05):
            for name in self.names:
                cut_count = self.power_cuts[node.name]
                if not stop.wait(0.05) and node in self.nodes:
                    try:
                        fetch(node.address, name, self.roots)
                        self.counts[node.name] += 1
                    except (OSError, HTTPException, AssertionError) as error:
                        # A request that a power cut interrupts may fail only after the node is back.
                        if self.power_cuts[node.name] == cut_count:
                            self.failures.append(f"{name} on {node.name}: {error!r}")
                            print(self.failures[-1])


@dataclass
class AcmeLab:
    lab: Lab
    knot: KnotServer
    ca: PebbleCa
    fallback: PebbleCa
    visitors: HttpsVisitors

    @property
    def node(self) -> Machine:
        return self.visitors.nodes[0]

    def add_route(self, name: str, *addresses: str) -> None:
        self.knot.set(name, "A", *(addresses or [node.address for node in self.visitors.nodes]))
        self.lab["a"].run("flynn", "-a", "hello", "route", "add", "http", name)

    def wait_for_error(self, name: str, text: str) -> None:
        def probe() -> bool:
            names = json.loads(self.node.run("hostd", "acme", "status", "--json"))["names"]
            entry = next(entry for entry in names if entry["name"] == name)
            assert text in entry["reason"], entry
            return True

        wait_until(f"{name} fails with {text!r}", probe, TIMEOUT_S)

    def wait_until_served(self, name: str, ca: PebbleCa, old: x509.Certificate | None = None) -> x509.Certificate:
        """Wait until all nodes serve the same new certificate from `ca`. From then on, no request may fail."""

        def probe() -> x509.Certificate | None:
            served = {fetch(node.address, name, ca.root_pem()) for node in self.visitors.nodes}
            return served.pop() if len(served) == 1 and old not in served else None

        try:
            certificate = wait_until(f"all nodes serve a new certificate for {name}", probe, TIMEOUT_S)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.node.run('hostd', 'acme', 'status')}") from error
        if name not in self.visitors.names:
            self.visitors.names.append(name)
        print(f"{name} is served with certificate {certificate.serial_number:x}")
        return certificate

    def acme_nodes(self) -> list[Machine]:
        """Return the node of each ACME job that is running."""
        return [node for node in self.visitors.nodes for job in active_jobs(node) if job["id"].startswith("acme-")]


def active_jobs(node: Machine) -> list[dict[str, Any]]:
    jobs = node.request("api/hostd.sock", "/jobs", list[dict[str, Any]])
    return [job["spec"] for job in jobs if job["status"] in ("starting", "running")]


def doctor_kinds(node: Machine) -> set[str]:
    return {finding["kind"] for finding in json.loads(node.try_run("hostd", "doctor", "--json").out)}


def read_key(node: Machine, key: str) -> dict[str, Any]:
    return node.request("discovery/discovery.sock", "/v3/kv/range", dict[str, Any], {"key": key.encode()})


def stored_text(node: Machine, key: str) -> str:
    return base64.b64decode(read_key(node, key)["kvs"][0]["value"]).decode()


def load_in_chromium(home: Path, url: str, address: str, root_pem: str) -> str:
    """Return the page as Chromium renders it, with `root_pem` as the only added root. Save `screenshot.png`."""
    database = home / ".pki/nssdb"
    database.mkdir(parents=True)
    subprocess.run(["certutil", "-d", f"sql:{database}", "-N", "--empty-password"], check=True)
    if root_pem:
        command = ["certutil", "-d", f"sql:{database}", "-A", "-a", "-n", "pebble", "-t", "C,,"]
        subprocess.run(command, input=root_pem, text=True, check=True)
    command = [
        "chromium", "--headless", "--no-sandbox", "--disable-gpu", "--no-proxy-server", "--window-size=800,500",
        f"--host-resolver-rules=MAP *.test {address}, MAP * ~NOTFOUND", f"--user-data-dir={home}/profile",
        f"--screenshot={home}/screenshot.png", "--dump-dom", url,
    ]  # fmt: skip
    env = {"PATH": os.environ["PATH"], "HOME": str(home)}
    result = subprocess.run(command, env=env, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    return result.stdout + result.stderr


def check_browser(acme: AcmeLab, directory: Path) -> None:
    trusting = load_in_chromium(directory / "trusting", "https://shop.test/", acme.node.address, acme.ca.root_pem())
    assert "<body>Hello" in trusting, trusting
    assert "ERR_CERT" not in trusting, trusting
    wary = load_in_chromium(directory / "default", "https://shop.test/", acme.node.address, "")
    assert "ERR_CERT_AUTHORITY_INVALID" in wary, wary
    assert "<body>Hello" not in wary, wary


def check_renewal_by_ari(acme: AcmeLab) -> None:
    acme.add_route("shop.test")
    old = acme.wait_until_served("shop.test", acme.ca)
    settings = json.loads(stored_text(acme.node, "/router/acme/settings"))
    record = json.loads(stored_text(acme.node, "/router/certificates/shop.test"))
    acme.ca.revoke(record["certificate"], settings["account_key"], settings["cas"][0]["account_url"])
    acme.node.run("hostd", "acme", "retry")  # Otherwise the next ARI request is in six hours.
    new = acme.wait_until_served("shop.test", acme.ca, old)
    assert new.public_key() != old.public_key()
    assert acme.ca.orders[-1]["replaces"] == certificate_id(old)


def check_late_dns(acme: AcmeLab) -> None:
    wrong_address = f"{acme.lab.subnet_prefix}.99"
    acme.add_route("late.test", wrong_address)
    acme.wait_for_error("late.test", wrong_address)
    acme.wait_for_error("late.test", "port 80")
    assert wrong_address in acme.node.run("flynn", "-a", "hello", "cert")
    assert acme.ca.order_count("late.test") == 0
    acme.knot.set("late.test", "A", acme.node.address)
    acme.wait_until_served("late.test", acme.ca)


def check_wildcard(acme: AcmeLab) -> None:
    acme.knot.set("_acme-challenge.tenant.test", "CNAME", "_acme-challenge.flynn.test.")
    acme.add_route("*.tenant.test")
    acme.wait_until_served("any.tenant.test", acme.ca)


def check_hook(acme: AcmeLab) -> None:
    (acme.node.root / "root/hook").write_text(HOOK_SCRIPT)
    variables = f"PYTHONPATH=/opt/hostd/deps\nSERVER={acme.knot.address}\nSECRET={acme.knot.secret}\n"
    domains = ("--domain=flynn.test", "--domain=hooked.test")
    acme.node.run("hostd", "acme", "dns", "hook", "hook", "--env-file=-", *domains, stdin=variables)
    acme.add_route("*.hooked.test")
    acme.wait_until_served("any.hooked.test", acme.ca)
    assert acme.ca.order_count("*.hooked.test") == 1


def check_failing_cas(acme: AcmeLab) -> None:
    acme.add_route("banned.test")
    acme.wait_for_error("banned.test", "rejectedIdentifier")
    acme.ca.is_down = acme.fallback.is_down = True
    acme.add_route("outage.test")
    acme.wait_for_error("outage.test", "cannot reach")
    acme.fallback.is_down = False
    acme.wait_until_served("outage.test", acme.fallback)
    acme.ca.is_down = False
    acme.wait_until_served("outage.test", acme.ca)  # The fallback's certificate is short-lived, and renewed on time.


def start_held_order(acme: AcmeLab, name: str, step: str) -> threading.Event:
    """Add a route, and return when the CA has processed `step`. The CA responds once the returned event is set."""
    is_reached, may_respond = threading.Event(), threading.Event()

    def hold(exchange: CaExchange) -> None:
        if exchange.path.startswith(step) and not is_reached.is_set():
            is_reached.set()
            may_respond.wait(TIMEOUT_S)

    acme.ca.after = hold
    acme.add_route(name)
    assert is_reached.wait(TIMEOUT_S)
    return may_respond


def check_power_loss_of_all_nodes(acme: AcmeLab) -> None:
    may_respond = start_held_order(acme, "blackout.test", "/order-plz")
    cut_power(acme.visitors.nodes)
    may_respond.set()
    for node in acme.visitors.nodes:
        node.power_on()
    wait_until("the cluster is back", lambda: fetch(acme.node.address, "shop.test", acme.ca.root_pem()), TIMEOUT_S)
    acme.wait_until_served("blackout.test", acme.ca)
    assert acme.ca.order_count("blackout.test") == 1


def check_power_loss(acme: AcmeLab, name: str, step: str) -> None:
    """Cut the power of the job's node in the middle of an order."""
    may_respond = start_held_order(acme, name, step)
    (victim,) = acme.acme_nodes()
    key = json.loads(stored_text(acme.node, f"/router/acme/work/orders/{name}"))["private_key"]
    leader = stored_text(acme.node, "/controller/leader")
    print(f"{step}: cutting {victim.name}, leader: {any(job['id'] == leader for job in active_jobs(victim))}")
    acme.visitors.nodes.remove(victim)
    acme.visitors.power_cuts[victim.name] += 1
    acme.knot.set(name, "A", *(node.address for node in acme.visitors.nodes))
    cut_power([victim])
    may_respond.set()
    acme.wait_until_served(name, acme.ca)
    assert json.loads(stored_text(acme.node, f"/router/certificates/{name}"))["private_key"] == key
    victim.power_on()
    wait_until("the node serves again", lambda: fetch(victim.address, name, acme.ca.root_pem()), TIMEOUT_S)
    wait_until("the node has rejoined", lambda: not doctor_kinds(victim) & NODE_PROBLEM_KINDS, TIMEOUT_S)
    acme.visitors.nodes.append(victim)


def check_leader_failover(acme: AcmeLab) -> None:
    """Kill the controller leader while the job waits for the CA."""
    may_respond = start_held_order(acme, "failover.test", "/chalZ/")
    leader = stored_text(acme.node, "/controller/leader")
    node = next(node for node in acme.visitors.nodes if any(job["id"] == leader for job in active_jobs(node)))
    node.run("kill", "-KILL", str(node.request("api/hostd.sock", f"/jobs/{leader}", Job).pid))
    wait_until("another controller leads", lambda: read_leader(acme.node) not in ("", leader), TIMEOUT_S)
    assert len(acme.acme_nodes()) <= 1
    may_respond.set()
    acme.wait_until_served("failover.test", acme.ca)


def read_leader(node: Machine) -> str:
    entries = read_key(node, "/controller/leader").get("kvs")
    return base64.b64decode(entries[0]["value"]).decode() if entries else ""


def enable(acme: AcmeLab) -> None:
    options = []
    for prefix, ca in (("", acme.ca), ("fallback-", acme.fallback)):
        (acme.node.root / f"root/{prefix}ca.pem").write_bytes(ca.ca_file.read_bytes())
        options += [f"--{prefix}directory={ca.directory_url}", f"--{prefix}ca-file={prefix}ca.pem"]
    acme.knot.set("*.flynn.test", "A", *(node.address for node in acme.visitors.nodes))
    resolver = f"--resolver={acme.knot.address}"
    print(acme.node.run("hostd", "acme", "enable", "--email=ops@lab.test", "--accept-terms", resolver, *options))
    acme.wait_until_served("hello.flynn.test", acme.ca)
    dashboard_key = "/router/certificates/dashboard.flynn.test"
    wait_until("the dashboard has a certificate", lambda: read_key(acme.node, dashboard_key).get("kvs"), TIMEOUT_S)
    command = ("hostd", "acme", "dns", "rfc2136", acme.knot.address, "--key-name", acme.knot.key_name, "--key-file=-")
    own_certificate = fetch(acme.node.address, "hello.flynn.test", acme.ca.root_pem())
    acme.node.run(*command, stdin=acme.knot.secret)
    wildcard = acme.wait_until_served("hello.flynn.test", acme.ca, own_certificate)
    names = wildcard.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["*.flynn.test"]


def test_certificates_survive_every_fault_without_a_failed_request_or_a_second_order(
    lab: Lab, three_nodes: list[Machine], tmp_path: Path
) -> None:
    nodes, node = three_nodes, three_nodes[0]
    node.run("flynn", "-a", "hello", "scale", "web=3")
    with ExitStack() as stack:
        knot = stack.enter_context(running_knot(tmp_path / "knot", lab.gateway, 53))
        ca, fallback = (
            stack.enter_context(
                running_pebble(
                    tmp_path / name, knot, certificateValidityPeriod=period_s, domainBlocklist=["banned.test"]
                )
            )
            for name, period_s in (("ca", 6 * 86400), ("fallback", FALLBACK_LIFETIME_S))
        )
        visitors = HttpsVisitors(ca.root_pem() + fallback.root_pem(), nodes)
        acme = AcmeLab(lab, knot, ca, fallback, visitors)
        with visitors.running():
            enable(acme)
            check_renewal_by_ari(acme)
            check_late_dns(acme)
            check_wildcard(acme)
            check_failing_cas(acme)
            check_leader_failover(acme)
            check_power_loss(acme, "power1.test", "/order-plz")
            check_power_loss(acme, "power2.test", "/finalize-order/")
        print(acme.node.run("hostd", "acme", "status"), f"requests: {dict(visitors.counts)}")
        print(f"orders: {[order['identifiers'][0]['value'] for order in ca.orders]}")
        check_browser(acme, tmp_path)
        assert not visitors.failures
        assert set(visitors.counts) == {"a", "b", "c"}
        ordered_once = ["hello.flynn", "*.flynn", "late", "*.tenant", "outage", "failover", "power1", "power2"]
        ordered_once.append("dashboard.flynn")
        orders = Counter(order["identifiers"][0]["value"] for order in ca.orders)
        assert orders == {"shop.test": 2} | {f"{name}.test": 1 for name in ordered_once}  # shop.test was renewed
        assert (ca.logged_order_count(), fallback.logged_order_count()) == (orders.total(), 1)
        check_hook(acme)
        check_power_loss_of_all_nodes(acme)
        wait_until("no ACME job runs", lambda: not acme.acme_nodes(), TIMEOUT_S)
