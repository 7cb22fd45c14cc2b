"""Loading certificates into a real HAProxy, from a real store."""

from __future__ import annotations

import asyncio
import os
import signal
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from discovery.client import Services, Store
from discovery.kit.informer import Informers
from discovery.kit.supervisor import supervise
from router import tables
from router.certificates import Certificates
from router.certs import loader
from router.daemon import RouterDaemon
from router.haproxy import runtime_api
from router.haproxy.config import HaproxySettings
from router.haproxy.process import Haproxy
from router.routes import Routes
from router.settings import update_settings
from router.table import RoutingTable
from router.tables import CERTIFICATES
from router.types import CertificateRecord, EdgeSettings
from router.validation import CERTIFICATE_PEM_MAX_BYTES
from tests.router.certs.support import CertificateRig, new_record
from tests.router.helpers import RSA_KEY_OPTIONS, create_certificate_and_key, route, running_discovery
from tests.support.memory_store import memory_discovery
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until


def rsa_record(name: str, directory: Path) -> CertificateRecord:
    certificate, key = create_certificate_and_key(directory, *RSA_KEY_OPTIONS, "-nodes")
    return msgspec.structs.replace(new_record(name), certificate=certificate, private_key=key)


@pytest.fixture
async def rig() -> AsyncIterator[CertificateRig]:
    with tempfile.TemporaryDirectory(prefix="router-") as name:
        settings = HaproxySettings(
            directory=Path(name), http_port=free_port(), https_port=free_port(), bind_address="127.0.0.1"
        )
        address = f"unix://{name}/d.sock"
        async with running_discovery(Path(name)), Store(address) as store, Services(address) as services:
            yield CertificateRig(settings, store, RouterDaemon(settings, store, services))


async def test_certificates_are_added_renewed_and_removed_without_a_reload(rig: CertificateRig) -> None:
    await rig.put(first := new_record("a.test", "other.test"))
    async with rig.running():
        pid = rig.pid
        assert await rig.served("a.test") == first.certificate
        assert await rig.served("other.test") != first.certificate

        renewals = [new_record("a.test") for _ in range(20)]
        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            group.create_task(rig.put(*renewals))
            while (served := await rig.served("a.test")) != renewals[-1].certificate:
                assert served in [record.certificate for record in (first, *renewals)]

        await rig.put(large := new_record("b.test", *(f"{'x' * 50}{number}.test" for number in range(174))))
        assert CERTIFICATE_PEM_MAX_BYTES - 300 < len(large.pem) <= CERTIFICATE_PEM_MAX_BYTES
        await rig.wait_served("b.test", large)
        await Certificates(rig.store).remove(renewals[-1])
        await rig.wait_served("a.test", None)
        await rig.wait_file_count(2)
        assert rig.pid == pid

        await rig.crash_haproxy()
        assert await rig.served("b.test") == large.certificate
        assert await rig.served("a.test") == await rig.served("unknown.invalid")
        assert [path.stat().st_mode & 0o777 for path in (rig.settings.directory / "certs").iterdir()] == [0o600] * 2


async def test_ecdsa_wildcard_does_not_hide_an_rsa_certificate(
    rig: CertificateRig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    at_start, later = rsa_record("start.a.test", tmp_path), rsa_record("later.a.test", tmp_path)
    await rig.put(wildcard := new_record("*.a.test"), at_start, new_record("later.a.test"))
    async with rig.running():
        assert await rig.served("start.a.test") == at_start.certificate
        await rig.put(later, wildcard := new_record("*.a.test"))
        await rig.wait_served("other.a.test", wildcard)
        await rig.wait_served("later.a.test", later)
        await Certificates(rig.store).remove(later)
        await rig.wait_served("later.a.test", wildcard)
        assert await rig.served("start.a.test") == at_start.certificate
        await rig.wait_file_count(3)

        monkeypatch.setattr(loader, "FILTERS_MAX_BYTES", 30)
        await rig.put(later)
        assert "too many RSA" in (await rig.wait_problems("certificate/later.a.test"))["certificate/later.a.test"]
        assert await rig.served("start.a.test") == at_start.certificate


@pytest.mark.parametrize("is_stored_before_start", [True, False])
async def test_bad_records_are_reported_and_affect_no_other(rig: CertificateRig, is_stored_before_start: bool) -> None:
    good, replace = new_record("good.test"), msgspec.structs.replace
    injection = replace(new_record("injection.test"), private_key="\n\ndisable frontend http\n")
    bad_records = [
        replace(new_record("mismatch.test"), private_key=good.private_key),
        replace(new_record("empty.test"), certificate="x", private_key="y"),
        replace(good, name="corrupt.test", certificate=good.certificate.replace("MII", "AAA")),
        replace(good, name="huge.test", certificate=good.certificate.replace("MII", "A" * 100_000)),
        injection,
    ]

    async def store_records() -> None:
        await rig.store.put(CERTIFICATES.key("json.test"), b"{")
        await rig.put(*bad_records, replace(good, name="a b\n.test"), good)

    await Routes(rig.store).add(route("web", "mismatch.test"))
    if is_stored_before_start:
        await store_records()
    async with rig.running():
        if not is_stored_before_start:
            await store_records()
        await rig.wait_served("good.test", good)
        keys = ["certificate/json.test", "mismatch.test/", *(f"certificate/{record.name}" for record in bad_records)]
        problems = await rig.wait_problems(*keys)
        assert not any(line in str(problems) for line in good.private_key.splitlines())
        await rig.wait_file_count(2)
        await rig.crash_haproxy()
        assert await rig.served("good.test") == good.certificate

        await rig.put(*(new_record(name) for name in ("json.test", *(record.name for record in bad_records))))
        await rig.wait_problems()


async def test_inline_certificate_comes_first_and_a_record_needs_its_owners_route(rig: CertificateRig) -> None:
    routes, inline, custom = Routes(rig.store), new_record("a.test"), new_record("a.test", owner="first")
    async with rig.running():
        await rig.put(custom)
        added = await routes.add(route("web", "a.test", owner="first"))
        await rig.wait_served("a.test", custom)
        pid = rig.pid
        messy_certificate = f"subject=a.test\n\n{inline.certificate}\n\n".replace("\n", "\r\n")
        await routes.update(added.id, certificate=messy_certificate, private_key=inline.private_key)
        await rig.wait_served("a.test", inline)
        await routes.update(added.id, certificate="", private_key="")
        await rig.wait_served("a.test", custom)
        assert rig.pid == pid

        await routes.remove(added.id)
        await routes.add(route("web", "a.test", owner="second"))
        await rig.put(marker := new_record("marker.test"))
        await rig.wait_served("marker.test", marker)
        await rig.wait_served("a.test", None)


async def test_record_for_an_alias_follows_the_settings(rig: CertificateRig) -> None:
    await rig.put(custom := new_record("shop.old.test", owner="shop"))
    await Routes(rig.store).add(route("web", "shop.new.test", owner="shop"))
    async with rig.running():
        await update_settings(rig.store, lambda _: EdgeSettings(domain="new.test", alias_domains=("old.test",)))
        await rig.wait_served("shop.old.test", custom)
        await update_settings(rig.store, lambda _: EdgeSettings(domain="new.test"))
        await rig.wait_served("shop.old.test", None)


async def test_change_is_completed_after_haproxy_was_unresponsive(
    rig: CertificateRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    await rig.put(new_record("a.test"))
    async with rig.running():
        with monkeypatch.context() as patch:
            patch.setattr(runtime_api, "COMMAND_TIMEOUT_S", 0.2)
            os.kill(rig.pid, signal.SIGSTOP)
            await rig.put(renewed := new_record("a.test"))
            await async_wait_until("a command has timed out", lambda: rig.router.health.failure_counts["certificates"])
        os.kill(rig.pid, signal.SIGCONT)
        await rig.wait_served("a.test", renewed)
        await rig.wait_file_count(2)


async def test_public_certificate_is_announced_once_loaded_and_its_key_file_is_removed_with_it(
    haproxy: Haproxy, tmp_path_factory: pytest.TempPathFactory
) -> None:
    certificates, announced = haproxy.certificates, asyncio.Queue[set[str]]()
    async with (
        memory_discovery(tmp_path_factory.mktemp("d")) as discovery,
        Store(discovery.address) as store,
        asyncio.timeout(60),
        supervise() as supervisor,
    ):
        await Certificates(store).put(first := new_record("a.test"))
        informers = Informers(store, supervisor)
        certificates.start(supervisor, informers, lambda: announced.put_nowait(set(certificates.entries)))
        await informers.wait_synced(tables.CERTIFICATES)
        await haproxy.apply(RoutingTable())
        assert await announced.get() == {"a.test"}
        key_file = Path(certificates.entries["a.test"].path)
        assert key_file.exists()
        await Certificates(store).put(msgspec.structs.replace(new_record("private.test"), source="cluster_ca"))
        await async_wait_until("the private certificate is loaded", lambda: "private.test" in certificates.entries)
        await Certificates(store).remove(first)
        assert (await announced.get(), key_file.exists(), certificates.problems()) == ({"private.test"}, False, {})
