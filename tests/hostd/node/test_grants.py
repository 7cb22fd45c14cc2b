"""A store grant gives one job access to its own key prefixes, until that job ends."""

from __future__ import annotations

import asyncio
import base64
import json
import os
import re
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest

from discovery.types import KeyValue, Range
from discovery.wire.errors import ServiceError, Unavailable
from discovery.wire.http.sync_client import SyncHttpClient
from discovery.wire.tls.contexts import client_context
from discovery.wire.tls.identity import GRANTS_PREFIX
from hostd.config import HostdConfig, load
from hostd.errors import InvalidSpec
from hostd.node import grants
from hostd.node.grants import StoreGrants
from hostd.runtime.launch import NullGrantIssuer
from hostd.types.images import LayerRef
from hostd.types.jobs import JobSpec, SecretFile
from hostd.types.volumes import BindMount, VolumeMount
from tests.hostd import faulty_daemon
from tests.hostd.faulty_daemon import GRANT_POINTS
from tests.hostd.stand_in import StandInNode
from tests.support.keyring import decrypted_jobs, decrypted_store
from tests.support.secret_scan import find_secrets
from tests.support.waiting import wait_until
from vagrant.lab.node import LabNode, kernel_state, sh
from vagrant.lab.node import node as new_node

GATEWAY_IP = "100.102.0.1"

ACCESS_SCRIPT = """
import base64, json, os, ssl, sys, urllib.error, urllib.request
tls = ssl.create_default_context(cafile=os.environ["STORE_CA"])
tls.load_cert_chain(os.environ["STORE_CERT"], os.environ["STORE_KEY"])
b64 = lambda text: base64.b64encode(text.encode()).decode()

def post(path, **body):
    request = urllib.request.Request(os.environ["STORE_URL"] + path, json.dumps(body).encode())
    try:
        with urllib.request.urlopen(request, context=tls, timeout=20) as response:
            return response.status
    except urllib.error.HTTPError as error:
        return error.code
    except OSError as error:
        return type(getattr(error, "reason", error)).__name__

results = {}
for key in sys.argv[1:]:
    results[key] = [post("/v3/kv/put", key=b64(key), value=b64("x")), post("/v3/kv/range", key=b64(key))]
results["everything"] = post("/v3/kv/range", key="AA==", range_end="AA==")
print(json.dumps(results), flush=True)
"""
ETCD3GW_SCRIPT = """
import os
from urllib.parse import urlsplit
import etcd3gw
url = urlsplit(os.environ["STORE_URL"])
etcd = etcd3gw.client(
    host=url.hostname, port=url.port, protocol="https", ca_cert=os.environ["STORE_CA"],
    cert_cert=os.environ["STORE_CERT"], cert_key=os.environ["STORE_KEY"],
)
assert etcd.put("/app/a", "1") is True
assert etcd.get("/app/a") == [b"1"]
lease = etcd.lease(ttl=30)
etcd.put("/app/leased", "x", lease=lease)
assert [value for value, _ in etcd.get_prefix("/app/")] == [b"1", b"x"]
assert lease.revoke() is True
events, cancel = etcd.watch_prefix("/app/")
etcd.put("/app/seen", "yes")
assert next(events)["kv"]["value"] == b"yes"
cancel()
for key in ("/other/a", "/discoverd/grants/testhost/me"):
    try:
        etcd.put(key, "1")
    except Exception as error:
        print("refused:", key, type(error).__name__)
    else:
        raise SystemExit("unexpectedly wrote " + key)
print("ok")
"""


@pytest.fixture(scope="module")
def node() -> Iterator[LabNode]:
    with new_node(8) as test_node:
        initial_kernel_state = kernel_state(test_node)
        test_node.up()
        yield test_node
        test_node.down()
        assert kernel_state(test_node) == initial_kernel_state


def spec_with_grant(
    node: LabNode, job_id: str, *args: str, prefixes: tuple[str, ...] = ("/app/",), **fields: Any
) -> JobSpec:
    return node.spec(job_id, *args, image="system", store_prefixes=prefixes, **fields)


def access_keys(node: LabNode, job_id: str, *keys: str, **fields: Any) -> dict[str, Any]:
    """Run a job that writes and reads `keys`, and return the HTTP status or the error of each request."""
    node.start(spec_with_grant(node, job_id, "python3", "-c", ACCESS_SCRIPT, *keys, **fields))
    ended_job = node.wait_ended(job_id)
    assert ended_job.exit_status == 0, (ended_job, node.log(job_id))
    results: dict[str, Any] = json.loads(node.log(job_id)[-1])
    return results


def granted_job_ids(node: LabNode) -> list[str]:
    """Return the IDs of the jobs that have a grant."""
    store = SyncHttpClient(f"unix://{node.run_dir}/discovery/discovery.sock", timeout_s=30)
    body = {"key": "L2Rpc2NvdmVyZC9ncmFudHMv", "range_end": "L2Rpc2NvdmVyZC9ncmFudHMw"}  # /discoverd/grants/ and below
    response = store.request("POST", "/v3/kv/range", into=dict[str, Any], body=body)
    return [base64.b64decode(kv["key"]).decode().rpartition("/")[2] for kv in response.get("kvs", [])]


def steal_bundle(node: LabNode, job_id: str) -> Path:
    """Copy a running job's certificate and key, as an attacker would."""
    path = node.directory / f"{job_id}.pem"
    secrets_dir = Path(f"/proc/{wait_until('the job is running', lambda: node.job(job_id).pid)}/root/run/secrets/store")
    wait_until("the job has its certificate", lambda: (secrets_dir / "cert.pem").exists())
    path.write_bytes((secrets_dir / "cert.pem").read_bytes() + (secrets_dir / "key.pem").read_bytes())
    return path


def key_reader(node: LabNode, bundle: Path) -> Callable[[str], str]:
    """Return a function that reads a key from the host with a stolen certificate, and returns the outcome."""
    script = (
        "import base64, sys\n"
        "from discovery.wire.http.sync_client import SyncHttpClient\n"
        "from discovery.wire.tls.contexts import client_context\n"
        f"tls = client_context(sys.argv[1], sys.argv[1], open({str(node.state_dir / 'tls' / 'ca.pem')!r}).read())\n"
        f"caller = SyncHttpClient('https://{GATEWAY_IP}:1111', timeout_s=20, tls=tls)\n"
        "body = {'key': base64.b64encode(sys.argv[2].encode()).decode()}\n"
        "try:\n"
        "    caller.request('POST', '/v3/kv/range', body=body)\n"
        "except Exception as error:\n"
        "    print(type(error).__name__, error)\n"
        "else:\n"
        "    print('allowed')\n"
    )
    return lambda key: node.python("-c", script, str(bundle), key).stdout.strip()


@pytest.mark.needs_root
def test_database_server_resumes_first_and_briefly_has_a_higher_cpu_weight(node: LabNode) -> None:
    def cpu_weight(job_id: str) -> int:
        script = "cat /sys/fs/cgroup/cpu.weight /sys/fs/cgroup/cpu/cpu.shares"
        return int(node.hostd("exec", job_id, "--", "sh", "-c", script).stdout)

    volumes = (VolumeMount(name="data", path="/data"),)
    node.start(node.spec("app", "sleep", "600", restart="always"))
    node.start(spec_with_grant(node, "database", "sleep", "600", restart="always", volumes=volumes))
    wait_until("both jobs run", lambda: [job.status for job in node.jobs(active="")] == ["running"] * 2)
    node.down()
    node.up()
    wait_until("both jobs run again", lambda: [job.status for job in node.jobs(active="")] == ["running"] * 2)
    first_id, second_id = (job.spec.id for job in sorted(node.jobs(active=""), key=lambda job: job.created_at))
    assert first_id.startswith("database-")
    wait_until("the weight is raised", lambda: cpu_weight(first_id) == 10 * cpu_weight(second_id))
    wait_until("the weight is normal again", lambda: cpu_weight(first_id) == cpu_weight(second_id))
    node.stop(first_id)
    node.stop(second_id)


@pytest.mark.needs_root
def test_job_can_use_only_its_own_prefixes(node: LabNode) -> None:
    assert "settings" not in node.status().features["discovery"]
    results = access_keys(node, "mine", "/app/a", "/app", "/other/a", "/discoverd/x", prefixes=("/app/", "/second/"))
    assert results == {
        "/app/a": [200, 200],
        "/app": [403, 403],
        "/other/a": [403, 403],
        "/discoverd/x": [403, 403],
        "everything": 403,
    }
    assert granted_job_ids(node) == []


@pytest.mark.needs_root
def test_port_is_closed_to_a_job_without_a_grant_even_with_a_certificate(node: LabNode) -> None:
    node.start(spec_with_grant(node, "victim", "sleep", "600"))
    bundle = steal_bundle(node, "victim")
    ca = (node.state_dir / "tls" / "ca.pem").read_text()
    stolen_files = {"cert.pem": bundle.read_text(), "ca.pem": ca}
    program = "import socket; socket.create_connection(('100.102.0.1', 1111), 20)"
    node.start(node.spec("plain", "python3", "-c", program, image="system"))
    assert node.wait_ended("plain").exit_status == 1
    assert any("ConnectionRefusedError" in line for line in node.log("plain"))
    env = {"STORE_URL": f"https://{GATEWAY_IP}:1111", "STORE_CA": "/run/secrets/ca.pem",
           "STORE_CERT": "/run/secrets/cert.pem", "STORE_KEY": "/run/secrets/cert.pem"}  # fmt: skip
    files = tuple(SecretFile(path=path, content=content) for path, content in stolen_files.items())
    assert access_keys(node, "attacker", "/app/a", prefixes=(), env=env, secrets=files) == {
        "/app/a": ["ConnectionRefusedError"] * 2, "everything": "ConnectionRefusedError",
    }  # fmt: skip
    assert access_keys(node, "attacker2", "/app/a", prefixes=(), env=env, secrets=files, has_host_network=True) == {
        "/app/a": [200, 200], "everything": 403,
    }  # fmt: skip
    node.stop("victim")


@pytest.mark.needs_root
def test_grant_ends_with_its_job_and_is_not_revived_by_reusing_the_name(node: LabNode) -> None:
    node.start(spec_with_grant(node, "again", "sleep", "600"))
    read_key = key_reader(node, steal_bundle(node, "again"))
    assert read_key("/app/a") == "allowed"
    assert "permission denied" in read_key("/other")
    assert granted_job_ids(node) == ["again"]
    node.stop("again")
    assert granted_job_ids(node) == []
    assert "permission denied" in read_key("/app/a")
    assert node.hostd("prune", "again").returncode == 0
    node.start(spec_with_grant(node, "again", "sleep", "600"))
    read_as_new_job = key_reader(node, steal_bundle(node, "again").rename(node.directory / "newer.pem"))
    assert read_as_new_job("/app/a") == "allowed"
    assert granted_job_ids(node) == ["again"]
    node.stop("again")


@pytest.mark.needs_root
def test_grants_survive_a_hostd_outage_and_those_of_ended_jobs_are_revoked(node: LabNode) -> None:
    long_running_spec = spec_with_grant(node, "lasting", "sleep", "600")
    node.start(long_running_spec)
    node.start(spec_with_grant(node, "short", "sleep", "600"))
    read_key, read_as_dead_job = (
        key_reader(node, steal_bundle(node, "lasting")),
        key_reader(node, steal_bundle(node, "short")),
    )
    short_pid = node.job("short").pid
    node.kill_daemon()
    os.kill(short_pid, 9)
    assert read_key("/app/a") == "allowed"
    node.up()
    wait_until("the dead job's grant is revoked", lambda: granted_job_ids(node) == ["lasting"])
    assert read_key("/app/a") == "allowed"
    assert "permission denied" in read_as_dead_job("/app/a")
    env = node.hostd("exec", "lasting", "--", "/bin/sh", "-c", "echo $STORE_URL $STORE_CERT; ls -l /run/secrets/store")
    assert f"https://{GATEWAY_IP}:1111 /run/secrets/store/cert.pem" in env.stdout, env.stderr
    assert len(re.findall(r"-r--r-----", env.stdout)) == 3
    node.stop("lasting")
    assert granted_job_ids(node) == []


@pytest.mark.needs_root
@pytest.mark.parametrize("point", GRANT_POINTS)
@pytest.mark.slow
def test_crash_while_granting_or_revoking_leaves_no_grant(node: LabNode, point: str) -> None:
    job_id, fault_file = point.replace(".", "-").replace(" ", "-"), node.directory / "fault"
    node.kill_daemon()
    with (node.state_dir / "hostd.log").open("ab") as log:
        command = node.netns_command(sys.executable, faulty_daemon.__file__)
        daemon = subprocess.Popen(
            command, env=node.environment() | {"FAULT_FILE": str(fault_file)}, stdout=log, stderr=log
        )
    wait_until("hostd responds", lambda: bool(node.status().host_id))
    job_spec = spec_with_grant(node, job_id, "sleep", "600")
    if "undo" in point:
        node.start(job_spec)
        read_key = key_reader(node, steal_bundle(node, job_id))
        assert read_key("/app/a") == "allowed"
    fault_file.write_text(f"{point} hostd {job_id}")
    with suppress(ServiceError):
        node.stop(job_id) if "undo" in point else node.start(job_spec)
    daemon.wait(60)
    node.up()
    if "undo" in point:
        wait_until("the job has ended", lambda: node.job(job_id).status == "done")
        assert "permission denied" in read_key("/app/a")
    else:
        node.start(job_spec)
        read_key = key_reader(node, steal_bundle(node, job_id))
        assert read_key("/app/a") == "allowed"
        node.stop(job_id)
    wait_until("all grants are revoked", lambda: granted_job_ids(node) == [])


@pytest.mark.needs_root
def test_private_key_is_neither_shown_nor_stored(node: LabNode) -> None:
    node.start(spec_with_grant(node, "shown", "sleep", "600"))
    bundle = steal_bundle(node, "shown").read_bytes()
    secret = bundle.split(b"PRIVATE KEY-----\n")[1].splitlines()[1]
    assert secret not in node.hostd("inspect", "shown").stdout.encode()
    for path in (node.state_dir / "hostd.log", node.state_dir / "discovery.log"):
        assert secret not in path.read_bytes()
    jobs, store = decrypted_jobs(node.state_dir), decrypted_store(node.state_dir)
    assert b"/app/" in jobs["shown"], "the scan can read the job's record"
    assert b"shown" in b"".join(store.values()), "the scan can read the job's grant"
    assert find_secrets(jobs | store, [secret]) == []
    node.stop("shown")


@pytest.mark.needs_root
def test_unprivileged_job_can_access_the_store_with_etcd3gw(node: LabNode) -> None:
    packages = sysconfig.get_paths()["purelib"]
    result = node.start(
        spec_with_grant(
            node, "client", "python3", "-c", ETCD3GW_SCRIPT, user="1000:1000", env={"PYTHONPATH": "/packages"},
            mounts=(BindMount(source=packages, path="/packages"),),
        )
    )  # fmt: skip
    assert result.status in ("pending", "starting", "running")
    ended_job = node.wait_ended("client")
    assert ended_job.exit_status == 0, node.log("client")
    assert node.log("client")[-1] == "ok"


@pytest.mark.needs_root
def test_hostd_run_grants_a_store_prefix(node: LabNode) -> None:
    script = (
        "import os, ssl, urllib.request as u; t = ssl.create_default_context(cafile=os.environ['STORE_CA']);"
        "t.load_cert_chain(os.environ['STORE_CERT'], os.environ['STORE_KEY']);"
        "r = u.Request(os.environ['STORE_URL'] + '/v3/kv/range', b'{\"key\": \"L2J5L2hhbmQ=\"}');"  # /by/hand
        "print(u.urlopen(r, context=t).status)"
    )
    args = ("--image", "system", "--store-prefix", "/by/", "--", "python3", "-c", script)
    result = node.hostd("run", *args)
    assert (result.returncode, result.stdout) == (0, "200\n"), result.stderr
    refused_result = node.hostd("run", "--store-prefix", "/", "--", "/bin/true")
    assert (refused_result.returncode, "which is reserved" in refused_result.stderr) == (64, True)


@pytest.mark.needs_root
def test_curl_on_the_host_reads_the_store_with_a_client_certificate(node: LabNode) -> None:
    """Operators and tools can use the store's port with a certificate from `hostd tls client`."""
    bundle = node.directory / "reader.pem"
    result = node.hostd("tls", "client", "reader", "--role", "read-only")
    bundle.write_text(result.stdout)
    bundle.chmod(0o600)
    ca = str(node.state_dir / "tls" / "ca.pem")
    options = ("--cacert", ca, "--cert", str(bundle), "-d", '{"key": "AA==", "range_end": "AA=="}')
    response = sh(*node.netns_command("curl", "-sS", "-m", "20", *options, f"https://{GATEWAY_IP}:1111/v3/kv/range"))
    assert json.loads(response)["kvs"]
    anonymous_result = subprocess.run(
        node.netns_command("curl", "-sS", "-m", "20", "--cacert", ca, f"https://{GATEWAY_IP}:1111/version"),
        capture_output=True,
    )
    assert anonymous_result.returncode != 0


# Tests that need no running node


GRANT_SPEC = JobSpec(
    id="a", layers=(LayerRef(digest="sha256:" + "a" * 64, size_bytes=1),), args=("/x",), store_prefixes=("/app/",)
)


class FakeStore:
    """An in-memory store that fails while `is_down` is set."""

    def __init__(self) -> None:
        self.keys: dict[str, bytes] = {}
        self.is_down = False

    def _raise_if_down(self) -> None:
        if self.is_down:
            raise Unavailable("the store is down")

    async def put(self, key: str, value: bytes) -> int:
        self._raise_if_down()
        self.keys[key] = value
        return 1

    async def delete(self, key: str) -> bool:
        self._raise_if_down()
        return self.keys.pop(key, None) is not None

    async def range(self, prefix: str) -> Range:
        self._raise_if_down()
        items = [
            KeyValue(key=key, value=value, create_revision=1, mod_revision=1, version=1)
            for key, value in self.keys.items()
            if key.startswith(prefix)
        ]
        return Range(items=items, revision=1)

    async def close(self) -> None:
        return


@pytest.fixture
def config(tmp_path: Path) -> HostdConfig:
    return load(
        {"state_dir": str(tmp_path), "run_dir": str(tmp_path / "run"), "host_id": "me", "subnet": "10.1.0.0/22"},
        file=tmp_path / "none",
    )


@pytest.fixture
async def grants_and_store(config: HostdConfig, monkeypatch: pytest.MonkeyPatch) -> tuple[StoreGrants, FakeStore]:
    async def skip_listener_check(_: StoreGrants) -> None:
        return

    monkeypatch.setattr(StoreGrants, "_check_listener", skip_listener_check)
    store_grants, store = StoreGrants(config), FakeStore()
    await store_grants.close()
    monkeypatch.setattr(store_grants, "_store", store)
    return store_grants, store


async def test_grant_holds_the_serial_of_the_issued_certificate(
    grants_and_store: tuple[StoreGrants, FakeStore], config: HostdConfig
) -> None:
    from cryptography import x509

    store_grants, store = grants_and_store
    files = {file.path.rpartition("/")[2]: file for file in await store_grants.apply(GRANT_SPEC)}
    certificate = x509.load_pem_x509_certificate(files["cert.pem"].content.encode())
    assert store.keys == {"/discoverd/grants/me/a": f"{certificate.serial_number:X}".encode()}
    assert {file.mode for file in files.values()} == {0o440}
    bundle = config.state_dir / "bundle.pem"
    bundle.write_text(files["cert.pem"].content + files["key.pem"].content)
    client_context(str(bundle), str(bundle), files["ca.pem"].content)
    await store_grants.undo("a")
    await store_grants.undo("a")
    await store_grants.undo("never")
    assert store.keys == {}


async def test_failed_revocation_is_retried(grants_and_store: tuple[StoreGrants, FakeStore]) -> None:
    store_grants, store = grants_and_store
    await store_grants.apply(GRANT_SPEC)
    store.is_down = True
    await store_grants.undo("a")
    assert store.keys
    with pytest.raises(Unavailable):
        await store_grants._sweep(lambda: {"a"})
    store.is_down = False
    await store_grants._sweep(lambda: {"a"})  # the job's record may still be active
    assert store.keys == {}


async def test_sweep_revokes_this_hosts_grants_of_inactive_jobs(
    grants_and_store: tuple[StoreGrants, FakeStore],
) -> None:
    store_grants, store = grants_and_store
    store.keys = {"/discoverd/grants/me/alive": b"1", "/discoverd/grants/me/dead": b"2", "/discoverd/grants/it/x": b"3"}
    await store_grants._sweep(lambda: {"alive"})
    assert list(store.keys) == ["/discoverd/grants/me/alive", "/discoverd/grants/it/x"]
    await store_grants.undo("alive")
    assert list(store.keys) == ["/discoverd/grants/it/x"]


async def test_grant_fails_if_the_store_stays_down(
    grants_and_store: tuple[StoreGrants, FakeStore], monkeypatch: pytest.MonkeyPatch
) -> None:
    store_grants, store = grants_and_store
    store.is_down = True
    monkeypatch.setattr(grants, "READY_TIMEOUT_S", 0.0)
    with pytest.raises(Unavailable):
        await store_grants.apply(GRANT_SPEC)


async def test_host_without_a_store_listener_refuses_grants(tmp_path: Path) -> None:
    flags = {"state_dir": str(tmp_path), "run_dir": "/run/x", "discovery_listen": ""}
    assert not load(flags, file=tmp_path / "none").store_url
    with pytest.raises(InvalidSpec):
        await NullGrantIssuer().apply(GRANT_SPEC)
    assert await NullGrantIssuer().apply(msgspec.structs.replace(GRANT_SPEC, store_prefixes=())) == ()


async def test_running_sweep_retries_a_failed_revocation_and_keeps_active_grants(stand_in: StandInNode) -> None:
    async def granted() -> list[str]:
        return [item.key.removeprefix(GRANTS_PREFIX) for item in (await stand_in.store.range(GRANTS_PREFIX)).items]

    for key in ("a/ended", "a/running", "a/stopping", "a2/ended"):
        await stand_in.store.put(GRANTS_PREFIX + key, b"1")
    step, active_ids = await stand_in.enter_closing(StoreGrants(stand_in.config)), {"running", "stopping"}
    stand_in.supervise(lambda supervisor: step.start(supervisor, lambda: active_ids))
    await asyncio.sleep(1)
    stand_in.set_quorum(False)
    await step.undo("stopping")
    await asyncio.sleep(10)
    stand_in.set_quorum(True)
    await asyncio.sleep(4)
    assert await granted() == ["a/running", "a2/ended"]
    active_ids.clear()
    await asyncio.sleep(61)
    assert await granted() == ["a2/ended"]
