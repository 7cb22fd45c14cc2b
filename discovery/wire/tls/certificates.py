"""Create keys and X.509 certificates, all with one policy.

- TLS keys are ECDSA P-256, stored as unencrypted PKCS #8. Signatures use SHA-256. SSH keys are Ed25519.
- Serial numbers are random, unless the caller needs to know one in advance.
- A certificate is valid at any date unless the caller limits it, so a wrong clock cannot break a handshake. It is
  never valid for longer than its issuer.
- A CA signs end-entity certificates only. Every end-entity certificate lists its purposes.

Importing `cryptography` costs about 10 MiB for the life of a process. Daemons therefore use a subprocess:
`python -m discovery.wire.tls.certificates NAME` prints a self-signed certificate and its key.

Source: RFC 5280.
"""

from __future__ import annotations

import ipaddress
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

SERVER_AUTH, CLIENT_AUTH = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH
EARLIEST_VALID_TIME = datetime(1970, 1, 1, tzinfo=UTC)
"""The time at which a host without a hardware clock boots."""
NO_EXPIRY = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
"""RFC 5280, section 4.1.2.5."""
COMMON_NAME_LENGTH_MAX = 64


@dataclass(frozen=True)
class CertifiedKey:
    """A private key and its certificate."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @property
    def certificate_pem(self) -> bytes:
        """Return the certificate as PEM."""
        return self.certificate.public_bytes(Encoding.PEM)

    @property
    def key_pem(self) -> bytes:
        """Return the private key as unencrypted PEM."""
        return self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())

    @property
    def pem(self) -> bytes:
        """Return the certificate followed by the key, as `ssl.SSLContext.load_cert_chain` and HAProxy read them."""
        return self.certificate_pem + self.key_pem


def subject_name(common_name: str, organizational_unit: str = "") -> x509.Name:
    """Return a subject with a common name and, optionally, an organizational unit."""
    ou_attributes = (
        [x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, organizational_unit)] if organizational_unit else []
    )
    return x509.Name([*ou_attributes, x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def host_alt_name(host: str) -> x509.GeneralName:
    """Return the subject alternative name for an IP address or a DNS name."""
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def create_ca(common_name: str) -> CertifiedKey:
    """Create a root CA."""
    key, subject = _create_key(), subject_name(common_name)
    builder = (
        _builder(subject, subject, key)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(is_ca=True), critical=True)
    )
    return CertifiedKey(builder.sign(key, hashes.SHA256()), key)


def issue(
    ca: CertifiedKey,
    subject: x509.Name,
    purposes: Iterable[x509.ObjectIdentifier],
    alt_names: Sequence[x509.GeneralName] = (),
    *,
    not_before: datetime = EARLIEST_VALID_TIME,
    not_after: datetime = NO_EXPIRY,
    serial: int = 0,
) -> CertifiedKey:
    """Create a key and a certificate signed by `ca`.

    The validity period is clipped to the CA's. `serial` has at most 159 bits, and 0 selects a random one.
    """
    key, issuer = _create_key(), ca.certificate
    not_before, not_after = max(not_before, issuer.not_valid_before_utc), min(not_after, issuer.not_valid_after_utc)
    issuer_key_id = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    builder = (
        _as_end_entity(_builder(subject, issuer.subject, key, not_before, not_after, serial), purposes, alt_names)
        .add_extension(_key_usage(is_ca=False), critical=True)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(issuer_key_id), critical=False)
    )
    return CertifiedKey(builder.sign(ca.key, hashes.SHA256()), key)


def create_self_signed(
    common_name: str, hosts: Iterable[str] = (), purposes: Iterable[x509.ObjectIdentifier] = (SERVER_AUTH,)
) -> CertifiedKey:
    """Create a key and a self-signed certificate for peers to pin. `common_name` is truncated to 64 characters."""
    key, subject = _create_key(), subject_name(common_name[:COMMON_NAME_LENGTH_MAX])
    # There is no key usage extension. The key signs its own certificate, but only a CA may assert keyCertSign.
    builder = _as_end_entity(_builder(subject, subject, key), purposes, [host_alt_name(host) for host in hosts])
    return CertifiedKey(builder.sign(key, hashes.SHA256()), key)


def create_key_pem() -> str:
    """Create a key for a certificate request or an ACME account, and return it as unencrypted PEM."""
    return _create_key().private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def create_ssh_key() -> tuple[str, str]:
    """Create an SSH key, and return the private and the public key in OpenSSH's formats."""
    key = ed25519.Ed25519PrivateKey.generate()
    private_key = key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption())
    return private_key.decode(), key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()


def _create_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    not_before: datetime = EARLIEST_VALID_TIME,
    not_after: datetime = NO_EXPIRY,
    serial: int = 0,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(serial or x509.random_serial_number())
        .not_valid_before(not_before)
        .not_valid_after(not_after)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _as_end_entity(
    builder: x509.CertificateBuilder, purposes: Iterable[x509.ObjectIdentifier], alt_names: Sequence[x509.GeneralName]
) -> x509.CertificateBuilder:
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    builder = builder.add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
    return builder.add_extension(x509.SubjectAlternativeName(alt_names), critical=False) if alt_names else builder


def _key_usage(*, is_ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_ca,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


if __name__ == "__main__":
    sys.stdout.buffer.write(create_self_signed(sys.argv[1], purposes=(SERVER_AUTH, CLIENT_AUTH)).pem)
