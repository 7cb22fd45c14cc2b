"""Parse and check a certificate chain and its private key. This module loads `cryptography`, so import it lazily.

Sources: RFC 5280, RFC 7468 (PEM), RFC 8446 section 4.4.2 (chain order), RFC 9525 (names).
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Sequence
from datetime import datetime

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from router.errors import InvalidCertificate
from router.types import CertificateRecord, CertificateSource

RSA_KEY_BITS_MIN, RSA_KEY_BITS_MAX = 2048, 4096
"""A larger key would let one app's handshakes stall HAProxy's event loop for tens of milliseconds each."""
_CURVES = (ec.SECP256R1, ec.SECP384R1)
_KEY_HINT = f"use an RSA key of {RSA_KEY_BITS_MIN} to {RSA_KEY_BITS_MAX} bits, or an ECDSA key on P-256 or P-384"
_ISSUER_LENGTH_MAX = 100


def read_chain(pem: str) -> list[x509.Certificate]:
    """Return the certificates in a PEM text, ignoring any other text. Raises `InvalidCertificate`."""
    hint = "use a file that contains `-----BEGIN CERTIFICATE-----`"
    if "-----BEGIN CERTIFICATE-----" not in pem:
        raise InvalidCertificate("no PEM certificate was found", hint=hint)
    try:
        chain = x509.load_pem_x509_certificates(pem.encode(errors="replace"))
        for certificate in chain:  # These fields are parsed on first use.
            _ = certificate.extensions, certificate.subject, certificate.issuer, certificate.public_key()
    except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion, x509.DuplicateExtension) as error:
        raise InvalidCertificate("the certificate is malformed", hint="download the file again") from error
    return chain


def dns_names(certificate: x509.Certificate) -> list[str]:
    """Return a certificate's DNS names in lowercase. Like browsers, this ignores the common name."""
    try:
        alt_names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    return [name.lower() for name in alt_names.get_values_for_type(x509.DNSName)]


def build_record(
    name: str, source: CertificateSource, chain: Sequence[x509.Certificate], key_pem: str, now_s: float | None
) -> CertificateRecord:
    """Check a chain and its key, and return them in canonical PEM. Raises `InvalidCertificate`."""
    key, leaf = _read_key(key_pem), chain[0]
    if leaf.public_key() != key.public_key():
        if any(certificate.public_key() == key.public_key() for certificate in chain):
            raise InvalidCertificate("the chain is out of order", hint="put the site's certificate first")
        raise InvalidCertificate(
            "the private key does not belong to the certificate", hint="use the key that the request was made with"
        )
    _check_order(chain)
    _check_purpose(leaf)
    if now_s is not None:
        _check_dates(leaf, now_s)
    key_bytes = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return unchecked_record(name, source, chain, key_bytes.decode())


def unchecked_record(
    name: str, source: CertificateSource, chain: Sequence[x509.Certificate], key_pem: str
) -> CertificateRecord:
    """Return the record for a chain and a key as they are."""
    leaf = chain[0]
    return CertificateRecord(
        name=name,
        source=source,
        certificate="".join(certificate.public_bytes(serialization.Encoding.PEM).decode() for certificate in chain),
        private_key=key_pem,
        issuer=_display_name(leaf.issuer),
        issued_at=leaf.not_valid_before_utc.timestamp(),
        expires_at=leaf.not_valid_after_utc.timestamp(),
    )


def _read_key(pem: str) -> rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey:
    if "PRIVATE KEY-----" not in pem:
        raise InvalidCertificate(
            "no PEM private key was found",
            hint="use the certificate's key file, which contains a line such as `-----BEGIN PRIVATE KEY-----`",
        )
    try:
        # Validating a huge RSA key takes minutes. `_check_rsa_key` bounds the cost of using it instead.
        key = serialization.load_pem_private_key(
            pem.encode(errors="replace"), password=None, unsafe_skip_rsa_key_validation=True
        )
    except TypeError as error:
        hint = "remove it with `openssl pkey -in KEY -out PLAIN`"
        raise InvalidCertificate("the private key has a passphrase", hint=hint) from error
    except (ValueError, UnsupportedAlgorithm) as error:
        raise InvalidCertificate("the private key is malformed or of an unknown type", hint=_KEY_HINT) from error
    if isinstance(key, rsa.RSAPrivateKey):
        _check_rsa_key(key)
        return key
    if isinstance(key, ec.EllipticCurvePrivateKey) and isinstance(key.curve, _CURVES):
        return key
    raise InvalidCertificate("browsers do not support the private key's type", hint=_KEY_HINT)


def _check_rsa_key(key: rsa.RSAPrivateKey) -> None:
    """Bound the time of a signature. It depends on the sizes of the private numbers, whatever the modulus is."""
    if not RSA_KEY_BITS_MIN <= key.key_size <= RSA_KEY_BITS_MAX:
        verdict = "too weak" if key.key_size < RSA_KEY_BITS_MIN else "too slow to serve"
        raise InvalidCertificate(f"an RSA key of {key.key_size} bits is {verdict}", hint=_KEY_HINT)
    numbers = key.private_numbers()
    modulus, public_exponent = numbers.public_numbers.n, numbers.public_numbers.e
    crt_bits = max(numbers.p, numbers.q, numbers.dmp1, numbers.dmq1, numbers.iqmp).bit_length()
    is_oversized = crt_bits > key.key_size // 2 + 64 or numbers.d >= modulus or public_exponent.bit_length() > 64
    if is_oversized or numbers.p * numbers.q != modulus:
        raise InvalidCertificate("the RSA key is malformed, or has more than two primes", hint="generate a new key")


def _check_order(chain: Sequence[x509.Certificate]) -> None:
    for certificate, issuer in itertools.pairwise(chain):
        try:
            certificate.verify_directly_issued_by(issuer)
        except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm) as error:
            if certificate.issuer == issuer.subject and not isinstance(error, InvalidSignature):
                continue  # The library does not verify some old signature algorithms.
            raise InvalidCertificate(
                f"the chain is out of order: {_display_name(certificate.subject) or 'the first certificate'} "
                f"was not issued by {_display_name(issuer.subject)}, which follows it",
                hint="put the site's certificate first, and follow each certificate with its issuer's",
            ) from error


def _check_purpose(leaf: x509.Certificate) -> None:
    try:
        purposes = leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound:
        return
    if ExtendedKeyUsageOID.SERVER_AUTH not in purposes:
        raise InvalidCertificate("the certificate is not for TLS servers", hint="request one with `serverAuth` usage")


def _check_dates(leaf: x509.Certificate, now_s: float) -> None:
    if now_s > leaf.not_valid_after_utc.timestamp():
        raise InvalidCertificate(f"the certificate expired on {_format(leaf.not_valid_after_utc)}", hint="renew it")
    if now_s < leaf.not_valid_before_utc.timestamp():
        raise InvalidCertificate(
            f"the certificate is not valid before {_format(leaf.not_valid_before_utc)}",
            hint="add it then, or check the nodes' clocks with `hostd doctor`",
        )


def _format(time: datetime) -> str:
    return f"{time:%Y-%m-%d %H:%M} UTC"


def _display_name(name: x509.Name) -> str:
    """Return the organization and common name, such as "Let's Encrypt R11", without control characters."""
    oids = (NameOID.ORGANIZATION_NAME, NameOID.COMMON_NAME)
    text = " ".join(str(attribute.value) for oid in oids for attribute in name.get_attributes_for_oid(oid))
    return re.sub(r"[^\w .,'*()&/-]", "?", text)[:_ISSUER_LENGTH_MAX]
