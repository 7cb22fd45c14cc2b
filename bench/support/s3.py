"""A real S3 server with TLS: MinIO from conda-forge."""

from __future__ import annotations

import os
import secrets
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from bench.support.conda import install_from_conda_forge
from hostd.node.ca import CertificateAuthority
from vagrant.lab.timeouts import wait_until

MINIO_VERSION = "2025.01.20.14.49.07"
PORT = 19000


@dataclass(frozen=True)
class S3Bucket:
    """The arguments and the environment of `hostd kit setup`."""

    arguments: tuple[str, ...]
    environment: dict[str, str]


@contextmanager
def running_s3(address: str) -> Iterator[S3Bucket]:
    """Serve one bucket at a sandbox's gateway address."""
    with tempfile.TemporaryDirectory(prefix=f"hostd-bench-{os.getpid()}-", dir="/var/tmp") as name:
        directory, ca = Path(name), CertificateAuthority.create()
        install_from_conda_forge("minio-server", MINIO_VERSION, directory / "minio")
        (directory / "data/blobs").mkdir(parents=True)
        (directory / "ca.pem").write_bytes(ca.trusted_pem)
        pem = ca.issue_server([address])
        certificate = x509.load_pem_x509_certificate(pem).public_bytes(Encoding.PEM)
        (directory / "public.crt").write_bytes(certificate)
        (directory / "private.key").write_bytes(pem.replace(certificate, b""))
        key_id, secret = secrets.token_hex(8), secrets.token_hex(16)
        command = [f"{directory}/minio/bin/minio", "server", f"--address={address}:{PORT}", "--certs-dir=.", "data"]
        env = {"MINIO_ROOT_USER": key_id, "MINIO_ROOT_PASSWORD": secret, "MINIO_BROWSER": "off", "MINIO_UPDATE": "off"}
        with subprocess.Popen(command, cwd=directory, env=env | {"HOME": name}, stdout=sys.stderr) as server:
            try:
                wait_until("MinIO is listening", lambda: _is_listening(address), 120)
                yield S3Bucket(
                    (f"https://{address}:{PORT}/blobs", "--ca", f"{directory}/ca.pem"),
                    {"AWS_ACCESS_KEY_ID": key_id, "AWS_SECRET_ACCESS_KEY": secret},
                )
            finally:
                server.kill()


def _is_listening(address: str) -> bool:
    with socket.create_connection((address, PORT), timeout=1):
        return True
