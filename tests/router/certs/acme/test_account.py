"""The program that registers the cluster's ACME account."""

from __future__ import annotations

import io
import json
import ssl
from pathlib import Path

import josepy
import msgspec
import pytest
from msgspec.structs import replace

from discovery.wire.tls import certificates
from router.certs.acme import account
from router.errors import CaUnavailable
from router.types import AcmeCa, AcmeRegistration, AcmeSettings
from tests.router.certs.acme.stand_in_ca import ROOT_CA, StandInCa, running_ca


def registration(ca: AcmeCa, *, accepts_terms: bool = True) -> AcmeRegistration:
    settings = AcmeSettings(email="ops@lab.test", cas=(replace(ca, account_url=""),))
    return AcmeRegistration(settings=settings, accepts_terms=accepts_terms, bindings={ca.directory: ("kid-1", "bWFj")})


def test_account_is_created_once_and_then_only_its_contact_changes(ca: StandInCa) -> None:
    request = registration(replace(ca.settings, profile="short"))
    settings = account.register(request)
    assert settings.cas == (replace(ca.settings, profile="short", terms_url="https://ca.test/terms"),)
    assert josepy.b64decode(settings.thumbprint) == josepy.JWKEC.load(settings.account_key.encode()).thumbprint()
    _, created = ca.payloads["newAccount"]
    assert (created["contact"], created["termsOfServiceAgreed"]) == (["mailto:ops@lab.test"], True)
    assert json.loads(josepy.b64decode(created["externalAccountBinding"]["protected"]))["kid"] == "kid-1"

    changed = replace(settings, email="new@lab.test")
    assert account.register(replace(request, settings=changed)) == changed
    assert ca.payloads["newAccount"][2:] == [{"onlyReturnExisting": True}]
    assert ca.payloads["account"] == [{"contact": ["mailto:new@lab.test"]}]


@pytest.mark.parametrize(("profile", "status", "text"), [("", 0, "https://ca.test/terms"), ("x", 1, "are: short")])
def test_program_prints_the_terms_or_an_error_without_registering(
    ca: StandInCa,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    profile: str,
    status: int,
    text: str,
) -> None:
    request = registration(replace(ca.settings, profile=profile), accepts_terms=False)
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(msgspec.json.encode(request))))
    assert account.main() == status
    assert text in capsys.readouterr().out
    assert not ca.has_account


def test_private_ca_is_trusted_only_with_its_root(tmp_path: Path) -> None:
    subject, alt_names = certificates.subject_name("ca"), [certificates.host_alt_name("127.0.0.1")]
    (tmp_path / "pem").write_bytes(certificates.issue(ROOT_CA, subject, [certificates.SERVER_AUTH], alt_names).pem)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "pem")
    with running_ca(tls) as ca:
        with pytest.raises(CaUnavailable, match=f"cannot reach {ca.host}: unable to get local issuer certificate"):
            account.register(registration(replace(ca.settings, ca_pem="")))
        assert account.register(registration(ca.settings)).cas[0].account_url == f"https://{ca.host}/account"
