"""The API over mutual TLS on a real node: remote commands, roles, isolation from jobs, and repeated starts."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import msgspec
import pytest

from discovery.wire.tls.contexts import client_context, reloading_server_context
from hostd.config import load
from hostd.node import tls_listener
from hostd.node.ca import CertificateAuthority
from tests.hostd.node.support import handshake
from tests.support.supervised import run_supervised
from tests.support.waiting import TIMEOUT_MULTIPLIER, async_wait_until, wait_until
from vagrant.lab.node import LabNode
from vagrant.lab.node import node as new_node

pytestmark = pytest.mark.needs_root
API_URL = "https://192.0.2.1:1113"

CONCURRENT_STARTS_SCRIPT = """
import asyncio, sys
import msgspec
from discovery.wire.tls.contexts import client_context
from discovery.wire.errors import ServiceError
from hostd.client import HostClient
from hostd.errors import JobExists
from hostd.types.jobs import JobSpec

async def main():
    address, bundle, raw = sys.argv[1:4]
    pem = open(bundle).read()
    tls = client_context(bundle, bundle, pem.partition("-----END CERTIFICATE-----")[2])
    spec = msgspec.json.decode(raw, type=JobSpec)
    other = msgspec.structs.replace(spec, args=("/bin/sleep", "601"))
    async with HostClient(address, tls=tls) as client:
        starts = [client.start(spec) for _ in range(20)] + [client.start(other) for _ in range(20)]
        results = await asyncio.gather(*starts, return_exceptions=True)
        jobs = [r for r in results if not isinstance(r, BaseException)]
        refused = [r.code for r in results if isinstance(r, ServiceError)]
        # Either spec may arrive first, and that one defines the job.
        repeated = await client.start(next(job.spec for job in jobs))
        print(len({job.created_at for job in [*jobs, repeated]}), len(jobs), sorted(set(refused)), len(refused))
asyncio.run(main())
"""


@pytest.fixture(scope="module")
def node() -> Iterator[LabNode]:
    with new_node() as test_node:
        test_node.api_listen = "192.0.2.1:1113"
        test_node.up()
        yield test_node
        test_node.down()


@pytest.fixture(scope="module")
def bundle(node: LabNode) -> Path:
    return make_bundle(node, "alice")


def make_bundle(node: LabNode, name: str, *flags: str) -> Path:
    result = node.hostd("tls", "client", name, *flags)
    assert result.returncode == 0, result.stderr
    path = node.directory / f"{name}.pem"
    path.write_text(result.stdout)
    return path


def test_commands_work_remotely(node: LabNode, bundle: Path) -> None:
    remote_args = ("--host", API_URL, "--cert", str(bundle))
    result = node.hostd(
        *remote_args, "run", "--name", "hello", "-i", "--image", "base", "--", "/bin/cat", stdin="remote input\n"
    )
    assert (result.returncode, result.stdout) == (0, "remote input\n"), result.stderr
    assert "remote input" in node.hostd(*remote_args, "log", "hello").stdout
    assert json.loads(node.hostd(*remote_args, "inspect", "hello").stdout)["exit_status"] == 0
    assert "hello" in node.hostd(*remote_args, "ps", "-a").stdout
    assert node.hostd(*remote_args, "prune", "hello").stdout == "hello removed\n"
    assert json.loads(node.hostd(*remote_args, "status", "--json").stdout)["host_id"] == "testhost"


def test_local_only_commands_are_refused_remotely(node: LabNode, bundle: Path) -> None:
    for args in (["down"], ["up"], ["tls", "init"], ["image", "build"]):
        result = node.hostd("--host", API_URL, "--cert", str(bundle), *args)
        assert (result.returncode, "only on the local host" in result.stderr) == (64, True)


def test_remote_command_requires_a_certificate(node: LabNode) -> None:
    result = node.hostd("--host", API_URL, "ps")
    assert result.returncode == 64
    assert "tls client" in result.stderr


def test_read_only_certificate_cannot_change_anything(node: LabNode) -> None:
    remote_args = ("--host", API_URL, "--cert", str(make_bundle(node, "bob", "--read-only")))
    assert node.hostd(*remote_args, "ps").returncode == 0
    assert node.hostd(*remote_args, "run", "--name", "never", "--", "/bin/true").returncode == 77
    assert node.hostd(*remote_args, "prune").returncode in (0, 77)
    assert node.jobs(active="") == []


def test_job_cannot_reach_the_api_port(node: LabNode) -> None:
    program = "import socket; socket.create_connection(('192.0.2.1', 1113), 3)"
    node.start(node.spec("prober", "/usr/bin/python3", "-c", program, image="system"))
    assert node.wait_ended("prober").exit_status == 1
    assert any("Error" in line for line in node.log("prober"))


@pytest.mark.parametrize("transport", ["unix", "tls"])
def test_concurrent_starts_create_one_job_and_a_different_spec_is_refused(
    node: LabNode, bundle: Path, transport: str
) -> None:
    address = API_URL if transport == "tls" else f"unix://{node.run_dir}/api/hostd.sock"
    spec = msgspec.json.encode(node.spec(f"once-{transport}", "/bin/sleep", "600")).decode()
    result = node.python("-c", CONCURRENT_STARTS_SCRIPT, address, str(bundle), spec)
    assert result.returncode == 0, result.stderr
    assert result.stdout == "1 20 ['job_exists'] 20\n"
    assert [job.spec.id for job in node.jobs(active="")] == [f"once-{transport}"]
    node.stop(f"once-{transport}")


def test_openapi_document_has_the_version_and_mutual_tls(node: LabNode) -> None:
    document = msgspec.json.decode(node.client().request("GET", "/v1/openapi.json"))
    assert document["servers"] == [{"url": "/v1"}]
    assert "mutualTLS" in {scheme["type"] for scheme in document["components"]["securitySchemes"].values()}


def test_certificates_stay_valid_after_a_restart(node: LabNode, bundle: Path) -> None:
    node.kill_daemon()
    node.up()
    remote_args = ("--host", API_URL, "--cert", str(bundle))
    wait_until("the API responds again", lambda: node.hostd(*remote_args, "ps").returncode == 0)
    tls_status = json.loads(node.hostd("tls", "show", "--json").stdout)
    assert tls_status["api_listen"] == "192.0.2.1:1113"
    assert tls_status["server_expires"] == tls_status["authority_expires"]


async def test_reissued_certificate_is_used_from_the_next_handshake(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_listener, "RENEWAL_INTERVAL_S", 0.05)
    config = load(
        {"state_dir": str(tmp_path), "run_dir": "/run/x", "host_ip": "192.0.2.1", "subnet": "10.1.0.0/22"},
        file=tmp_path / "none",
    )
    await tls_listener.ensure_certificate(config)
    bundle = tmp_path / "client.pem"
    bundle.write_bytes(CertificateAuthority.open(config.tls_dir).issue_client("alice"))
    server = reloading_server_context(config.tls_dir / "ca.pem", tls_listener.server_pem(config))
    client = client_context(str(bundle), str(bundle), (config.tls_dir / "ca.pem").read_text())
    old_serial = handshake(server(), client)
    assert handshake(server(), client) == old_serial
    tls_listener.server_pem(config).unlink()
    async with asyncio.timeout(30 * TIMEOUT_MULTIPLIER), asyncio.TaskGroup() as group:
        renewal_task = group.create_task(run_supervised(partial(tls_listener.maintain_certificates, config)))
        await async_wait_until(
            "the server presents a new certificate", lambda: handshake(server(), client) != old_serial
        )
        renewal_task.cancel()
