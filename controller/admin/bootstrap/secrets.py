"""Generate the secrets of a new cluster: random keys, an SSH host key and a self-signed certificate with its pin."""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from secrets import token_hex

from controller.admin.bootstrap.steps import GenRandom, GenSshKey, GenTlsCert, SecretStep
from discovery.wire.http.sync_client import certificate_pin
from discovery.wire.tls import certificates


def generate(step: SecretStep) -> dict[str, str]:
    """Generate the output of a secret step."""
    match step:
        case GenRandom():
            return {"value": token_hex(step.size_bytes)}
        case GenSshKey():
            return ssh_key()
        case GenTlsCert():
            return tls_certificate(step.hosts)


def ssh_key() -> dict[str, str]:
    """Generate an SSH host key in OpenSSH's formats."""
    private_key, public_key = certificates.create_ssh_key()
    return {"private_key": private_key, "public_key": public_key}


def tls_certificate(hosts: Sequence[str]) -> dict[str, str]:
    """Generate a self-signed certificate for `hosts`, its key, and the pin that clients verify it with."""
    pair = certificates.create_self_signed(hosts[0], hosts)
    certificate = pair.certificate_pem.decode()
    pin = certificate_pin(ssl.PEM_cert_to_DER_cert(certificate))
    return {"certificate": certificate, "private_key": pair.key_pem.decode(), "pin": pin}
