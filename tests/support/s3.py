"""An S3 server for tests: moto in a subprocess, with authentication enabled."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from controller.model.cluster import BucketAccess
from hostd.node.ca import CertificateAuthority
from tests.support.ports import free_port
from tests.support.waiting import wait_until

BUCKET, REGION = "blobs", "us-east-1"
START_TIMEOUT_S = 120.0
_FULL_ACCESS_POLICY = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "s3:*", "Resource": "*"}]}
_HAPROXY_CONFIG = """
global
    maxconn 200
listen s3
    bind {address}:{tls_port} ssl crt s3.pem
    server moto {address}:{port}
    timeout connect 1m
    timeout client 10m
    timeout server 10m
"""


def _is_listening(address: str, port: int) -> bool:
    with socket.create_connection((address, port), timeout=1):
        return True


class S3Server:
    """One bucket and one user with full access. The data is in memory, so pause the server instead of restarting it.

    With `has_tls`, its certificate is from the private CA in `ca_file`.
    """

    def __init__(self, directory: Path, address: str = "127.0.0.1", *, has_tls: bool = False) -> None:
        port = free_port()
        self.url = self._plain_url = f"http://{address}:{port}"
        self.ca_file = directory / "s3-ca.pem"
        program = Path(sys.executable).with_name("moto_server")
        with (directory / "s3.log").open("wb") as log:
            self._process = subprocess.Popen(
                [program, "--host", address, "--port", str(port)], stdout=log, stderr=log,
                env={**os.environ, "INITIAL_NO_AUTH_ACTION_COUNT": "4"},  # the calls in `_create_user_and_bucket`
            )  # fmt: skip

        wait_until(
            "the S3 server is listening or has exited",
            lambda: self._process.poll() is not None or _is_listening(address, port),
            START_TIMEOUT_S,
        )
        assert self._process.poll() is None, f"the S3 server has exited; see {directory}/s3.log"
        self.key, self.secret = self._create_user_and_bucket()
        self._tls_proxy = self._start_tls_proxy(directory, address, port) if has_tls else None

    def _start_tls_proxy(self, directory: Path, address: str, port: int) -> subprocess.Popen[bytes]:
        """Terminate TLS in HAProxy. moto's own TLS ends without close_notify, which pgBackRest treats as an error."""
        ca, tls_port = CertificateAuthority.create(), free_port()
        self.url = f"https://{address}:{tls_port}"
        self.ca_file.write_bytes(ca.trusted_pem)
        (directory / "s3.pem").write_bytes(ca.issue_server([address]))
        (directory / "s3.cfg").write_text(_HAPROXY_CONFIG.format(address=address, port=port, tls_port=tls_port))
        proxy = subprocess.Popen(["haproxy", "-db", "-f", "s3.cfg"], cwd=directory)
        wait_until("HAProxy is listening", lambda: _is_listening(address, tls_port))
        return proxy

    def _client(self, service: str, key: str = "-", secret: str = "-") -> Any:
        import boto3

        keys = {"aws_access_key_id": key, "aws_secret_access_key": secret}
        return boto3.client(service, endpoint_url=self._plain_url, region_name=REGION, **keys)

    def _create_user_and_bucket(self) -> tuple[str, str]:
        iam = self._client("iam")
        iam.create_user(UserName="hostd")
        iam.put_user_policy(UserName="hostd", PolicyName="all", PolicyDocument=json.dumps(_FULL_ACCESS_POLICY))
        access_key = iam.create_access_key(UserName="hostd")["AccessKey"]
        self._client("s3").create_bucket(Bucket=BUCKET)
        return access_key["AccessKeyId"], access_key["SecretAccessKey"]

    def access(self, **overrides: str | bool) -> BucketAccess:
        defaults = BucketAccess(
            url=f"{self.url}/{BUCKET}", prefix="hostd", region=REGION,
            access_key_id=self.key, secret_access_key=self.secret,
        )  # fmt: skip
        return msgspec.structs.replace(defaults, **overrides)

    def objects(self) -> dict[str, int]:
        """Return the size in bytes of each object, by key."""
        listing = self._client("s3", self.key, self.secret).list_objects_v2(Bucket=BUCKET)
        return {entry["Key"]: entry["Size"] for entry in listing.get("Contents", ())}

    def get(self, name: str) -> bytes:
        return bytes(self._client("s3", self.key, self.secret).get_object(Bucket=BUCKET, Key=name)["Body"].read())

    def put(self, name: str, content: bytes) -> None:
        self._client("s3", self.key, self.secret).put_object(Bucket=BUCKET, Key=name, Body=content)

    def delete(self, prefix: str) -> None:
        client = self._client("s3", self.key, self.secret)
        for name in self.objects():
            if name.startswith(prefix):
                client.delete_object(Bucket=BUCKET, Key=name)

    def pause(self) -> None:
        """Stop the process. Connections are still accepted, but get no response."""
        self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._process.send_signal(signal.SIGCONT)

    def close(self) -> None:
        for process in filter(None, (self._process, self._tls_proxy)):
            process.kill()
            process.wait()


@contextmanager
def s3_server(directory: Path, address: str = "127.0.0.1", *, has_tls: bool = False) -> Iterator[S3Server]:
    """Start a server, and stop it on exit."""
    server = S3Server(directory, address, has_tls=has_tls)
    try:
        yield server
    finally:
        server.close()
