"""The CA is created once and kept private, and a node's certificates are reissued when necessary."""

from __future__ import annotations

import json
import socket
import stat
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from msgspec.structs import replace

from discovery import clock
from discovery.wire.errors import Internal, Invalid, NotFound
from discovery.wire.tls.contexts import client_context, server_context
from discovery.wire.tls.identity import NODE_DOMAIN, prefix_uri
from hostd.node import identity, tls_listener
from hostd.node.ca import (
    CertificateAuthority,
    ensure_node_certificates,
    expiry,
    member_file,
    server_file,
    trusted_ca_file,
)
from hostd.node.grants import secret_files
from tests.hostd.cli.support import last_line
from tests.hostd.node.support import handshake
from tests.hostd.stand_in import StandInNode


def test_ca_is_created_once_and_readable_only_by_its_owner(tmp_path: Path) -> None:
    directory = tmp_path / "tls"
    first_ca = CertificateAuthority.ensure(directory)
    assert CertificateAuthority.ensure(directory).certificate == first_ca.certificate
    assert CertificateAuthority.ensure(directory, replace=True).certificate != first_ca.certificate
    assert stat.S_IMODE(directory.stat().st_mode) == 0o700
    assert {stat.S_IMODE(path.stat().st_mode) for path in directory.iterdir()} == {0o600}


def test_concurrent_processes_create_one_ca(tmp_path: Path) -> None:
    command = [sys.executable, "-P", "-m", "hostd.node.ca", "node", str(tmp_path / "tls"), "a", "192.0.2.1"]
    for process in [subprocess.Popen(command, stdout=subprocess.DEVNULL) for _ in range(4)]:
        assert process.wait(30) == 0
    ca = CertificateAuthority.open(tmp_path / "tls")
    certificate = x509.load_pem_x509_certificate(server_file(tmp_path / "tls").read_bytes())
    certificate.verify_directly_issued_by(ca.certificate)


def test_missing_ca_error_suggests_tls_init(tmp_path: Path) -> None:
    with pytest.raises(NotFound) as raised:
        CertificateAuthority.open(tmp_path)
    assert raised.value.hint == "create one with `hostd tls init`"


def test_mismatched_or_corrupt_ca_files_are_refused(tmp_path: Path) -> None:
    CertificateAuthority.ensure(tmp_path / "a")
    CertificateAuthority.ensure(tmp_path / "b")
    (tmp_path / "b" / "ca.key").replace(tmp_path / "a" / "ca.key")
    with pytest.raises(Invalid):
        CertificateAuthority.open(tmp_path / "a")
    (tmp_path / "a" / "ca.pem").write_text("nonsense")
    with pytest.raises(Invalid):
        CertificateAuthority.open(tmp_path / "a")


def test_valid_server_certificate_is_kept(tmp_path: Path) -> None:
    names = ["192.0.2.1", "host.example"]
    assert ensure_node_certificates(tmp_path, "a", names)
    original_pem = server_file(tmp_path).read_bytes()
    assert not ensure_node_certificates(tmp_path, "a", names)
    assert server_file(tmp_path).read_bytes() == original_pem
    assert b"PRIVATE KEY" in original_pem


def test_renamed_node_gets_a_new_member_certificate(tmp_path: Path) -> None:
    ensure_node_certificates(tmp_path, "a", ["192.0.2.1"])
    server_pem, original_pem = server_file(tmp_path).read_bytes(), member_file(tmp_path).read_bytes()
    assert ensure_node_certificates(tmp_path, "b", ["192.0.2.1"])
    assert (server_file(tmp_path).read_bytes(), member_file(tmp_path).read_bytes() == original_pem) == (
        server_pem,
        False,
    )


@pytest.mark.parametrize("reason", ["old", "other names", "truncated", "missing", "other CA", "not yet valid"])
def test_unusable_server_certificate_is_reissued(tmp_path: Path, reason: str) -> None:
    ensure_node_certificates(tmp_path, "a", ["192.0.2.1"])
    ca, path = CertificateAuthority.open(tmp_path), server_file(tmp_path)
    names, now = ["192.0.2.1"], datetime.now(UTC)
    match reason:
        case "old":
            path.write_bytes(ca.issue_server(names, days=90, not_before=now - timedelta(days=61)))
        case "other names":
            names = ["192.0.2.2"]
        case "truncated":
            path.write_bytes(path.read_bytes()[:100])
        case "missing":
            path.unlink()
        case "other CA":
            path.write_bytes(CertificateAuthority.create().issue_server(names))
        case _:
            path.write_bytes(ca.issue_server(names, not_before=now + timedelta(days=1)))
    assert ensure_node_certificates(tmp_path, "a", names)
    assert expiry(path) > now + timedelta(days=80)


def test_certificate_does_not_outlive_the_ca(tmp_path: Path) -> None:
    ca = CertificateAuthority.ensure(tmp_path)
    bundle = ca.issue_client("alice", days=3650)
    assert x509.load_pem_x509_certificate(bundle).not_valid_after_utc <= expiry(trusted_ca_file(tmp_path))


@pytest.mark.parametrize(("name", "days"), [("", 1.0), ("a\nb", 1.0), ("a" * 64, 1.0), ("a", 0.0), ("a", 1e9)])
def test_invalid_client_name_or_validity_is_refused(name: str, days: float) -> None:
    with pytest.raises(Invalid):
        CertificateAuthority.create().issue_client(name, days=days)


def test_subprocess_reports_only_newly_issued_certificates(tmp_path: Path) -> None:
    command = [
        sys.executable,
        "-P",
        "-m",
        "hostd.node.ca",
        "node",
        str(tmp_path / "tls"),
        "name",
        "192.0.2.1",
        "::1",
        "host",
    ]
    assert "192.0.2.1, ::1, host" in subprocess.run(command, check=True, capture_output=True, text=True).stdout
    assert subprocess.run(command, check=True, capture_output=True, text=True).stdout == ""


def test_member_certificate_is_reissued_for_another_node_id(tmp_path: Path) -> None:
    ensure_node_certificates(tmp_path, "a", ["192.0.2.1", "1111.node.hostd"])
    assert not ensure_node_certificates(tmp_path, "a", ["192.0.2.1", "1111.node.hostd"])
    assert ensure_node_certificates(tmp_path, "a", ["192.0.2.1", "2222.node.hostd"])
    extensions = x509.load_pem_x509_certificate(member_file(tmp_path).read_bytes()).extensions
    assert list(extensions.get_extension_for_class(x509.SubjectAlternativeName).value) == [
        x509.DNSName("2222.node.hostd")
    ]


CLOCK_SKEWS_DAYS = [-20000, -100, 2, 100, 20000]


def shift_clock(monkeypatch: pytest.MonkeyPatch, days: int) -> None:
    """Shift the clock of the issuer only. OpenSSL verifies at the real time."""
    shifted_s = clock.now_s() + days * 86400
    monkeypatch.setattr(clock, "now_s", lambda: shifted_s)


@pytest.mark.parametrize("days", CLOCK_SKEWS_DAYS)
def test_wrong_clock_replaces_no_certificate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, days: int) -> None:
    ensure_node_certificates(tmp_path, "a", ["192.0.2.1"])
    shift_clock(monkeypatch, days)
    assert not ensure_node_certificates(tmp_path, "a", ["192.0.2.1"])


@pytest.mark.parametrize("days", CLOCK_SKEWS_DAYS)
def test_certificates_issued_under_a_wrong_clock_are_valid(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, days: int
) -> None:
    shift_clock(monkeypatch, days)
    ensure_node_certificates(tmp_path, "a", ["192.0.2.1"])
    job_file, ca_file = tmp_path / "job.pem", trusted_ca_file(tmp_path)
    job_file.write_bytes(CertificateAuthority.open(tmp_path).issue_job("a", "job-1", 1, ["/app/"]))
    for client_file in map(str, (member_file(tmp_path), job_file)):
        assert handshake(
            server_context(ca_file, server_file(tmp_path)),
            client_context(client_file, client_file, ca_file.read_text()),
        )


@pytest.mark.parametrize("days", CLOCK_SKEWS_DAYS)
def test_node_with_a_wrong_clock_accepts_its_peers(tmp_path: Path, days: int) -> None:
    ensure_node_certificates(tmp_path, "a", ["192.0.2.1"])
    verify_at_s = str(int(clock.now_s()) + days * 86400)
    verify_command = [
        "openssl",
        "verify",
        "-x509_strict",
        "-attime",
        verify_at_s,
        "-CAfile",
        str(trusted_ca_file(tmp_path)),
    ]
    subprocess.run([*verify_command, server_file(tmp_path), member_file(tmp_path)], check=True)


@pytest.mark.parametrize(
    "options",
    [
        {"role": "root"},
        {"role": "controller", "is_read_only": True},
        {"role": "job"},
        {"role": "job", "prefixes": ["/a", ""]},
        {"role": "host", "prefixes": ["/a"]},
        {"days": 3650.1},
    ],
)
def test_contradictory_client_options_are_refused(options: dict[str, Any]) -> None:
    with pytest.raises(Invalid):
        CertificateAuthority.create().issue_client("alice", **options)


async def test_tls_commands_issue_what_was_requested_and_replace_the_ca_only_on_request(stand_in: StandInNode) -> None:
    directory = stand_in.config.tls_dir
    assert (await stand_in.hostd("tls show")).status == NotFound.exit_code
    ensure_node_certificates(directory, "a", ["192.0.2.1"])
    assert {path.stat().st_mode & 0o077 for path in directory.rglob("*.pem")} == {0}
    for options, units, days in (
        ("", [], 365),
        ("--read-only --days 3650", ["read-only"], 3650),
        ("--role job --prefix /a --days 2", ["job"], 2),
    ):
        certificate = x509.load_pem_x509_certificate(
            (await stand_in.hostd(f"tls client alice {options}")).stdout.encode()
        )
        assert [
            item.value for item in certificate.subject.get_attributes_for_oid(x509.NameOID.ORGANIZATIONAL_UNIT_NAME)
        ] == units
        assert round((certificate.not_valid_after_utc.timestamp() - clock.now_s()) / 86400) == days
    assert [
        name.value for name in certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    ] == [prefix_uri("/a")]
    for options, is_kept in (("", True), ("--fresh", False)):
        assert ("become invalid" in (await stand_in.hostd(f"tls init {options}")).stdout) != is_kept
        fields = json.loads((await stand_in.hostd("tls show --json")).stdout)
        assert bool(fields["server_expires"]) == member_file(directory).exists() == is_kept
    assert last_line((await stand_in.hostd("tls show")).stdout) == "server expires:|-"
    ensure_node_certificates(directory, "a", ["192.0.2.1"])
    for path in directory.rglob("*.pem"):
        x509.load_pem_x509_certificate(path.read_bytes()).verify_directly_issued_by(
            CertificateAuthority.open(directory).certificate
        )


async def test_certificate_names_every_address_and_damaged_files_are_reissued_at_startup(stand_in: StandInNode) -> None:
    config = replace(stand_in.config, external_ip="192.0.2.9", api_listen="[::1]:1", discovery_listen="0.0.0.0:2")
    names = {"127.0.0.1", socket.gethostname(), identity.node_uuid(config) + NODE_DOMAIN}
    assert set(tls_listener.certificate_names(config)) == names | {"192.0.2.9", "::1", "10.77.0.1"}
    assert (
        set(tls_listener.certificate_names(replace(config, external_ip="", api_listen="[::]:1", discovery_listen="")))
        == names
    )
    stand_in.run_ca_in_process()
    await tls_listener.load_server_context(config)
    for path in (config.member_pem, next(path for path in config.tls_dir.glob("*/*/*") if path.name != "ca.pem")):
        path.unlink()
        await tls_listener.load_server_context(config)
        assert path.exists()
    server_file(config.tls_dir).write_text("")
    await tls_listener.load_server_context(config)
    assert not await tls_listener.ensure_certificate(config)


def test_job_gets_all_trusted_cas_in_files_that_other_users_cannot_read() -> None:
    old, new = CertificateAuthority.create(), CertificateAuthority.create()
    ca = CertificateAuthority(old.signer, old.trusted_pem + new.trusted_pem)
    files = secret_files(ca.issue_job("a", "web", 1, ["/a"]), 5, 6)
    assert {(file.uid, file.gid, file.mode) for file in files} == {(5, 6, 0o440)}
    assert (files[2].path, files[2].content.encode()) == ("/run/secrets/store/ca.pem", ca.trusted_pem)
    with pytest.raises(Internal):
        secret_files(ca.trusted_pem, 0, 0)
