"""S3 servers for tests, with authentication: MinIO and Garage from conda-forge, and the emulator moto."""

from __future__ import annotations

import json
import os
import secrets
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any, Literal

import msgspec

from controller.model.cluster import BucketAccess
from hostd.node.ca import CertificateAuthority
from tests.support import machine
from tests.support.downloads import cached
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from vagrant.lab.fresh_debian import CACHE_DIR

BUCKET, REGION = "blobs", "us-east-1"
START_TIMEOUT_S = 120.0
_FULL_ACCESS_POLICY = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "s3:*", "Resource": "*"}]}
_HAPROXY_CONFIG = """
global
    maxconn 200
listen s3
    bind {address}:{tls_port} ssl crt s3.pem
    server s3 {address}:{port}
    timeout connect 1m
    timeout client 10m
    timeout server 10m
"""
_GARAGE_CONFIG = """
metadata_dir = "garage-meta"
data_dir = "garage-data"
db_engine = "sqlite"
replication_factor = 1
compression_level = "none"
rpc_bind_addr = "{address}:{rpc_port}"
rpc_public_addr = "{address}:{rpc_port}"
rpc_secret = "{rpc_secret}"
[s3_api]
s3_region = "{region}"
api_bind_addr = "{address}:{port}"
"""
_PACKAGES = {"minio": "minio-server=2025.01.20.14.49.07", "garage": "garage=2.2.0"}
_DOWNLOAD_FACTS = (machine.X86_64, machine.MICROMAMBA)

S3Engine = Literal["moto", "minio", "garage"]


def best_engine() -> S3Engine:
    """Return the lightest real server, or moto on a machine that cannot download it."""
    return "garage" if all(fact.probe() for fact in _DOWNLOAD_FACTS) else "moto"


def _program(engine: S3Engine) -> Path:
    """Return a server's executable, and download it on first use. Skip the test without micromamba."""
    if engine == "moto":
        return Path(sys.executable).with_name("moto_server")
    machine.require(*_DOWNLOAD_FACTS)
    cache_dir = CACHE_DIR if os.geteuid() == 0 else Path.home() / ".cache/hostd"
    command = ["micromamba", "create", "-qy", "-c", "conda-forge", _PACKAGES[engine], "--prefix"]
    prefix = cache_dir / "s3" / _PACKAGES[engine].replace("=", "-")
    return cached(prefix, lambda path: subprocess.run([*command, path], check=True, timeout=300)) / "bin" / engine


def _is_listening(address: str, port: int) -> bool:
    with socket.create_connection((address, port), timeout=1):
        return True


class S3Server:
    """One bucket and one user with full access. Pause the server instead of restarting it.

    With `has_tls`, its certificate is from the private CA in `ca_file`. Lab machines reach it at `lab.gateway`.
    """

    def __init__(
        self, directory: Path, address: str = "127.0.0.1", *, has_tls: bool = False, engine: S3Engine = "moto"
    ) -> None:
        self._directory, self._address, self._port = directory, address, free_port()
        self.url = self._plain_url = f"http://{address}:{self._port}"
        self.ca_file = directory / "s3-ca.pem"
        self.key, self.secret = f"GK{secrets.token_hex(12)}", secrets.token_hex(32)  # the form that Garage requires
        start = {"moto": self._start_moto, "minio": self._start_minio, "garage": self._start_garage}[engine]
        with ExitStack() as self._cleanup:
            self._process = start(_program(engine))
            if has_tls:
                self._start_tls_proxy()
            self._cleanup = self._cleanup.pop_all()

    def _spawn(self, port: int, *command: str | Path, **env: str) -> subprocess.Popen[bytes]:
        log_path = self._directory / "s3.log"
        with log_path.open("ab") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, cwd=self._directory, env=os.environ | env)
        self._cleanup.callback(process.wait)
        self._cleanup.callback(process.kill)
        wait_until(
            f"{command[0]} is listening or has exited",
            lambda: process.poll() is not None or _is_listening(self._address, port),
            START_TIMEOUT_S,
        )
        assert process.poll() is None, log_path.read_text()
        return process

    def _start_moto(self, program: Path) -> subprocess.Popen[bytes]:
        options = ("--host", self._address, "--port", str(self._port))
        process = self._spawn(self._port, program, *options, INITIAL_NO_AUTH_ACTION_COUNT="4")  # the calls below
        iam = self._client("iam")
        iam.create_user(UserName="hostd")
        iam.put_user_policy(UserName="hostd", PolicyName="all", PolicyDocument=json.dumps(_FULL_ACCESS_POLICY))
        access_key = iam.create_access_key(UserName="hostd")["AccessKey"]
        self.key, self.secret = access_key["AccessKeyId"], access_key["SecretAccessKey"]
        self._s3.create_bucket(Bucket=BUCKET)
        return process

    def _start_minio(self, program: Path) -> subprocess.Popen[bytes]:
        process = self._spawn(
            self._port, program, "server", "--address", f"{self._address}:{self._port}", "minio-data",
            MINIO_ROOT_USER=self.key, MINIO_ROOT_PASSWORD=self.secret, MINIO_BROWSER="off", MINIO_UPDATE="off",
            HOME=str(self._directory),
        )  # fmt: skip
        self._s3.create_bucket(Bucket=BUCKET)  # The client retries while the server initializes.
        return process

    def _start_garage(self, program: Path) -> subprocess.Popen[bytes]:
        rpc_port, command = free_port(), (str(program), "-c", "garage.toml")
        config = _GARAGE_CONFIG.format(
            address=self._address, port=self._port, rpc_port=rpc_port, rpc_secret=secrets.token_hex(32), region=REGION
        )
        (self._directory / "garage.toml").write_text(config)
        process = self._spawn(self._port, *command, "server")
        wait_until("Garage accepts commands", lambda: _is_listening(self._address, rpc_port))

        def garage(*args: str) -> str:
            return subprocess.check_output([*command, *args], cwd=self._directory, text=True, env={"RUST_LOG": "warn"})

        garage("layout", "assign", "--zone=test", "--capacity=100G", garage("node", "id", "-q").partition("@")[0])
        garage("layout", "apply", "--version=1")
        garage("key", "import", "--yes", self.key, self.secret)
        garage("bucket", "create", BUCKET)
        garage("bucket", "allow", "--read", "--write", "--owner", BUCKET, "--key", self.key)
        return process

    def _start_tls_proxy(self) -> None:
        """Terminate TLS in HAProxy. Garage has none, and moto's ends without the close_notify that pgBackRest needs."""
        ca, tls_port = CertificateAuthority.create(), free_port()
        self.url = f"https://{self._address}:{tls_port}"
        self.ca_file.write_bytes(ca.trusted_pem)
        (self._directory / "s3.pem").write_bytes(ca.issue_server([self._address]))
        config = _HAPROXY_CONFIG.format(address=self._address, port=self._port, tls_port=tls_port)
        (self._directory / "s3.cfg").write_text(config)
        self._spawn(tls_port, "haproxy", "-db", "-f", "s3.cfg")

    def _client(self, service: str) -> Any:
        import boto3
        from botocore.config import Config

        config = Config(
            request_checksum_calculation="when_required",
            response_checksum_validation="when_required",
            retries={"mode": "standard", "max_attempts": 8},
        )
        keys = {"aws_access_key_id": self.key, "aws_secret_access_key": self.secret}
        client = boto3.client(service, endpoint_url=self._plain_url, region_name=REGION, config=config, **keys)
        self._cleanup.callback(client.close)
        return client

    @cached_property
    def _s3(self) -> Any:
        return self._client("s3")

    def access(self, **overrides: str | bool) -> BucketAccess:
        defaults = BucketAccess(
            url=f"{self.url}/{BUCKET}", prefix="hostd", region=REGION,
            access_key_id=self.key, secret_access_key=self.secret,
            ca_pem=self.ca_file.read_text() if self.ca_file.exists() else "",
        )  # fmt: skip
        return msgspec.structs.replace(defaults, **overrides)

    def objects(self) -> dict[str, int]:
        """Return the size in bytes of each object, by key."""
        pages = self._s3.get_paginator("list_objects_v2").paginate(Bucket=BUCKET)
        return {entry["Key"]: entry["Size"] for page in pages for entry in page.get("Contents", ())}

    def get(self, name: str) -> bytes:
        return bytes(self._s3.get_object(Bucket=BUCKET, Key=name)["Body"].read())

    def put(self, name: str, content: bytes) -> None:
        self._s3.put_object(Bucket=BUCKET, Key=name, Body=content)

    def delete(self, prefix: str) -> None:
        for name in self.objects():
            if name.startswith(prefix):
                self._s3.delete_object(Bucket=BUCKET, Key=name)

    def pause(self) -> None:
        """Stop the process. Connections are still accepted, but get no response."""
        self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._process.send_signal(signal.SIGCONT)

    def close(self) -> None:
        self._cleanup.close()


@contextmanager
def s3_server(
    directory: Path, address: str = "127.0.0.1", *, has_tls: bool = False, engine: S3Engine = "moto"
) -> Iterator[S3Server]:
    """Start a server, and stop it on exit."""
    server = S3Server(directory, address, has_tls=has_tls, engine=engine)
    try:
        yield server
    finally:
        server.close()
