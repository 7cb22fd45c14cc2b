"""Wildcards, which are validated through TXT records on a real DNS server."""

from __future__ import annotations

import hashlib
from pathlib import Path

import josepy
import pytest
from msgspec.structs import replace

from router.certs.acme.dns01 import ChallengeRecords, writable_record
from router.errors import DnsUpdateFailed, NameNotReady
from router.routes import lookup_name
from router.types import AcmeJobRequest, AcmeSettings, DnsHook, Rfc2136Server
from tests.router.certs.acme.conftest import ACCOUNT_KEY, AcmeJobHarness
from tests.router.certs.acme.stand_in_ca import TOKEN, StandInCa
from tests.support.acme import KnotServer, problem, running_knot

RECORD = "_acme-challenge.apps.test"


def challenge_value() -> str:
    """Return the TXT value that RFC 8555, section 8.4 requires."""
    thumbprint = josepy.b64encode(josepy.JWKEC.load(ACCOUNT_KEY.encode()).thumbprint())
    return josepy.b64encode(hashlib.sha256(f"{TOKEN}.".encode() + thumbprint).digest()).decode()


def use_knot(job: AcmeJobHarness, knot: KnotServer, secret: str = "") -> None:
    server = Rfc2136Server(
        host="ns.test", port=knot.port, key_name=knot.key_name, algorithm="hmac-sha256", secret=secret or knot.secret
    )
    job.request = replace(job.request, dns_port=knot.port)
    job.configure(resolver=(knot.address, knot.port), dns_provider=server, dns_domains=("apps.test",))


async def test_record_exists_only_during_the_validation(job: AcmeJobHarness, ca: StandInCa, knot: KnotServer) -> None:
    use_knot(job, knot)
    knot.set(RECORD, "TXT", '"foreign"')
    expected_values = {'"foreign"', f'"{challenge_value()}"'}
    ca.validate = lambda kind: kind == "dns-01" and set(knot.get(RECORD, "TXT")) == expected_values
    assert (await job.attempt("*.apps.test")).record
    assert knot.get(RECORD, "TXT") == ['"foreign"']

    ca.faults["challenge"] = [problem(500, "serverInternal", "")]
    assert (await job.attempt("*.apps.test")).error_kind == "unavailable"
    assert knot.get(RECORD, "TXT") == ['"foreign"']

    # A job that is killed after the validation leaves the record to its successor.
    knot.set(RECORD, "TXT", *expected_values)
    ca.orders[1].status, ca.orders[1].authorization_status = "ready", "valid"
    assert (await job.attempt("*.apps.test")).record
    assert knot.get(RECORD, "TXT") == ['"foreign"']


async def test_wildcard_needs_a_provider_a_delegation_and_a_valid_key(
    job: AcmeJobHarness, ca: StandInCa, knot: KnotServer
) -> None:
    job.configure(resolver=(knot.address, knot.port))
    assert (await job.attempt("*.apps.test")).error.startswith("a wildcard needs DNS-01")
    use_knot(job, knot, secret="d3Jvbmc=")
    result = await job.attempt("*.tenant.test", cluster_domains=("tenant.test",))
    assert result.error.endswith(f"to this cluster; add the record `_acme-challenge.tenant.test CNAME {RECORD}`")
    assert (result.error_kind, ca.orders) == ("precheck", [])

    knot.set("_acme-challenge.tenant.test", "CNAME", f"{RECORD}.")
    job.configure(dns_domains=())
    result = await job.attempt("*.tenant.test", cluster_domains=("apps.test",))
    assert result.error.startswith(f"DNS server ns.test did not update {RECORD}: ")
    assert (result.error_kind, result.dns_answers, ca.payloads["challenge"]) == ("unavailable", (RECORD,), [])


async def test_cname_chain_is_bounded_and_ignores_wildcard_records(knot: KnotServer) -> None:
    for name, target in (("_acme-challenge.a", "X.b"), ("x.b", "y.c"), ("*.c", "a"), ("_acme-challenge.d",) * 2):
        knot.set(f"{name}.test", "CNAME", f"{target}.test.")
    assert await lookup_name("*.a.test", (knot.address, knot.port)) == ("x.b.test", "y.c.test")
    assert await lookup_name("*.d.test", (knot.address, knot.port)) == ("_acme-challenge.d.test",) * 5


async def test_hook_gets_only_its_own_variables_and_its_record_must_appear(
    knot: KnotServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STORE_KEY", "secret")
    monkeypatch.setenv("FTP_PROXY", "proxy")
    hook = DnsHook(script='#!/bin/sh\necho "$@" $STORE_KEY $FTP_PROXY >>"$LOG"', env={"LOG": str(tmp_path / "log")})
    settings = AcmeSettings(resolver=(knot.address, knot.port), dns_provider=hook, propagation_timeout_s=0)
    records = ChallengeRecords(AcmeJobRequest(job_id="", settings=settings, dns_port=knot.port))
    knot.set(RECORD, "TXT", '"present"')
    await records.publish(RECORD, "present")
    with pytest.raises(DnsUpdateFailed, match=rf"did not appear on its name servers \({knot.address}\)"):
        await records.publish(RECORD, "absent")
    await records.withdraw(RECORD, "absent")
    assert (tmp_path / "log").read_text().splitlines() == [
        f"present {RECORD}. present proxy",
        f"present {RECORD}. absent proxy",
        f"cleanup {RECORD}. absent proxy",
    ]


@pytest.mark.parametrize(("script", "message"), [("#!/bin/sh\nexit 3", "with status 3"), ("#!/none", "did not start")])
async def test_failing_hook_fails_the_publication_but_not_the_cleanup(script: str, message: str) -> None:
    records = ChallengeRecords(AcmeJobRequest(job_id="", settings=AcmeSettings(dns_provider=DnsHook(script=script))))
    with pytest.raises(DnsUpdateFailed, match=message):
        await records.publish(RECORD, "value")
    await records.withdraw(RECORD, "value")


@pytest.mark.parametrize("aliases", [["other.test"], [RECORD, "-option.test"], [RECORD, "a;b.test"]])
def test_foreign_or_unsafe_cname_target_is_never_written(aliases: list[str]) -> None:
    with pytest.raises(NameNotReady, match=f"is a CNAME for {aliases[0]}"):
        writable_record("*.tenant.test", aliases, ["apps.test"])


async def test_record_must_reach_every_name_server(knot: KnotServer, tmp_path: Path) -> None:
    hook = DnsHook(script="#!/bin/sh\n")
    settings = AcmeSettings(resolver=(knot.address, knot.port), dns_provider=hook, propagation_timeout_s=0)
    records = ChallengeRecords(AcmeJobRequest(job_id="", settings=settings, dns_port=knot.port))
    with running_knot(tmp_path / "second", "127.0.0.3", knot.port) as lagging:
        knot.set("ns.test", "A", knot.address, lagging.address)
        knot.set(RECORD, "TXT", '"value"')
        with pytest.raises(DnsUpdateFailed, match=rf"name servers \({lagging.address}\)"):
            await records.publish(RECORD, "value")
