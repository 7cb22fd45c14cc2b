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

from controller.types import BucketAccess
from tests.support.ports import free_port
from tests.support.waiting import wait_until

BUCKET, REGION = "blobs", "us-east-1"
START_TIMEOUT_S = 120.0
_FULL_ACCESS_POLICY = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "s3:*", "Resource": "*"}]}


class S3Server:
    """One bucket and one user with full access. The data is in memory, so pause the server instead of restarting it."""

    def __init__(self, directory: Path, address: str = "127.0.0.1") -> None:
        port = free_port()
        self.url = f"http://{address}:{port}"
        program = Path(sys.executable).with_name("moto_server")
        with (directory / "s3.log").open("wb") as log:
            self._process = subprocess.Popen(
                [program, "--host", address, "--port", str(port)], stdout=log, stderr=log,
                env={**os.environ, "INITIAL_NO_AUTH_ACTION_COUNT": "4"},  # the calls in `_create_user_and_bucket`
            )  # fmt: skip

        def is_listening() -> bool:
            with socket.create_connection((address, port), timeout=1):
                return True

        wait_until(
            "the S3 server is listening or has exited",
            lambda: self._process.poll() is not None or is_listening(),
            START_TIMEOUT_S,
        )
        assert self._process.poll() is None, f"the S3 server has exited; see {directory}/s3.log"
        self.key, self.secret = self._create_user_and_bucket()

    def _client(self, service: str, key: str = "-", secret: str = "-") -> Any:
        import boto3

        return boto3.client(
            service, endpoint_url=self.url, region_name=REGION, aws_access_key_id=key, aws_secret_access_key=secret
        )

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

    def put(self, name: str, content: bytes) -> None:
        self._client("s3", self.key, self.secret).put_object(Bucket=BUCKET, Key=name, Body=content)

    def pause(self) -> None:
        """Stop the process. Connections are still accepted, but get no response."""
        self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._process.send_signal(signal.SIGCONT)

    def close(self) -> None:
        self._process.kill()
        self._process.wait()


@contextmanager
def s3_server(directory: Path, address: str = "127.0.0.1") -> Iterator[S3Server]:
    """Start a server, and stop it on exit."""
    server = S3Server(directory, address)
    try:
        yield server
    finally:
        server.close()
