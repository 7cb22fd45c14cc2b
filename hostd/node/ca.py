"""The cluster's certificate authority: who may reach the nodes' APIs over TCP, and what a node shows them.

In `state_dir/tls` of every node:

    ca.pem      the trusted CA certificates: one, or several while `hostd rotate` replaces the CA
    ca.key      the key of one of them, the signing CA; the first node creates it, and a joining node receives it
    server.pem  the certificate and key that the node presents to clients
    member.pem  the certificate and key that the node presents to other nodes

The CA and the certificates of nodes and jobs are valid at any date, so a wrong clock can neither issue a bad one nor
reject a good one. Expiry would protect nothing, because each of them is stored on a node that also has the CA key.

Client certificates do expire. They are printed and not stored. One gives root on all nodes, unless its organizational
unit is `read-only`. There is no revocation list: replacing the CA revokes all certificates.

A job whose spec grants prefixes of the store gets one for these (`hostd.node.grants`), which is printed and kept
nowhere, too; it counts as long as the store has its grant.

Called by `cli.tls`, and by the daemon as a program of its own (`python -m hostd.node.ca node DIR HOST NAME…`,
and `… job DIR HOST JOB SERIAL PREFIX…`), for `cryptography` would cost it 10 MiB for ever.
"""

from __future__ import annotations

import contextlib
import fcntl
import ipaddress
import json
import os
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from discovery.wire import clock
from discovery.wire.errors import Conflict, Invalid, NotFound
from discovery.wire.tls import identity as roles
from discovery.wire.tls import services as service_tls
from rootfs.oci.store import write_durably

CLIENT_DAYS, CLIENT_DAYS_MAX = 365, 3650
_EARLIEST = datetime(1970, 1, 1, tzinfo=UTC)
"""What a machine without a hardware clock boots with."""
_NO_EXPIRY = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
"""RFC 5280, section 4.1.2.5."""
_MEMBER_ID = re.compile(r"[A-Za-z0-9\[][A-Za-z0-9:._@\[\]-]{0,62}")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9 ._@-]{0,62}")


def authority_file(folder: Path) -> Path:
    """Return where the authority's certificate is."""
    return folder / "ca.pem"


def server_file(folder: Path) -> Path:
    """Return where the host's own certificate and key are."""
    return folder / "server.pem"


def member_file(folder: Path) -> Path:
    """Return where the certificate and key are that the host shows to the other nodes."""
    return folder / "member.pem"


def _now() -> datetime:
    return datetime.fromtimestamp(clock.now_s(), UTC)


@contextlib.contextmanager
def _alone(folder: Path) -> Iterator[None]:
    """Keep others out who would make an authority at the same time: the daemon and a command."""
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        os.close(fd)


def _pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _name(common: str, unit: str = "") -> x509.Name:
    units = [x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, unit)] if unit else []
    return x509.Name([*units, x509.NameAttribute(NameOID.COMMON_NAME, common)])


def _usage(*, is_authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


class Authority:
    """A CA with its key. `trusted` is the PEM of all CA certificates that the node trusts, this one included."""

    def __init__(self, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey, trusted: bytes = b"") -> None:
        self.certificate = certificate
        self.trusted = trusted or certificate.public_bytes(Encoding.PEM)
        self._key = key

    @classmethod
    def ensure(cls, folder: Path, *, is_fresh: bool = False) -> Authority:
        """Return the authority of `folder`, making it if there is none, or a new one if `is_fresh`."""
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with _alone(folder):
            if not is_fresh:
                with contextlib.suppress(NotFound):
                    return cls.open(folder)
            made = cls.make()
            for path in (server_file(folder), member_file(folder)):
                path.unlink(missing_ok=True)
            write_durably(folder / "ca.key", _pem(made._key), mode=0o600)
            write_durably(authority_file(folder), made.certificate.public_bytes(Encoding.PEM), mode=0o600)
            return made

    @classmethod
    def open(cls, folder: Path) -> Authority:
        """Read the authority of `folder`. Raises `NotFound` or `Invalid`."""
        try:
            return cls.parse(authority_file(folder).read_bytes(), (folder / "ca.key").read_bytes())
        except FileNotFoundError as error:
            raise NotFound(f"no certificate authority in {folder}", hint="hostd tls init") from error
        except ValueError as error:
            raise Invalid(f"{folder}: {error}", hint="`hostd tls init --fresh` makes a new authority") from error

    @classmethod
    def parse(cls, trusted: bytes, key_pem: bytes) -> Authority:
        """Return the CA among `trusted` (PEM) that has this key. Raises `ValueError`: bad PEM, or none has."""
        key = load_pem_private_key(key_pem, None)
        for certificate in x509.load_pem_x509_certificates(trusted):
            if isinstance(key, ec.EllipticCurvePrivateKey) and key.public_key() == certificate.public_key():
                return cls(certificate, key, trusted)
        raise ValueError("the CA key belongs to no certificate in ca.pem")

    @classmethod
    def make(cls) -> Authority:
        """Make an authority that is nowhere yet."""
        key = ec.generate_private_key(ec.SECP256R1())
        name = _name("hostd authority " + os.urandom(4).hex())
        builder = (
            _builder(name, name, key.public_key(), _EARLIEST, _NO_EXPIRY)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_usage(is_authority=True), critical=True)
        )
        return cls(builder.sign(key, hashes.SHA256()), key)

    def server(self, names: Iterable[str], *, days: float | None = None, begin: datetime | None = None) -> bytes:
        """Return a certificate for these host names and addresses, and its key, as PEM."""
        wanted = [_general_name(name) for name in names]
        return self._issue(_name("hostd"), [ExtendedKeyUsageOID.SERVER_AUTH], wanted, days, begin)

    def client(
        self,
        name: str,
        *,
        is_read_only: bool = False,
        role: str = "",
        prefixes: Sequence[str] = (),
        days: float = CLIENT_DAYS,
        begin: datetime | None = None,
    ) -> bytes:
        """Return a client's bundle as PEM: its certificate, its key, the authority's certificate.

        `role` and a job's `prefixes` are what discovery goes by (`discovery.etcd.access`). Raises `Invalid`: the name,
        the role or the number of days is not possible.
        """
        if role not in ("", *roles.ROLES) or (is_read_only and role not in ("", roles.READ_ONLY)):
            raise Invalid(f"role {role[:40]!r}", hint="one of " + ", ".join(roles.ROLES))
        if bool(prefixes) != (role == roles.JOB) or not all(prefixes):
            raise Invalid("a job's certificate has to name the prefixes that it grants, and no other can")
        if not _NAME.fullmatch(name):
            raise Invalid(f"name {name[:80]!r}", hint="1 to 63 letters, digits, spaces and ._@-")
        if not 0 < days <= CLIENT_DAYS_MAX:
            raise Invalid(f"{days:g} days", hint=f"up to {CLIENT_DAYS_MAX}")
        subject = _name(name, roles.READ_ONLY if is_read_only else role)
        granted = [x509.UniformResourceIdentifier(roles.prefix_uri(prefix)) for prefix in prefixes]
        made = self._issue(subject, [ExtendedKeyUsageOID.CLIENT_AUTH], granted, days, begin)
        return made + self.trusted

    def job(self, host_id: str, job_id: str, serial: int, prefixes: Sequence[str]) -> bytes:
        """Return a job's bundle, like a client's; it counts while the store has this host's grant for the job.

        It is good for as long as the authority: a running job cannot be given another, and its grant goes with it.
        """
        uris = [*map(roles.prefix_uri, prefixes), roles.grant_uri(host_id, job_id)]
        granted = [x509.UniformResourceIdentifier(uri) for uri in uris]
        subject, purposes = _name(job_id, roles.JOB), [ExtendedKeyUsageOID.CLIENT_AUTH]
        made = self._issue(subject, purposes, granted, serial=serial)
        return made + self.trusted

    def member(
        self, id: str, *, names: Sequence[str] = (), days: float | None = None, begin: datetime | None = None
    ) -> bytes:
        """Return a certificate for a member of discovery, which is a server and a client, and its key, as PEM.

        `names` has the node's name under `roles.NODE_DOMAIN`. Raises `Invalid`: the id is not possible.
        """
        if not _MEMBER_ID.fullmatch(id):
            raise Invalid(f"member id {id[:80]!r}", hint="1 to 63 letters, digits and :._@[]-")
        purposes = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
        return self._issue(_name(id, roles.MEMBER), purposes, [x509.DNSName(name) for name in names], days, begin)

    def service(self, service: str) -> bytes:
        """Return the server certificate of a platform service, and its key, as PEM.

        Its dates do not depend on this node's clock: it is valid for as long as the CA is. A shorter life would protect
        nothing, because the CA's key is on the same disk.
        """
        name = service_tls.server_name(service)
        purposes = [ExtendedKeyUsageOID.SERVER_AUTH]
        return self._issue(_name(name, roles.SERVICE), purposes, [x509.DNSName(name)])

    def _issue(
        self,
        subject: x509.Name,
        purposes: Iterable[x509.ObjectIdentifier],
        names: Sequence[x509.GeneralName],
        days: float | None = None,
        begin: datetime | None = None,
        serial: int = 0,
    ) -> bytes:
        """Return a new certificate and its key, as PEM.

        It is valid whenever the CA is, but not before `begin`, and for at most `days` from `begin` or from now.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        own = self.certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        first, last = begin or self.certificate.not_valid_before_utc, self.certificate.not_valid_after_utc
        if days is not None:
            last = min(last, (begin or _now()) + timedelta(days=days))
        builder = (
            _builder(subject, self.certificate.subject, key.public_key(), first, last, serial=serial)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_usage(is_authority=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own), critical=False)
        )
        if names:
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(Encoding.PEM) + _pem(key)


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    first: datetime,
    last: datetime,
    *,
    serial: int = 0,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(serial or x509.random_serial_number())
        .not_valid_before(first)
        .not_valid_after(last)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _general_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def ensure_node(folder: Path, host_id: str, names: Sequence[str]) -> bool:
    """Make sure that the host has certificates from the signing CA; return whether any was issued."""
    Authority.ensure(folder)
    with _alone(folder):
        authority = Authority.open(folder)  # under the lock, because a rotation may be replacing it
        server, member = server_file(folder), member_file(folder)
        is_server_old = not _is_good(server, authority, names=names)
        if is_server_old:
            write_durably(server, authority.server(names), mode=0o600)
        node_names = [name for name in names if name.endswith(roles.NODE_DOMAIN)]
        if is_member_old := not _is_good(member, authority, names=node_names, common=host_id):
            write_durably(member, authority.member(host_id, names=node_names), mode=0o600)
        _ensure_services(folder, authority)
    return is_server_old or is_member_old


def _ensure_services(folder: Path, authority: Authority) -> None:
    """Bring each platform service's directory up to date. Jobs mount these, so only the files are ever replaced."""
    bundle = authority_file(folder).read_bytes()
    for service in service_tls.PLATFORM_SERVICES:
        directory = folder / service_tls.SERVICES_DIR / service
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        ca_file, certificate_file = directory / service_tls.CA_FILE, directory / service_tls.CERTIFICATE_FILE
        if not ca_file.exists() or ca_file.read_bytes() != bundle:
            write_durably(ca_file, bundle, mode=0o600)
        try:
            certificate = x509.load_pem_x509_certificate(certificate_file.read_bytes())
            certificate.verify_directly_issued_by(authority.certificate)
        except (OSError, ValueError, InvalidSignature):
            write_durably(certificate_file, authority.service(service), mode=0o600)


def _is_good(path: Path, authority: Authority, *, names: Sequence[str] = (), common: str = "") -> bool:
    try:
        certificate = x509.load_pem_x509_certificate(path.read_bytes())
        certificate.verify_directly_issued_by(authority.certificate)
        is_as_wanted = True
        if names:
            found = set(certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value)
            is_as_wanted = found == {_general_name(name) for name in names}
        if common:
            is_as_wanted &= certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value == common
    except Exception:  # noqa: BLE001 — missing, torn, or another authority's: whatever it is, make a new one
        return False
    issuer = authority.certificate
    return (
        is_as_wanted
        and certificate.not_valid_before_utc == issuer.not_valid_before_utc
        and certificate.not_valid_after_utc == issuer.not_valid_after_utc
    )


def generate(folder: Path) -> dict[str, str]:
    """Return the fields of a `hostd.types.NewAuthority`. Nothing is written."""
    new, probe = Authority.make(), Authority.open(folder).member("rotation-probe")
    return {"certificate": new.trusted.decode(), "key": _pem(new._key).decode(), "probe": probe.decode()}


def rotate(folder: Path, step: str, certificate: bytes, key: bytes = b"") -> None:
    """Run the step `trust`, `switch` or `drop` for a new CA (PEM). Call `ensure_node` afterwards.

    Each step replaces one file atomically and can be repeated. Only `switch` needs the key.

    Raises:
        Conflict: the previous step has not run for this CA.
        ValueError: bad PEM.
    """
    new = x509.load_pem_x509_certificate(certificate)
    certificate = new.public_bytes(Encoding.PEM)
    with _alone(folder):
        current = Authority.open(folder)
        is_trusted = new in x509.load_pem_x509_certificates(current.trusted)
        if step == "trust":
            if not is_trusted:
                write_durably(authority_file(folder), current.trusted + certificate, mode=0o600)
        elif step == "switch" and is_trusted:
            Authority.parse(certificate, key)
            write_durably(folder / "ca.key", key, mode=0o600)
        elif step == "drop" and current.certificate == new:
            write_durably(authority_file(folder), certificate, mode=0o600)
        else:
            raise Conflict(f"cannot run the step {step}: this node has not run the previous step for the new CA")


def expiry(path: Path) -> datetime:
    """Return when the (first) certificate of a file ends. Raises `OSError`, `ValueError`."""
    return x509.load_pem_x509_certificate(path.read_bytes()).not_valid_after_utc


def main(arguments: Sequence[str]) -> int:
    """Make sure of the host's certificates and say so if one was made, or print a job's."""
    what, folder, *rest = arguments
    if what == "job":
        host_id, job_id, serial, *prefixes = rest
        bundle = Authority.ensure(Path(folder)).job(host_id, job_id, int(serial), prefixes)
        sys.stdout.write(bundle.decode())
    elif what == "generate":
        json.dump(generate(Path(folder)), sys.stdout)
    elif what == "rotate":
        new = json.load(sys.stdin)  # not on the command line, where `ps` would show the key
        try:
            rotate(Path(folder), rest[0], new["certificate"].encode(), new["key"].encode())
        except Conflict as error:
            sys.stderr.write(error.message)
            return error.exit_code
        ensure_node(Path(folder), rest[1], rest[2:])
    elif ensure_node(Path(folder), rest[0], rest[1:]):
        sys.stdout.write("certificates for " + ", ".join(rest) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
