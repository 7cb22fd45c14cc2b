"""Tests of ACME from the command to the installed certificate, with pebble, Knot, HAProxy and discovery on loopback."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import pytest
from cryptography import x509

from controller.loops.certificates.acme.manager import PROBLEMS_SOURCE
from discovery import clock
from discovery.client import Services, Store
from hostd.tables import PROBLEMS
from router.certificates import Certificates
from router.certs.acme.renewal import certificate_id
from router.daemon import RouterDaemon
from router.haproxy.config import HaproxySettings
from router.routes import Routes
from router.settings import read_acme_settings, read_acme_statuses, read_settings, update_settings
from router.tables import ACME_JOB, ACME_ORDERS, ACME_STATUSES, ACME_WORK_PREFIX
from router.types import AcmeJobRequest, AcmeSettings, AcmeStatus, CertificateRecord, Route
from tests.controller.loops.certificates.acme.support import manage_certificates
from tests.router.helpers import route, running_discovery
from tests.support.acme import CaExchange, CannedResponse, KnotServer, PebbleCa, problem, running_knot, running_pebble
from tests.support.ports import free_port
from tests.support.virtual_time import step_wall_clock
from tests.support.waiting import async_wait_until

pytestmark = [pytest.mark.real_time, pytest.mark.slow]
SERVERS_ADDRESS, ROUTER_ADDRESS = "127.0.0.2", "127.0.0.1"
TIMEOUT_S = 120
KNSUPDATE_HOOK = """#!/bin/sh
[ "$1" = present ] && action="add $2 1" || action="del $2"
printf 'server %s\\nzone test.\\nkey hmac-sha256:acme-key %s\\n%s TXT %s\\nsend\\n' "$SERVER" "$SECRET" "$action" "$3" |
    knsupdate
"""


@dataclass
class SubprocessRunner:
    """Runs the real job as a child process, where the controller would ask a host for a job."""

    store: Store
    directory: Path
    http_port: int
    dns_port: int
    processes: list[subprocess.Popen[bytes]] = field(default_factory=list)
    serial: int = 0
    problem: str = ""

    def record_progress(self) -> None:
        pass

    def is_idle(self) -> bool:
        return all(process.poll() is not None for process in self.processes)

    async def ensure_running(self, settings: AcmeSettings, job_id: str) -> None:
        if self.is_idle() or self.serial != settings.serial:
            self.serial, job_id = settings.serial, f"acme-{len(self.processes)}"
            request = AcmeJobRequest(job_id=job_id, settings=settings, http_port=self.http_port, dns_port=self.dns_port)
            (self.directory / job_id).write_bytes(msgspec.json.encode(request))
            await self.store.put(ACME_JOB.key(), job_id.encode())
            command = [sys.executable, "-m", "router.certs.acme.job", str(self.directory / job_id)]
            self.processes.append(subprocess.Popen(command, env=os.environ | {"STORE_URL": self.store.address}))  # noqa: ASYNC220

    def kill(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait()


@dataclass
class AcmeCluster:
    directory: Path
    store: Store
    knot: KnotServer
    runner: SubprocessRunner
    cleanup: AsyncExitStack

    def start_ca(self, name: str = "ca", **config: Any) -> PebbleCa:
        pebble = running_pebble(self.directory / name, self.knot, http_port=self.runner.http_port, **config)
        return self.cleanup.enter_context(pebble)

    async def command(self, *args: object, stdin: str = "", status: int = 0) -> str:
        command = [sys.executable, "-m", "controller.admin.acme", f"--run-dir={self.directory}", *map(str, args)]
        result = await asyncio.to_thread(subprocess.run, command, input=stdin, capture_output=True, text=True)
        assert result.returncode == status, result.stdout + result.stderr
        return result.stdout + result.stderr

    async def enable(self, ca: PebbleCa, *args: object, **kwargs: Any) -> str:
        options = ("--directory", ca.directory_url, "--ca-file", ca.ca_file, "--email=ops@lab.test")
        resolver = f"--resolver={self.knot.address}:{self.knot.port}"
        return await self.command("enable", *options, resolver, "--accept-terms", *args, **kwargs)

    async def add_route(self, name: str, address: str = ROUTER_ADDRESS) -> Route:
        if address:
            self.knot.set(name, "A", address)
        return await Routes(self.store).add(route("web", name, owner="app"), is_default=True)

    async def certificate(self, name: str, other_than: CertificateRecord | None = None) -> CertificateRecord:
        async def probe() -> CertificateRecord | None:
            record, status = await Certificates(self.store).get(name), await self.status(name)
            assert not status.error, status
            return record if record and record.source == "acme" and record != other_than and status.renew_at else None

        record: CertificateRecord = await async_wait_until(f"{name} has a new certificate", probe, TIMEOUT_S)
        return record

    async def status(self, name: str) -> AcmeStatus:
        await asyncio.sleep(0.2)  # limits the rate of polling
        return (await read_acme_statuses(self.store)).get(name) or AcmeStatus(name=name)

    async def failure(self, name: str, text: str) -> AcmeStatus:
        async def probe() -> AcmeStatus:
            status = await self.status(name)
            assert text in status.error, status
            return status

        status: AcmeStatus = await async_wait_until(f"{name} fails with {text!r}", probe, TIMEOUT_S)
        return status


@pytest.fixture
def directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="acme-") as name:  # `tmp_path` is too long for Unix sockets.
        yield Path(name)


@pytest.fixture
async def cluster(directory: Path) -> AsyncIterator[AcmeCluster]:
    settings = HaproxySettings(
        directory=directory / "router", http_port=free_port(), https_port=free_port(), bind_address=ROUTER_ADDRESS
    )
    for name in ("router", "discovery"):
        (directory / name).mkdir()
    (directory / "discovery/discovery.sock").symlink_to(directory / "d.sock")
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(running_discovery(directory))
        store = await stack.enter_async_context(Store(f"unix://{directory}/d.sock"))
        services = await stack.enter_async_context(Services(store.address))
        knot = stack.enter_context(running_knot(directory / "knot", SERVERS_ADDRESS, free_port()))
        runner = SubprocessRunner(store, directory, settings.http_port, knot.port)
        stack.callback(runner.kill)
        work = (RouterDaemon(settings, store, services).run(), manage_certificates(store, runner))
        tasks = [asyncio.ensure_future(coroutine) for coroutine in work]
        yield AcmeCluster(directory, store, knot, runner, stack)
        for task in tasks:
            task.cancel()
        outcomes = await asyncio.gather(*tasks, return_exceptions=True)
        assert all(isinstance(outcome, asyncio.CancelledError) for outcome in outcomes), outcomes


def leaf(record: CertificateRecord) -> x509.Certificate:
    return x509.load_pem_x509_certificate(record.certificate.encode())


async def test_name_is_ordered_once_dns_is_right_and_renewed_by_ari(cluster: AcmeCluster) -> None:
    ca = cluster.start_ca(bad_nonce_percent=50, certificateValidityPeriod=6 * 86400)
    await cluster.add_route("shop.test", address="")
    await cluster.enable(ca)
    await cluster.failure("shop.test", "shop.test has no A or AAAA record")
    cluster.knot.set("shop.test", "A", ROUTER_ADDRESS, "127.0.0.9")
    await cluster.failure("shop.test", "points to 127.0.0.9, which does not respond on port")
    assert not ca.orders
    cluster.knot.set("shop.test", "A", ROUTER_ADDRESS)
    first, status = await cluster.certificate("shop.test"), await cluster.status("shop.test")
    assert first.issued_at + 2 * 86400 < status.renew_at < first.expires_at - 12 * 3600
    assert "valid" in await cluster.command("status")

    await cluster.command("retry")

    async def is_checked() -> bool:
        return (await cluster.status("shop.test")).settings_serial > status.settings_serial

    await async_wait_until("the name is checked again", is_checked, TIMEOUT_S)
    assert ca.order_count("shop.test") == 1

    settings = await read_acme_settings(cluster.store)
    await asyncio.to_thread(ca.revoke, first.certificate, settings.account_key, settings.cas[0].account_url)
    await cluster.command("retry")
    second = await cluster.certificate("shop.test", other_than=first)
    assert [order.get("replaces") for order in ca.orders] == [None, certificate_id(leaf(first))]
    assert second.private_key != first.private_key

    await async_wait_until("the job exits", cluster.runner.is_idle, TIMEOUT_S)
    assert cluster.runner.processes[-1].returncode == 0
    assert [item.key for item in (await cluster.store.range(ACME_WORK_PREFIX)).items] == [ACME_JOB.key()]
    await cluster.command("disable")

    async def has_stopped_answering() -> bool:
        return not (await read_settings(cluster.store)).acme_thumbprint

    await async_wait_until("routers stop answering challenges", has_stopped_answering, TIMEOUT_S)
    assert await Certificates(cluster.store).get("shop.test") == second


async def test_job_killed_after_every_step_resumes_the_same_order(cluster: AcmeCluster) -> None:
    ca, steps = cluster.start_ca(), ["/order-plz", "/chalZ/", "/finalize-order/", "/certZ/"]

    def kill_before_response(exchange: CaExchange) -> None:
        if steps and exchange.path.startswith(steps[0]):
            steps.pop(0)
            cluster.runner.kill()

    ca.after = kill_before_response
    await cluster.enable(ca)
    await cluster.add_route("shop.test")
    await cluster.certificate("shop.test")
    assert not steps
    assert ca.logged_order_count() == 1


async def test_replaced_job_cannot_order(cluster: AcmeCluster) -> None:
    ca, is_held, may_continue = cluster.start_ca(), threading.Event(), threading.Event()
    await cluster.enable(ca)

    def hold_first_job(exchange: CaExchange) -> None:
        if not is_held.is_set():
            is_held.set()
            may_continue.wait(TIMEOUT_S)

    ca.before = hold_first_job
    await cluster.add_route("shop.test")
    await async_wait_until("the job asks for the directory", is_held.is_set, TIMEOUT_S)
    await cluster.command("retry")
    await cluster.certificate("shop.test")
    may_continue.set()
    await async_wait_until("both jobs exit", cluster.runner.is_idle, TIMEOUT_S)
    assert (len(cluster.runner.processes), ca.logged_order_count()) == (2, 1)


async def test_fallback_ca_with_external_account_and_retry_after(cluster: AcmeCluster) -> None:
    mac_key = "zWNDZM6eQGHWpSRTPal5eIUYFTu7EajVIoguysqZ9wG44nMEtx3MUAsUDkMTQ12W"
    ca = cluster.start_ca(domainBlocklist=["refused.test", "banned.test"])
    fallback = cluster.start_ca(
        "fallback",
        domainBlocklist=["banned.test"],
        externalAccountBindingRequired=True,
        externalAccountMACKeys={"kid-1": mac_key},
    )
    options = ("--fallback-directory", fallback.directory_url, "--fallback-ca-file", fallback.ca_file)
    assert "externalAccountRequired" in await cluster.enable(ca, *options, status=64)
    await cluster.enable(ca, *options, "--fallback-eab-kid=kid-1", "--fallback-eab-key-file=-", stdin=mac_key)
    await cluster.enable(ca, *options)
    for name in ("refused.test", "banned.test"):
        await cluster.add_route(name)
    await cluster.certificate("refused.test")
    banned = await cluster.failure("banned.test", "rejectedIdentifier")
    assert banned.next_attempt_at - banned.attempted_at == pytest.approx(300)

    limited = problem(429, "rateLimited", "too many orders", **{"Retry-After": "7200"})
    ca.before = fallback.before = lambda exchange: limited if exchange.path == "/order-plz" else None
    await cluster.add_route("limited.test")
    status = await cluster.failure("limited.test", "is rate limiting: too many orders")
    assert list(status.blocked_until.values()) == [status.attempted_at + 7200] * 2
    names = {entry["name"]: entry for entry in json.loads(await cluster.command("status", "--json"))["names"]}
    assert names["limited.test"]["next_attempt_at"] == status.attempted_at + 7200

    ca.is_down, fallback.before = True, lambda _: None
    await cluster.add_route("outage.test")
    await cluster.certificate("outage.test")
    assert (ca.logged_order_count(), fallback.logged_order_count()) == (0, 2)


async def test_wildcards_by_rfc2136_and_by_delegation_through_a_hook(cluster: AcmeCluster) -> None:
    """A wildcard CNAME record is not a delegation. See cert-manager/cert-manager#3534."""
    ca, knot, store = cluster.start_ca(), cluster.knot, cluster.store
    await update_settings(store, lambda edge: msgspec.structs.replace(edge, domain="apps.test"))
    knot.set("lb.test", "A", ROUTER_ADDRESS)
    knot.set("*.apps.test", "CNAME", "lb.test.")
    await cluster.enable(ca)
    await cluster.add_route("old.apps.test", address="")
    await cluster.certificate("old.apps.test")
    rfc2136 = ("dns", "rfc2136", f"{knot.address}:{knot.port}", "--key-name", knot.key_name, "--key-file=-")
    await cluster.command(*rfc2136, stdin="d3Jvbmc=")
    await cluster.failure("*.apps.test", "did not update _acme-challenge.apps.test")
    await cluster.add_route("new.apps.test", address="")
    await cluster.command(*rfc2136, stdin=knot.secret)
    await cluster.certificate("*.apps.test")

    async def has_only_wildcard() -> bool:
        records = await Certificates(store).list()
        return [name for name, record in records.items() if record.source == "acme"] == ["*.apps.test"]

    await async_wait_until("the certificate that hides the wildcard is removed", has_only_wildcard, TIMEOUT_S)

    (cluster.directory / "hook").write_text(KNSUPDATE_HOOK)
    env = f"SERVER={knot.address} {knot.port}\nSECRET={knot.secret}\n"
    await cluster.command("dns", "hook", cluster.directory / "hook", "--env-file=-", stdin=env)
    knot.set("_acme-challenge.tenant.test", "CNAME", "_dmarc.apps.test.")
    await cluster.add_route("*.tenant.test", address="")
    await cluster.failure(
        "*.tenant.test", "add the record `_acme-challenge.tenant.test CNAME _acme-challenge.apps.test`"
    )
    knot.set("_acme-challenge.tenant.test", "CNAME", "_acme-challenge.apps.test.")
    await cluster.certificate("*.tenant.test")
    assert knot.get("_acme-challenge.apps.test", "TXT") == ["lb.test."]  # only the wildcard CNAME is left
    assert [order["identifiers"][0]["value"] for order in ca.orders] == [
        "old.apps.test",
        "*.apps.test",
        "*.tenant.test",
    ]
    assert knot.secret not in await cluster.command("status", "--json")


async def test_reused_authorization_does_not_remove_the_record_during_another_validation(cluster: AcmeCluster) -> None:
    ca, knot, calls = cluster.start_ca(reuses_authorizations=True), cluster.knot, cluster.directory / "calls"
    await cluster.enable(ca)
    (cluster.directory / "hook").write_text(f"{KNSUPDATE_HOOK}echo $1 $3 >>{calls}\n")
    env = f"SERVER={knot.address} {knot.port}\nSECRET={knot.secret}\n"
    await cluster.command("dns", "hook", cluster.directory / "hook", "--env-file=-", "--domain=a.test", stdin=env)
    await cluster.add_route("*.a.test", address="")
    first, is_held, may_continue = await cluster.certificate("*.a.test"), threading.Event(), threading.Event()

    def hold_validation(exchange: CaExchange) -> None:
        if exchange.path.startswith("/chalZ/"):
            is_held.set()
            may_continue.wait(8)  # The other order can finish first only by ignoring this validation.
        elif exchange.path.startswith("/finalize-order/"):
            may_continue.set()

    ca.before = hold_validation
    knot.set("_acme-challenge.b.test", "CNAME", "_acme-challenge.a.test.")
    await cluster.add_route("*.b.test", address="")
    await async_wait_until("the second record is published", is_held.is_set, TIMEOUT_S)
    await Certificates(cluster.store).remove(first)
    await cluster.certificate("*.a.test")
    await cluster.certificate("*.b.test")
    lines = calls.read_text().splitlines()
    assert lines[3] == lines[2].replace("present", "cleanup")


async def test_unusual_responses_of_other_cas_neither_stall_nor_repeat_an_order(cluster: AcmeCluster) -> None:
    ca = cluster.start_ca()
    delayed_certificate_urls: set[str] = set()

    def rewrite(_path: str, body: dict[str, Any], headers: dict[str, str]) -> None:
        if "suggestedWindow" in body:
            body["suggestedWindow"] = None
        elif body.get("certificate") and body["certificate"] not in delayed_certificate_urls:
            # Pebble signs in the background. The certificate first appears in the response to the finalization, or in
            # the response to a later poll. Whichever it is, only that one is delayed.
            delayed_certificate_urls.add(body["certificate"])
            body["status"] = "processing"
            headers["Retry-After"] = "86400"

    ca.rewrite = rewrite
    await cluster.enable(ca)
    await cluster.add_route("shop.test")
    await cluster.certificate("shop.test")
    assert ca.logged_order_count() == 1
    assert len(delayed_certificate_urls) == 1


async def test_order_with_an_expired_authorization_is_abandoned(cluster: AcmeCluster) -> None:
    ca = cluster.start_ca()
    ca.rewrite = lambda path, body, _: body.update(status="expired") if path.startswith("/authZ/") else None
    await cluster.enable(ca)
    await cluster.add_route("shop.test")
    await cluster.failure("shop.test", "the authorization is expired")
    assert await cluster.store.get(ACME_ORDERS.key("shop.test")) is None


async def test_certificate_without_its_status_is_renewed_by_ari_despite_already_replaced(cluster: AcmeCluster) -> None:
    ca, refusals = cluster.start_ca(reuses_authorizations=True), list[CaExchange]()

    def refuse_replacement(exchange: CaExchange) -> CannedResponse | None:
        if "replaces" not in exchange.payload:
            return None
        refusals.append(exchange)
        return problem(409, "alreadyReplaced", "this certificate already has a replacement order")

    ca.before = refuse_replacement
    await cluster.enable(ca)
    name = f"{'a' * 63}.{'b' * 63}.test"  # too long for a common name
    await cluster.add_route(name)
    first, settings = await cluster.certificate(name), await read_acme_settings(cluster.store)
    await asyncio.to_thread(ca.revoke, first.certificate, settings.account_key, settings.cas[0].account_url)
    await cluster.store.delete(ACME_STATUSES.key(name))  # as after `hostd restore --app`
    await cluster.certificate(name, other_than=first)
    assert (len(refusals), ca.logged_order_count()) == (1, 2)


async def test_forgotten_account_is_replaced_and_routers_stop_answering_for_it(cluster: AcmeCluster) -> None:
    ca = cluster.start_ca()
    await cluster.enable(ca)
    old = await read_acme_settings(cluster.store)
    await cluster.command("disable", "--forget-account")
    await cluster.enable(ca)
    await cluster.add_route("shop.test")
    await cluster.certificate("shop.test")
    assert (await read_settings(cluster.store)).acme_thumbprint not in ("", old.thumbprint)


async def test_wrong_clock_causes_no_order_and_is_forgotten(cluster: AcmeCluster) -> None:
    ca = cluster.start_ca(certificateValidityPeriod=90 * 86400)
    await cluster.enable(ca)
    await cluster.add_route("shop.test")
    await cluster.certificate("shop.test")
    for offset_s in (365 * 86400, -365 * 86400):
        step_wall_clock(offset_s)
        await cluster.add_route(f"wake{offset_s}.localhost", address="")

        async def is_checked(is_ahead: bool = offset_s > 0) -> bool:
            problems = await cluster.store.get(PROBLEMS.key(PROBLEMS_SOURCE))
            assert (problems is not None and b"shop.test is overdue" in problems.value) == is_ahead
            return abs((await cluster.status("shop.test")).attempted_at - clock.now_s()) < 86400

        await async_wait_until("the name is checked", is_checked, TIMEOUT_S)
    assert ca.logged_order_count() == 1


async def test_command_shows_the_terms_and_refuses_bad_input(cluster: AcmeCluster) -> None:
    ca = cluster.start_ca()
    enable = ("enable", "--email=ops@lab.test", "--directory", ca.directory_url)
    assert "data:text/plain,Do%20what" in await cluster.command(*enable, "--ca-file", ca.ca_file, status=64)
    assert "--ca-file" in await cluster.command(*enable, "--accept-terms", status=69)
    assert "has no profile 'shortlived'" in await cluster.enable(ca, "--profile=shortlived", status=64)
    assert "not enabled" in await cluster.command("retry", status=75)
    assert not cluster.runner.processes
