"""A recovery kit of examples/shop that release 1.0.0 wrote, and lab machines to restore it to."""

from __future__ import annotations

import hashlib
import json
import os
import re
import secrets
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from bench.support.interrupts import forward_interrupts
from bench.support.s3 import S3Bucket, running_s3
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine
from vagrant.lab.releases import cache_images, export_release
from vagrant.lab.sandbox import ROOT
from vagrant.lab.timeouts import wait_until

WRITER_RELEASE = "1.0.0"
DOMAIN = "apps.example.test"
TIMEOUT_S = 3600.0
_CSRF_TOKEN = "a" * 32
_UPLOAD = ROOT / "LICENSE"
_IS_ARCHIVED_SQL = "SELECT last_archived_wal >= '{segment}' FROM pg_stat_archiver"
_DEPLOY_SCRIPT = f"""
cd shop
git init -q -b main && git add . && git -c user.name=Dev -c user.email=dev@example.test commit -qm Shop
ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519 && flynn key add
flynn create shop
flynn resource add postgres
flynn resource add redis
flynn env set SECRET_KEY=$(openssl rand -hex 32) ALLOWED_HOSTS=.{DOMAIN},.sslip.io
git push flynn main
"""


@dataclass(frozen=True)
class ShopCustomer:
    """A visitor of the shop. Its session is in Valkey."""

    cookie_file: Path

    def _request(self, address: str, path: str, *options: str) -> str:
        connection = ("--insecure", "--max-time", "20", "--connect-to", f"::{address}", "--noproxy", "*")
        cookies = ("--cookie", str(self.cookie_file), "--cookie", f"csrftoken={_CSRF_TOKEN}")
        command = ("curl", "--silent", *connection, *cookies, *options, f"https://shop.{DOMAIN}{path}")
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout

    def post(self, address: str, path: str, *options: str, **fields: str) -> str:
        """Submit a form, and return the path to which the shop redirects."""
        form = [f"-F{name}={value}" for name, value in (fields | {"csrfmiddlewaretoken": _CSRF_TOKEN}).items()]
        output = ("--output", os.devnull, "--write-out", "%header{location}")
        return self._request(address, path, f"-HOrigin: https://shop.{DOMAIN}", *form, *output, *options)

    def sign_up(self, address: str) -> None:
        password = secrets.token_hex(16)
        account = {"username": "ada", "password1": password, "password2": password}
        wait_until("the customer has an account", lambda: self.post(address, "/signup/", **account) == "/login/")
        headers = self.post(address, "/login/", "--write-out", "%{header_json}", username="ada", password=password)
        session = re.findall(r"sessionid=\w+", headers)[0]
        self.cookie_file.write_text(f"Set-Cookie: {session}; domain=shop.{DOMAIN}\n")

    def try_order(self, address: str, text: str) -> bool:
        """Place an order, which reads the session, commits a row and queues a task. Return whether it was accepted."""
        return self.post(address, "/orders/", product="1", text=text) == "/"

    def export(self, address: str) -> object:
        text = self._request(address, "/export/")
        assert text.startswith("{"), f"the shop answered {text[:200]!r}"
        return json.loads(text)


@dataclass
class ShopKit:
    bucket: S3Bucket
    customer: ShopCustomer
    prefix: str = ""
    key: str = field(default="", repr=False)

    def hostd_command(self, node: Machine, *args: str) -> list[str]:
        """Return a `hostd` command for a machine, with the bucket's URL and CA appended."""
        url, ca_option, ca_file = self.bucket.arguments
        shutil.copyfile(ca_file, node.root / "root/s3-ca.pem")
        return node.command("hostd", *args, url, ca_option, "s3-ca.pem")

    @property
    def environment(self) -> dict[str, str]:
        return Machine.environment() | self.bucket.environment | {"HOSTD_RECOVERY_KEY": self.key}

    def restore(self, node: Machine, *options: str) -> None:
        """Run `hostd restore`, and print its lines with their times. Raises `RuntimeError` if it fails."""
        command = self.hostd_command(node, "restore", *options, "--prefix", self.prefix, "--from")
        started_s = time.monotonic()
        with subprocess.Popen(
            command, env=self.environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as process:
            for text in process.stdout or ():
                print(f"{time.monotonic() - started_s:6.1f} s  {text.rstrip()}", flush=True)
        if process.returncode:
            raise RuntimeError(f"`hostd restore` exited with status {process.returncode}")

    def check_data(self, node: Machine, printed_orders: Sequence[str]) -> None:
        """Wait until the shop has the customer's rows, session and file, and its worker has printed these orders."""
        expected = {
            "orders": [{"text": text, "status": "printed"} for text in printed_orders],
            "drafts": ["draft"],
            "uploads": {_UPLOAD.name: hashlib.sha256(_UPLOAD.read_bytes()).hexdigest()},
        }

        def compare() -> bool:
            actual = self.customer.export(node.address)
            assert actual == expected, actual
            return True

        wait_until("the shop has the customer's data", compare)


@contextmanager
def kit_lab() -> Iterator[tuple[Lab, S3Bucket]]:
    """Open a lab without machines, and a bucket. The image cache gets the layers that a release file would have."""
    with tempfile.TemporaryDirectory(prefix=f"hostd-bench-{os.getpid()}-restore-", dir="/var/tmp") as directory:
        for source_dir in (ROOT, export_release(WRITER_RELEASE, Path(directory, "release"))):
            cache_images(source_dir, "postgres", "restic", "valkey")
        lab = Lab(Path(directory) / "lab", memory_bytes=2 * 2**30)
        try:
            lab.open()
            with running_s3(lab.gateway) as bucket, forward_interrupts():
                yield lab, bucket
        finally:
            lab.close()


@contextmanager
def installed_machine(lab: Lab, name: str, release: str) -> Iterator[Machine]:
    """Run `make up` of a release, or of this checkout for "", on a new machine. Each name has its own address."""
    node = lab.add(name=name)
    try:
        if release:
            export_release(release, node.root / "root/release")
        directory = "/root/release" if release else str(ROOT)
        node.run("env", f"CLUSTER_DOMAIN={DOMAIN}", "make", "up", cwd=directory, timeout_s=TIMEOUT_S)
        yield node
    finally:
        lab.remove(node)


def flynn(node: Machine, *args: str, stdin: str = "") -> str:
    return node.run("flynn", "-a", "shop", *args, stdin=stdin, timeout_s=TIMEOUT_S)


def deploy_shop(node: Machine) -> None:
    shutil.copytree(ROOT / "examples/shop", node.root / "root/shop", ignore=shutil.ignore_patterns("__pycache__"))
    node.run("sh", "-ec", _DEPLOY_SCRIPT, timeout_s=TIMEOUT_S)


def psql(node: Machine, sql: str) -> str:
    return flynn(node, "pg", "psql", "--", "-Atq", "-v", "ON_ERROR_STOP=1", stdin=sql).strip()


def wait_until_archived(node: Machine) -> None:
    archived_sql = _IS_ARCHIVED_SQL.format(segment=psql(node, "SELECT pg_walfile_name(pg_current_wal_lsn() - 1)"))
    wait_until("the WAL is archived", lambda: psql(node, archived_sql) == "t", TIMEOUT_S)


def write_kit(lab: Lab, bucket: S3Bucket, add_data: Callable[[Machine], None] = lambda node: None) -> ShopKit:
    """Deploy and use the shop on machine a, bring its kit up to date, and destroy the machine."""
    kit = ShopKit(bucket, ShopCustomer(lab.directory / "cookies"))
    with installed_machine(lab, "a", WRITER_RELEASE) as node:
        command = kit.hostd_command(node, "kit", "setup")
        output = subprocess.run(command, env=kit.environment, stdout=subprocess.PIPE, text=True, check=True).stdout
        kit.key = re.findall(r"AGE-SECRET-KEY-1\w+", output)[0]
        kit.prefix = re.findall(r"hostd-[0-9a-f]{16}", output)[0]
        deploy_shop(node)
        flynn(node, "volume", "add", "uploads:/data", "--type", "web", "--size", "2G")
        flynn(node, "scale", "web=1", "worker=1")
        kit.customer.sign_up(node.address)
        kit.customer.try_order(node.address, "before")
        kit.customer.post(node.address, "/drafts/", product="1", text="draft")
        kit.customer.post(node.address, "/uploads/", artwork=f"@{_UPLOAD}")
        kit.check_data(node, printed_orders=["before"])
        add_data(node)
        flynn(node, "volume", "backups", "create", "uploads")
        flynn(node, "redis", "backups", "create")
        wait_until_archived(node)
        subprocess.run(node.command("hostd", "kit", "check"), env=kit.environment, check=True)
    return kit
