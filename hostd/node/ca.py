"""The cluster's certificate authority, and the certificates that it issues to nodes, jobs and clients.

Every node has these files in `state_dir/tls`:

    ca.pem      the trusted CA certificates (more than one only while `hostd rotate` replaces the CA)
    ca.key      the key of the signing CA, which is one of the trusted CAs
    jobs.key    only during `hostd rotate`: the key of the next CA, which already signs the certificates of jobs
    server.pem  the certificate and key that the node presents to clients
    member.pem  the certificate and key that the node presents to other nodes

The first node creates the CA key. Other nodes receive it when they join.

The CA and the certificates of nodes and jobs are valid at any date. A wrong clock therefore cannot cause an invalid
certificate to be issued or a valid one to be rejected. Expiry would protect nothing, because each certificate is stored
on a node that also has the CA key.

Client certificates do expire. They are printed and not stored. Each grants root on all nodes, unless its organizational
unit is `read-only`. There is no revocation list: replacing the CA revokes all certificates.

A job whose spec grants key prefixes of the store gets a certificate for them. It is accepted only while the store
holds the job's grant (`hostd.node.grants`).

The daemon runs this module as a subprocess (see `main`), because importing `cryptography` would cost it 10 MiB.
"""

from __future__ import annotations

import base64
import contextlib
import fcntl
import hashlib
import json
import os
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key
from cryptography.x509.oid import NameOID

from discovery import clock
from discovery.wire.errors import Conflict, Invalid, NotFound
from discovery.wire.tls import certificates
from discovery.wire.tls import identity as tls_identity
from discovery.wire.tls import services as service_tls
from discovery.wire.tls.certificates import CLIENT_AUTH, SERVER_AUTH, CertifiedKey, host_alt_name, subject_name
from rootfs.files import write_durably

CLIENT_VALIDITY_DAYS, CLIENT_VALIDITY_MAX_DAYS = 365, 3650
_MEMBER_ID_PATTERN = re.compile(r"[A-Za-z0-9\[][A-Za-z0-9:._@\[\]-]{0,62}")
_CLIENT_NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9 ._@-]{0,62}")


def trusted_ca_file(directory: Path) -> Path:
    """Return the path of the trusted CA certificates."""
    return directory / "ca.pem"


def server_file(directory: Path) -> Path:
    """Return the path of the certificate and key that the node presents to clients."""
    return directory / "server.pem"


def member_file(directory: Path) -> Path:
    """Return the path of the certificate and key that the node presents to other nodes."""
    return directory / "member.pem"


def _now() -> datetime:
    return datetime.fromtimestamp(clock.now_s(), UTC)


@contextlib.contextmanager
def _lock_tls_dir(directory: Path) -> Iterator[None]:
    """Lock the TLS directory, because the daemon and a command may write to it at the same time."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        os.close(fd)


class CertificateAuthority:
    """A CA with its key. `trusted_pem` has all CA certificates that the node trusts, this one included."""

    def __init__(self, signer: CertifiedKey, trusted_pem: bytes = b"") -> None:
        self.signer = signer
        self.certificate = signer.certificate
        self.trusted_pem = trusted_pem or signer.certificate_pem

    @classmethod
    def ensure(cls, directory: Path, *, replace: bool = False) -> CertificateAuthority:
        """Return the CA in `directory`, creating it if there is none. `replace` discards an existing CA."""
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        with _lock_tls_dir(directory):
            if not replace:
                with contextlib.suppress(NotFound):
                    return cls.open(directory)
            ca = cls.create()
            for path in (server_file(directory), member_file(directory)):
                path.unlink(missing_ok=True)
            write_durably(directory / "ca.key", ca.signer.key_pem, mode=0o600)
            write_durably(trusted_ca_file(directory), ca.signer.certificate_pem, mode=0o600)
            return ca

    @classmethod
    def open(cls, directory: Path) -> CertificateAuthority:
        """Load the CA in `directory`. Raises `NotFound` or `Invalid`."""
        try:
            return cls.parse(trusted_ca_file(directory).read_bytes(), (directory / "ca.key").read_bytes())
        except FileNotFoundError as error:
            raise NotFound(
                f"no certificate authority in {directory}", hint="create one with `hostd tls init`"
            ) from error
        except ValueError as error:
            hint = "`hostd tls init --fresh` creates a new CA"
            raise Invalid(f"cannot load the certificate authority in {directory}: {error}", hint=hint) from error

    @classmethod
    def for_jobs(cls, directory: Path) -> CertificateAuthority:
        """Return the CA that signs the certificates of jobs."""
        cls.ensure(directory)
        with _lock_tls_dir(directory):
            ca = cls.open(directory)
            with contextlib.suppress(FileNotFoundError, ValueError):  # A key is left over if its CA is not trusted.
                return cls.parse(ca.trusted_pem, (directory / "jobs.key").read_bytes())
            return ca

    @classmethod
    def parse(cls, trusted_pem: bytes, key_pem: bytes) -> CertificateAuthority:
        """Return the CA in `trusted_pem` that matches the key. Raises `ValueError` for invalid PEM or no match."""
        key = load_pem_private_key(key_pem, None)
        for certificate in x509.load_pem_x509_certificates(trusted_pem):
            if isinstance(key, ec.EllipticCurvePrivateKey) and key.public_key() == certificate.public_key():
                return cls(CertifiedKey(certificate, key), trusted_pem)
        raise ValueError("the CA key matches no certificate in ca.pem")

    @classmethod
    def create(cls) -> CertificateAuthority:
        """Create a CA in memory."""
        return cls(certificates.create_ca("hostd authority " + os.urandom(4).hex()))

    def issue_server(
        self, names: Iterable[str], *, days: float | None = None, not_before: datetime | None = None
    ) -> bytes:
        """Issue a server certificate for host names and addresses, and return it with its key as PEM."""
        return self._issue(
            subject_name("hostd"), [SERVER_AUTH], [host_alt_name(name) for name in names], days, not_before
        )

    def issue_client(
        self,
        name: str,
        *,
        is_read_only: bool = False,
        role: str = "",
        prefixes: Sequence[str] = (),
        days: float = CLIENT_VALIDITY_DAYS,
        not_before: datetime | None = None,
    ) -> bytes:
        """Issue a client certificate, and return a PEM bundle of the certificate, its key and the trusted CAs.

        `role` and a job's `prefixes` determine access to the store (`discovery.etcd.access`).

        Raises:
            Invalid: the name, the role, the prefixes or the number of days is not allowed.
        """
        if role not in ("", *tls_identity.ROLES) or (is_read_only and role not in ("", tls_identity.ROLE_READ_ONLY)):
            raise Invalid(
                f"cannot issue a certificate with role {role[:40]!r}", hint="use " + ", ".join(tls_identity.ROLES)
            )
        if bool(prefixes) != (role == tls_identity.ROLE_JOB) or not all(prefixes):
            raise Invalid("the role `job` requires non-empty key prefixes, and no other role accepts any")
        if not _CLIENT_NAME_PATTERN.fullmatch(name):
            raise Invalid(f"invalid client name {name[:80]!r}", hint="use 1 to 63 letters, digits, spaces and ._@-")
        if not 0 < days <= CLIENT_VALIDITY_MAX_DAYS:
            raise Invalid(
                f"invalid validity period of {days:g} days", hint=f"use up to {CLIENT_VALIDITY_MAX_DAYS} days"
            )
        subject = subject_name(name, tls_identity.ROLE_READ_ONLY if is_read_only else role)
        alt_names = [x509.UniformResourceIdentifier(tls_identity.prefix_uri(prefix)) for prefix in prefixes]
        return self._issue(subject, [CLIENT_AUTH], alt_names, days, not_before) + self.trusted_pem

    def issue_job(self, host_id: str, job_id: str, serial: int, prefixes: Sequence[str]) -> bytes:
        """Issue a job's certificate, and return a PEM bundle like that of `issue_client`.

        The certificate does not expire, because a running job cannot be given another. It is accepted only while the
        store holds this host's grant for the job, which is deleted when the job ends.
        """
        uris = [*map(tls_identity.prefix_uri, prefixes), tls_identity.grant_uri(host_id, job_id)]
        alt_names = [x509.UniformResourceIdentifier(uri) for uri in uris]
        return (
            self._issue(subject_name(job_id, tls_identity.ROLE_JOB), [CLIENT_AUTH], alt_names, serial=serial)
            + self.trusted_pem
        )

    def issue_member(
        self, id: str, *, names: Sequence[str] = (), days: float | None = None, not_before: datetime | None = None
    ) -> bytes:
        """Issue a store member's certificate, for use as server and client, and return it with its key as PEM.

        `names` holds the node's name under `NODE_DOMAIN`. Raises `Invalid` for a malformed ID.
        """
        if not _MEMBER_ID_PATTERN.fullmatch(id):
            raise Invalid(f"invalid member ID {id[:80]!r}", hint="use 1 to 63 letters, digits and :._@[]-")
        alt_names = [x509.DNSName(name) for name in names]
        return self._issue(
            subject_name(id, tls_identity.OU_RAFT_MEMBER), [SERVER_AUTH, CLIENT_AUTH], alt_names, days, not_before
        )

    def issue_service(self, service: str) -> bytes:
        """Issue the server certificate of a platform service, and return it with its key as PEM."""
        name = service_tls.server_name(service)
        return self._issue(subject_name(name, tls_identity.OU_PLATFORM_SERVICE), [SERVER_AUTH], [x509.DNSName(name)])

    def _issue(
        self,
        subject: x509.Name,
        purposes: Iterable[x509.ObjectIdentifier],
        names: Sequence[x509.GeneralName],
        days: float | None = None,
        not_before: datetime | None = None,
        serial: int = 0,
    ) -> bytes:
        """Return a new certificate and its key as PEM. `days` counts from `not_before`, or else from now."""
        return certificates.issue(
            self.signer,
            subject,
            purposes,
            names,
            not_before=not_before or certificates.EARLIEST_VALID_TIME,
            not_after=certificates.NO_EXPIRY if days is None else (not_before or _now()) + timedelta(days=days),
            serial=serial,
        ).pem


def ensure_node_certificates(directory: Path, host_id: str, names: Sequence[str]) -> bool:
    """Ensure that the node has certificates from the signing CA, and return whether any was issued."""
    CertificateAuthority.ensure(directory)
    with _lock_tls_dir(directory):
        ca = CertificateAuthority.open(directory)  # under the lock, because a rotation may be replacing it
        server_path, member_path = server_file(directory), member_file(directory)
        is_server_stale = not _is_certificate_current(server_path, ca, names=names)
        if is_server_stale:
            write_durably(server_path, ca.issue_server(names), mode=0o600)
        node_names = [name for name in names if name.endswith(tls_identity.NODE_DOMAIN)]
        if is_member_stale := not _is_certificate_current(member_path, ca, names=node_names, common_name=host_id):
            write_durably(member_path, ca.issue_member(host_id, names=node_names), mode=0o600)
        _ensure_services(directory, ca)
    return is_server_stale or is_member_stale


def _ensure_services(directory: Path, ca: CertificateAuthority) -> None:
    """Update each platform service's directory. Jobs mount these, so only the files are ever replaced."""
    bundle = trusted_ca_file(directory).read_bytes()
    for service in service_tls.PLATFORM_SERVICES:
        service_dir = directory / service_tls.SERVICES_DIR / service
        service_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        ca_file, certificate_file = service_dir / service_tls.CA_FILE, service_dir / service_tls.CERTIFICATE_FILE
        if not ca_file.exists() or ca_file.read_bytes() != bundle:
            write_durably(ca_file, bundle, mode=0o600)
        try:
            certificate = x509.load_pem_x509_certificate(certificate_file.read_bytes())
            certificate.verify_directly_issued_by(ca.certificate)
        except (OSError, ValueError, InvalidSignature):
            write_durably(certificate_file, ca.issue_service(service), mode=0o600)


def _is_certificate_current(
    path: Path, ca: CertificateAuthority, *, names: Sequence[str] = (), common_name: str = ""
) -> bool:
    try:
        certificate = x509.load_pem_x509_certificate(path.read_bytes())
        certificate.verify_directly_issued_by(ca.certificate)
        has_names = True
        if names:
            actual_names = set(certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value)
            has_names = actual_names == {host_alt_name(name) for name in names}
        if common_name:
            has_names &= certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value == common_name
    except Exception:  # noqa: BLE001 — missing, truncated or from another CA: it is reissued in every case
        return False
    issuer = ca.certificate
    return (
        has_names
        and certificate.not_valid_before_utc == issuer.not_valid_before_utc
        and certificate.not_valid_after_utc == issuer.not_valid_after_utc
    )


def generate(directory: Path) -> dict[str, str]:
    """Return the fields of a `hostd.types.cluster.NewCa`. Nothing is written."""
    new_ca, probe_pem = (
        CertificateAuthority.create().signer,
        CertificateAuthority.open(directory).issue_member("rotation-probe"),
    )
    return {
        "certificate": new_ca.certificate_pem.decode(),
        "key": new_ca.key_pem.decode(),
        "probe_certificate": probe_pem.decode(),
    }


def rotate(directory: Path, step: str, certificate: bytes, key: bytes = b"") -> None:
    """Run `trust`, `issue`, `switch` or `drop` for a new CA (PEM). Call `ensure_node_certificates` afterwards.

    Each step replaces one file atomically and is safe to retry. Only `issue` and `switch` need the key.

    Raises:
        Conflict: the previous step has not run for this CA.
        ValueError: the PEM data is invalid.
    """
    new_certificate = x509.load_pem_x509_certificate(certificate)
    certificate = new_certificate.public_bytes(Encoding.PEM)
    with _lock_tls_dir(directory):
        ca = CertificateAuthority.open(directory)
        is_trusted = new_certificate in x509.load_pem_x509_certificates(ca.trusted_pem)
        if step == "trust":
            if not is_trusted:
                write_durably(trusted_ca_file(directory), ca.trusted_pem + certificate, mode=0o600)
        elif step == "issue" and is_trusted:
            CertificateAuthority.parse(certificate, key)
            write_durably(directory / "jobs.key", key, mode=0o600)
        elif step == "switch" and is_trusted:
            CertificateAuthority.parse(certificate, key)
            write_durably(directory / "ca.key", key, mode=0o600)
            (directory / "jobs.key").unlink(missing_ok=True)
        elif step == "drop" and ca.certificate == new_certificate:
            write_durably(trusted_ca_file(directory), certificate, mode=0o600)
        else:
            raise Conflict(f"cannot run the step {step}: this node has not run the previous step for the new CA")


def expiry(path: Path) -> datetime:
    """Return the expiry time of the first certificate in a file. Raises `OSError` or `ValueError`."""
    return x509.load_pem_x509_certificate(path.read_bytes()).not_valid_after_utc


def _server_key_pin(directory: Path) -> str:
    """Return the server key's pin for `curl --pinnedpubkey`: the base64 SHA-256 of the DER-encoded public key."""
    certificate = x509.load_pem_x509_certificate(server_file(directory).read_bytes())
    key = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return "sha256//" + base64.b64encode(hashlib.sha256(key).digest()).decode()


def main(arguments: Sequence[str]) -> int:
    """Run one of these commands, and return an exit status.

    node DIR HOST NAME...              ensure the node's certificates, and print a line if any was issued
    job DIR HOST JOB SERIAL PREFIX...  print a job's bundle
    pin DIR                            print the pin of the server's key
    generate DIR                       print a new CA as JSON
    rotate DIR STEP HOST NAME...       run a rotation step for the CA that is read from standard input
    """
    command, directory, *command_args = arguments
    if command == "job":
        host_id, job_id, serial, *prefixes = command_args
        bundle = CertificateAuthority.for_jobs(Path(directory)).issue_job(host_id, job_id, int(serial), prefixes)
        sys.stdout.write(bundle.decode())
    elif command == "pin":
        sys.stdout.write(_server_key_pin(Path(directory)))
    elif command == "generate":
        json.dump(generate(Path(directory)), sys.stdout)
    elif command == "rotate":
        new_ca = json.load(sys.stdin)  # not on the command line, where `ps` would show the key
        try:
            rotate(Path(directory), command_args[0], new_ca["certificate"].encode(), new_ca["key"].encode())
        except Conflict as error:
            sys.stderr.write(error.message)
            return error.exit_code
        ensure_node_certificates(Path(directory), command_args[1], command_args[2:])
    elif ensure_node_certificates(Path(directory), command_args[0], command_args[1:]):
        sys.stdout.write("certificates for " + ", ".join(command_args) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
