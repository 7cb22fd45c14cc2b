"""Fixtures: a git-receive with a blob store and a fake controller, and a git client with no user configuration."""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import asyncssh
import msgspec
import pytest

from buildpack.receive import daemon
from buildpack.receive.pipeline.types import BuildSettings
from controller.blobstore import client as blobstore_client
from controller.blobstore import daemon as blobstore
from controller.model.ssh_keys import SshKey
from discovery.kit import activator
from discovery.wire.http.server import listen_tcp
from tests.buildpack.fakes import FakeController
from tests.buildpack.image_chroot import TIMEOUT_S as TIMEOUT_S
from tests.buildpack.image_chroot import image_chroot, image_server  # noqa: F401 — fixtures
from tests.controller.blobstore.cluster import BlobStoreCluster
from tests.discovery.conftest import running_daemon as discovery_running

BLOBSTORE_KEY = "blobstore-key"
ROUTER_TOKEN = "0123456789abcdef0123456789abcdef"


@dataclass
class GitResult:
    status: int
    text: str


class Git:
    """Runs git in a directory with an isolated environment."""

    def __init__(self, directory: Path, key: Path | None = None) -> None:
        self.directory = directory
        directory.mkdir(parents=True, exist_ok=True)
        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(directory.parent),
            "GIT_CONFIG_NOSYSTEM": "1",
            "GIT_CONFIG_GLOBAL": "/dev/null",
            "GIT_AUTHOR_NAME": "t",
            "GIT_AUTHOR_EMAIL": "t@example.test",
            "GIT_COMMITTER_NAME": "t",
            "GIT_COMMITTER_EMAIL": "t@example.test",
            "GIT_TERMINAL_PROMPT": "0",
        }
        if key is not None:
            options = {
                "IdentitiesOnly": "yes",
                "IdentityAgent": "none",
                "StrictHostKeyChecking": "accept-new",
                "UserKnownHostsFile": directory.parent / "known_hosts",
                "GlobalKnownHostsFile": "/dev/null",
                "BatchMode": "yes",
                "LogLevel": "INFO",
            }
            flags = [f"-o{name}={value}" for name, value in options.items()]
            self.environment["GIT_SSH_COMMAND"] = " ".join(["ssh", "-F", "/dev/null", "-i", str(key), *flags])

    async def start(self, *arguments: str) -> asyncio.subprocess.Process:
        return await asyncio.create_subprocess_exec(
            "git",
            *arguments,
            cwd=self.directory,
            env=self.environment,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            start_new_session=True,
        )

    async def __call__(self, *arguments: str, timeout_s: float = TIMEOUT_S) -> GitResult:
        async with asyncio.timeout(timeout_s):
            process = await self.start(*arguments)
            stdout, _ = await process.communicate()
        assert process.returncode is not None
        return GitResult(process.returncode, stdout.decode())

    async def commit(self, files: dict[str, str], branch: str = "master") -> None:
        if not (self.directory / ".git").exists():
            await self("init", "--quiet", f"--initial-branch={branch}")
        for name, text in files.items():
            path = self.directory / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
            if text.startswith("#!"):
                path.chmod(0o755)
        await self("add", "-A")
        result = await self("commit", "--quiet", "--allow-empty", "-m", "change")
        assert result.status == 0, result.text


@dataclass
class GitTestServer:
    """A running git-receive."""

    port: int
    controller: FakeController
    data_dir: Path
    blobs_dir: Path
    scratch_dir: Path
    blobstore_port: int
    api_port: int = 0

    def url(self, app: str, user: str = "git") -> str:
        return f"ssh://{user}@127.0.0.1:{self.port}/{app}.git"

    def key(self, name: str = "key", *, is_registered: bool = True) -> Path:
        path = self.scratch_dir / name
        if not path.exists():
            key = asyncssh.generate_private_key("ssh-ed25519")
            path.write_bytes(key.export_private_key())
            path.chmod(0o600)
            if is_registered:
                fingerprint = key.get_fingerprint("sha256")
                self.controller.keys[fingerprint] = SshKey(
                    fingerprint=key.get_fingerprint("md5"), sha256=fingerprint, public_key="", comment="tester"
                )
        return path

    def fingerprint(self, name: str = "key") -> str:
        return asyncssh.read_private_key(self.key(name)).get_fingerprint("sha256")

    def restrict_key(self, name: str, *app_ids: str) -> None:
        """Restrict a key to these apps."""
        key = self.controller.keys[self.fingerprint(name)]
        self.controller.keys[key.sha256] = msgspec.structs.replace(key, apps=app_ids)

    def git(self, name: str = "work", key: str = "key") -> Git:
        return Git(self.scratch_dir / "home" / name, self.key(key))

    def temporary_blobs(self) -> list[str]:
        return sorted(path.name for name in ("temp", "incoming") for path in (self.blobs_dir / name).iterdir())


@pytest.fixture
def host_key() -> str:
    return asyncssh.generate_private_key("ssh-ed25519").export_private_key().decode()


@pytest.fixture
def work_dir(tmp_path: Path) -> Path:
    directory = tmp_path / "work"
    directory.mkdir()
    return directory


@dataclass
class GitTestCluster:
    """The services that git-receive needs besides the blob store: a controller and the discovery store."""

    controller: FakeController
    controller_port: int
    store_url: str
    host_key: str

    def settings(self, blobstore_url: str, data_dir: Path) -> daemon.ReceiveSettings:
        return daemon.ReceiveSettings(
            idle_timeout_s=math.inf,
            host_keys=self.host_key,
            controller_url=f"http://127.0.0.1:{self.controller_port}",
            controller_key="key",
            api_keys=("key",),
            blobstore_url=blobstore_url,
            blobstore_key=BLOBSTORE_KEY,
            store_url=self.store_url,
            data_dir=data_dir,
            reserve_bytes=1024,
            builds_max=3,
            router_token=ROUTER_TOKEN,
            build=BuildSettings(build_artifact="build", stack_artifact="stack"),
        )


@pytest.fixture
async def cluster(tmp_path: Path, host_key: str) -> AsyncIterator[GitTestCluster]:
    controller, socket_path = FakeController(tmp_path / "jobs"), tmp_path / "d.sock"
    async with (
        asyncio.TaskGroup() as controller.tasks,
        discovery_running(tmp_path / "store", socket_path),
        listen_tcp(controller.application(), "127.0.0.1", 0) as port,
    ):
        yield GitTestCluster(controller, port, f"unix://{socket_path}", host_key)
        for id in controller.jobs:
            controller.kill(id)


@pytest.fixture
def _frequent_cleanup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(daemon, "CLEANUP_INTERVAL_S", 0.1)


@pytest.fixture
async def server(tmp_path: Path, cluster: GitTestCluster) -> AsyncIterator[GitTestServer]:
    env = {"BLOBSTORE_KEY": BLOBSTORE_KEY, "BLOBSTORE_DATA": str(tmp_path / "blobs"), "BLOBSTORE_RESERVE_MIB": "1"}
    async with blobstore.running(env, "127.0.0.1") as blobstore_port:
        settings = cluster.settings(f"http://127.0.0.1:{blobstore_port}", tmp_path / "repos")
        api_listener = activator.listen("127.0.0.1", 0)
        api_port = api_listener.getsockname()[1]
        async with daemon.running(settings, activator.listen("127.0.0.1", 0), api_listener=api_listener) as port:
            yield GitTestServer(
                port, cluster.controller, settings.data_dir, tmp_path / "blobs", tmp_path, blobstore_port, api_port
            )


@pytest.fixture
async def stores(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[BlobStoreCluster]:
    stores = BlobStoreCluster(tmp_path)
    monkeypatch.setattr(blobstore_client, "resolve", stores.resolve)
    yield stores
    await stores.close()
