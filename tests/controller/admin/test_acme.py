"""`hostd acme`, with a real store. A stand-in replaces the program that registers the account at the CAs."""

from __future__ import annotations

import asyncio
import json
import subprocess
from pathlib import Path

import msgspec
import pytest
from msgspec.json import encode
from msgspec.structs import replace

from controller.admin import acme
from discovery.client import Store
from discovery.wire.errors import Invalid, ServiceError, Unavailable
from discovery.wire.tls.certificates import create_self_signed
from router.certificates import Certificates, certificate_record
from router.routes import Routes
from router.settings import read_acme_settings, update_acme_settings
from router.tables import ACME_STATUSES
from router.types import AcmeCa, AcmeRegistration, AcmeSettings, AcmeStatus, DnsHook, Rfc2136Server, Route

ENABLE = "enable --email ops@shop.org --accept-terms"
ENABLED = AcmeSettings(email="ops@shop.org", account_key="key", cas=(AcmeCa(directory="https://ca.test/dir"),))
FILES = {"mac": "-_8=\n", "empty": "", "hook": "#!/bin/sh\n", "env": "# note\n\nTOKEN=a=b\n", "large": "#!" * 40_000}


class AcmeCommand:
    def __init__(self, run_dir: Path, store: Store, capsys: pytest.CaptureFixture[str]) -> None:
        self.run_dir, self.store, self.capsys = run_dir, store, capsys
        self.registrations: list[AcmeRegistration] = []
        self.failure: ServiceError | None = None

    async def __call__(self, line: str, code: int = 0) -> str:
        status = await asyncio.to_thread(acme.main, ["--run-dir", str(self.run_dir), *line.split()])
        text = "".join(self.capsys.readouterr())
        assert status == code, text
        return text

    async def settings(self) -> AcmeSettings:
        return await read_acme_settings(self.store)

    def register(self, command: list[str], *, input: bytes, **_: object) -> subprocess.CompletedProcess[bytes]:
        self.registrations.append(request := msgspec.json.decode(input, type=AcmeRegistration))
        if self.failure and request.settings.cas:
            return subprocess.CompletedProcess(command, 1, encode(self.failure.to_body()))
        cas = tuple(replace(ca, terms_url="https://terms") for ca in request.settings.cas)
        key = request.settings.account_key or f"key{len(self.registrations)}"
        settings = replace(request.settings, account_key=key, thumbprint="thumb", cas=cas)
        return subprocess.CompletedProcess(command, 0, encode(settings))


@pytest.fixture
def run(
    short_dir: Path, raw_store: Store, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> AcmeCommand:
    command = AcmeCommand(short_dir, raw_store, capsys)
    monkeypatch.setattr(subprocess, "run", command.register)
    monkeypatch.chdir(short_dir)
    for name, text in FILES.items():
        Path(name).write_text(text)
    return command


async def test_acme_is_enabled_only_after_a_registration_with_accepted_terms(run: AcmeCommand) -> None:
    for run.failure, code in ((Unavailable("down"), 69), (Invalid("refused"), 64)):
        await run(ENABLE, code)
    run.failure = None
    assert f"Terms of {acme.LETS_ENCRYPT}: https://terms" in await run("enable --email ops@shop.org", 64)
    assert not run.registrations[-1].accepts_terms
    assert await run.settings() == AcmeSettings(serial=1, account_key="key1")

    fallback = "--fallback-directory https://ca.test/dir --fallback-eab-kid id --fallback-eab-key-file mac"
    await run(f"{ENABLE} --profile short {fallback} --resolver [::1]:5353 --no-precheck")
    request = run.registrations[-1]
    assert (request.accepts_terms, request.settings.account_key) == (True, "key1")
    assert request.bindings == {"https://ca.test/dir": ("id", "-_8")}
    first, second = (AcmeCa(directory=url, terms_url="https://terms") for url in (acme.LETS_ENCRYPT, *request.bindings))
    assert await run.settings() == AcmeSettings(
        serial=2,
        email="ops@shop.org",
        account_key="key1",
        thumbprint="thumb",
        cas=(replace(first, profile="short"), second),
        resolver=("::1", 5353),
        has_precheck=False,
    )
    await run("retry")
    await run("disable")
    assert await run.settings() == AcmeSettings(serial=4, account_key="key1")
    await run("disable --forget-account")
    assert await run.settings() == AcmeSettings(serial=5)


async def test_invalid_command_changes_nothing(run: AcmeCommand) -> None:
    for line, message in {
        "enable --email ops": "invalid e-mail address",
        f"{ENABLE} --resolver dns.test": "must be an IP address",
        f"{ENABLE} --directory http://ca.test": "invalid directory URL",
        f"{ENABLE} --directory https://user@ca.test": "invalid directory URL",
        f"{ENABLE} --directory https://localhost": "cannot be on localhost",
        f"{ENABLE} --fallback-profile short": "--fallback-directory is missing",
        f"{ENABLE} --fallback-directory {acme.LETS_ENCRYPT}": "the same as the first CA",
        f"{ENABLE} --eab-kid id": "must be given together",
        "dns rfc2136 ns.test/x --key-name k --key-file mac": "invalid DNS server",
        "dns rfc2136 ns.test --key-name k! --key-file mac": "invalid key name",
        "dns rfc2136 ns.test --key-name k --key-file hook": "is not base64",
        "dns rfc2136 ns.test --key-name k --key-file empty": "is empty",
        "dns hook env": "does not start with #!",
        "dns hook large": "larger than 64 KiB",
        "dns hook hook --env-file mac": "line 1 of the environment file",
        "dns hook hook --domain *.shop.org": "invalid domain",
    }.items():
        assert message in await run(line, 64)
    for line in ("retry", "dns hook hook"):
        assert "ACME is not enabled" in await run(line, 75)
    assert (await run.settings(), run.registrations) == (AcmeSettings(), [])


async def test_dns_provider_is_stored_replaced_and_removed(run: AcmeCommand) -> None:
    await update_acme_settings(run.store, lambda _: ENABLED)
    await run("dns rfc2136 ns.test --key-name my_key --key-file mac --domain Shop.org. --propagation-timeout 9")
    server = Rfc2136Server(host="ns.test", port=53, key_name="my_key", algorithm="hmac-sha256", secret="+/8=")
    assert await run.settings() == replace(
        ENABLED, serial=1, dns_provider=server, dns_domains=("shop.org",), propagation_timeout_s=9
    )
    assert "RFC 2136 at ns.test, for shop.org" in await run("status")
    await run("dns hook hook --env-file env --domain shop.org")
    assert (await run.settings()).dns_provider == DnsHook(script="#!/bin/sh\n", env={"TOKEN": "a=b"})
    await run("dns off")
    assert await run.settings() == replace(ENABLED, serial=3)


async def test_status_gives_the_state_of_every_routed_name(run: AcmeCommand) -> None:
    for name in ("failing.org", "pending.org", "skipped.test", "valid.org"):
        await Routes(run.store).add(Route(id=name[0], kind="http", domain=name, service="web", owner="app"))
    assert json.loads(await run("status --json"))["names"] == []
    await update_acme_settings(run.store, lambda _: ENABLED)
    pair = create_self_signed("CA", ["valid.org"])
    pem = pair.certificate_pem.decode(), pair.key_pem.decode()
    await Certificates(run.store).put(certificate_record("valid.org", "acme", *pem, now_s=None))
    for status in (
        AcmeStatus(name="failing.org", error="no DNS record", next_attempt_at=4102444800),
        AcmeStatus(name="valid.org", renew_at=86400),
    ):
        await run.store.put(ACME_STATUSES.key(status.name), encode(status))
    assert [" ".join(line.split()) for line in (await run("")).splitlines()] == [
        "E-mail: ops@shop.org",
        "CA: https://ca.test/dir",
        "DNS-01: off",
        "",
        "NAME STATE EXPIRES DETAILS",
        "failing.org failing no DNS record (next attempt by 2100-01-01 00:00 UTC)",
        "pending.org pending",
        "skipped.test skipped not a public domain",
        "valid.org valid 9999-12-31 23:59 UTC renewal at 1970-01-02 00:00 UTC",
    ]


async def test_incomplete_options_are_refused(run: AcmeCommand) -> None:
    for line, message in {
        **{
            f"{ENABLE} --fallback-{name} mac": "directory is missing" for name in ("ca-file", "eab-kid", "eab-key-file")
        },
        f"{ENABLE} --directory=": "--directory is missing",
        f"{ENABLE} --eab-key-file mac": "must be given together",
        f"{ENABLE} --resolver=-a.test": "invalid DNS server",
        "dns hook missing": "cannot read missing",
        "dns hook hook --domain a..b": "invalid domain",
    }.items():
        assert message in await run(line, 64)
    assert "not enabled" in await run("status")


async def test_status_names_the_profile_fallback_and_hook(run: AcmeCommand) -> None:
    await run(f"{ENABLE} --profile short --fallback-directory https://ca.test --resolver 2001:db8::1")
    await run("dns hook hook")
    settings, text = await run.settings(), " ".join((await run("status")).split())
    assert (settings.resolver, settings.has_precheck) == (("2001:db8::1", 53), True)
    assert f"CA: {acme.LETS_ENCRYPT} (profile short) Fallback: https://ca.test Terms: https://terms" in text
    assert "DNS-01: hook, for the cluster's domain" in text
