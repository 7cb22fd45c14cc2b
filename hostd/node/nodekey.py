"""Create a node's own key and self-signed certificate: `python -m hostd.node.nodekey FILE UUID`.

Every node holds the key of the cluster's CA, and a removed node keeps it, so a certificate from the CA cannot prove
which node a peer at an unknown address is. This key never leaves its machine. Other nodes pin its certificate, which is
valid at any date, so that neither a wrong clock nor a CA rotation keeps a node from finding its cluster.
"""

from __future__ import annotations

import sys
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from rootfs.oci.store import write_durably

_NOT_BEFORE = datetime(1970, 1, 1, tzinfo=UTC)
_NOT_AFTER = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)  # "no expiration date": RFC 5280, section 4.1.2.5


def create(path: Path, uuid: str) -> None:
    """Write a new certificate and its key to `path` as PEM. Raises `OSError`."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, uuid)])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_NOT_BEFORE)
        .not_valid_after(_NOT_AFTER)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_durably(path, certificate.public_bytes(Encoding.PEM) + private, mode=0o600)


if __name__ == "__main__":
    create(Path(sys.argv[1]), sys.argv[2])
