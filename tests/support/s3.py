"""A real S3 server: moto's, as a process that checks who asks."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec

from controller.types import BucketAccess

BUCKET, REGION = "blobs", "us-east-1"
DEADLINE_S = 120.0
_EVERYTHING = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "s3:*", "Resource": "*"}]}


class S3Server:
    """Has one bucket, and one user who may do everything there. It is in memory, so it is paused, not restarted."""

    def __init__(self, folder: Path, address: str = "127.0.0.1") -> None:
        with socket.create_server((address, 0)) as free:
            port = free.getsockname()[1]
        self.url = f"http://{address}:{port}"
        program = Path(sys.executable).with_name("moto_server")
        with (folder / "s3.log").open("wb") as log:
            self._process = subprocess.Popen(
                [program, "--host", address, "--port", str(port)], stdout=log, stderr=log,
                env={**os.environ, "INITIAL_NO_AUTH_ACTION_COUNT": "4"},  # those of `_prepare`
            )  # fmt: skip
        deadline_s = time.monotonic() + DEADLINE_S
        while True:
            with suppress(OSError), socket.create_connection((address, port), timeout=1):
                break
            assert self._process.poll() is None, f"the S3 server has ended: see {folder}/s3.log"
            assert time.monotonic() < deadline_s, "the S3 server does not answer"
            time.sleep(0.05)
        self.key, self.secret = self._prepare()

    def _client(self, service: str, key: str = "-", secret: str = "-") -> Any:
        import boto3

        return boto3.client(
            service, endpoint_url=self.url, region_name=REGION, aws_access_key_id=key, aws_secret_access_key=secret
        )

    def _prepare(self) -> tuple[str, str]:
        users = self._client("iam")
        users.create_user(UserName="hostd")
        users.put_user_policy(UserName="hostd", PolicyName="all", PolicyDocument=json.dumps(_EVERYTHING))
        made = users.create_access_key(UserName="hostd")["AccessKey"]
        self._client("s3").create_bucket(Bucket=BUCKET)
        return made["AccessKeyId"], made["SecretAccessKey"]

    def access(self, **more: str | bool) -> BucketAccess:
        known = BucketAccess(
            url=f"{self.url}/{BUCKET}", prefix="hostd", region=REGION,
            access_key_id=self.key, secret_access_key=self.secret,
        )  # fmt: skip
        return msgspec.structs.replace(known, **more)

    def objects(self) -> dict[str, int]:
        """Return name and size of all objects."""
        found = self._client("s3", self.key, self.secret).list_objects_v2(Bucket=BUCKET)
        return {each["Key"]: each["Size"] for each in found.get("Contents", ())}

    def put(self, name: str, content: bytes) -> None:
        self._client("s3", self.key, self.secret).put_object(Bucket=BUCKET, Key=name, Body=content)

    def pause(self) -> None:
        """Have it take connections and say nothing."""
        self._process.send_signal(signal.SIGSTOP)

    def go_on(self) -> None:
        self._process.send_signal(signal.SIGCONT)

    def close(self) -> None:
        self._process.kill()
        self._process.wait()


@contextmanager
def s3_server(folder: Path, address: str = "127.0.0.1") -> Iterator[S3Server]:
    """Have one for a while."""
    server = S3Server(folder, address)
    try:
        yield server
    finally:
        server.close()
