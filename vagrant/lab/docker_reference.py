"""A real Docker with BuildKit, as the reference that tests and benchmarks compare hostd with. Requires root.

    with open_docker(mirror=registry.address) as docker:
        checkout = docker.directory / "app"  # Docker sees only the files in this directory.
        ...
        docker.run("build", "--network=host", "--tag=app", ".", cwd=checkout)

It is the newest `docker.io` that Debian has. The packages are only unpacked, and never installed on this machine.
dockerd runs in that tree, with mount, PID and network namespaces of its own, so that nothing outlives it. It has no
bridge. Builds and containers therefore need `--network=host`, and a container then listens on `docker.address`.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from rootfs.build import sources
from vagrant.lab.debian import CACHE_DIR
from vagrant.lab.sandbox import COMMAND_TIMEOUT_S, ProcessResult, connect_namespace, release_uplink, sh

SUITE = "unstable"
_PACKAGES = ("docker.io", "docker-cli", "docker-buildx", "git", "xz-utils", "busybox")
_START_TIMEOUT_S = 120.0
_UNPACK_TIMEOUT_S = 900.0
_PATH = "/usr/sbin:/usr/bin"
# $1 is the unpacked tree, and $2 the working directory. The overlay keeps dockerd from changing the cached tree.
_START_SCRIPT = """set -e
cd "$2"
mkdir upper work root
mount -t overlay docker -o "lowerdir=$1,upperdir=upper,workdir=work" root
for directory in proc sys dev run tmp old etc/ssl/certs "$2"; do mkdir -p "root/$directory"; done
ln -sfn ../run root/var/run
for link in bin sbin lib lib64; do [ -e "root/$link" ] || ln -s "usr/$link" "root/$link"; done
cp /etc/resolv.conf /etc/hosts /etc/passwd /etc/group root/etc/
cp /etc/ssl/certs/ca-certificates.crt root/etc/ssl/certs/
mount -t proc proc root/proc
mount --rbind /sys root/sys
mount --rbind /dev root/dev
mount --bind "$2" "root/$2"
cd root
pivot_root . old
/usr/bin/busybox umount -l /old
exec /usr/sbin/dockerd --config-file="$2/daemon.json"
"""


@dataclass(frozen=True)
class DockerReference:
    """A running dockerd. `directory` has the same path inside and outside of its namespaces."""

    directory: Path
    address: str
    _pid: int

    def try_run(
        self,
        *arguments: str,
        cwd: Path | None = None,
        environment: Mapping[str, str] | None = None,
        timeout_s: float = COMMAND_TIMEOUT_S,
    ) -> ProcessResult:
        """Run `docker` with the arguments. `cwd` and all paths must be in `directory`."""
        enter = ["nsenter", f"--target={self._pid}", "--mount", "--net", "--pid", f"--wdns={cwd or self.directory}"]
        result = subprocess.run(
            [*enter, "/usr/bin/docker", *arguments],
            env={"PATH": _PATH, "HOME": "/tmp", **(environment or {})},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=timeout_s,
            check=False,
        )
        return ProcessResult(result.returncode, result.stdout, result.stderr)

    def run(self, *arguments: str, cwd: Path | None = None) -> str:
        """Run `docker`, and return its standard output. Raises `AssertionError` if it fails."""
        result = self.try_run(*arguments, cwd=cwd)
        assert result.status == 0, f"docker {' '.join(arguments)}: {result.status}\n{result.text}"
        return result.out


@contextlib.contextmanager
def open_docker(*, mirror: str = "") -> Iterator[DockerReference]:
    """Start dockerd without any images. `mirror` is the `HOST:PORT` of a lab registry that replaces Docker Hub."""
    tree = _unpacked_tree()
    name = f"hostd-docker-{os.getpid()}"
    with contextlib.ExitStack() as stack:
        directory = Path(tempfile.mkdtemp(prefix=f"{name}-", dir="/var/tmp"))
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        stack.callback(remove_cgroups, name)
        sh("ip", "netns", "add", name)
        stack.callback(sh, "ip", "netns", "del", name, check=False)
        uplink = connect_namespace(name)
        stack.callback(release_uplink, uplink)

        (directory / "daemon.json").write_text(json.dumps(_daemon_settings(directory, name, mirror)))
        command = [
            *("nsenter", f"--net=/run/netns/{name}", "setpriv", "--pdeathsig=KILL"),
            *("unshare", "--mount", "--pid", "--fork", "--kill-child", "--propagation=private"),
            *("sh", "-c", _START_SCRIPT, "sh", str(tree), str(directory)),
        ]
        log = stack.enter_context((directory / "dockerd.log").open("wb"))
        process = subprocess.Popen(command, env={"PATH": _PATH}, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        stack.enter_context(process)
        stack.callback(process.kill)  # That kills the first process of the PID namespace, and thus all others.
        pid = _wait_until_ready(process, directory / "dockerd.log")
        yield DockerReference(directory, f"198.18.{uplink}.2", pid)


def _daemon_settings(directory: Path, cgroup: str, mirror: str) -> dict[str, object]:
    """Return the content of daemon.json (dockerd(8))."""
    return {
        "data-root": f"{directory}/data",
        "cgroup-parent": f"/{cgroup}",
        "bridge": "none",
        "iptables": False,
        "ip6tables": False,
        "ip-forward": False,
        "insecure-registries": ["198.18.0.0/16"],
        "registry-mirrors": [f"http://{mirror}"] if mirror else [],
    }


def _wait_until_ready(wrapper: subprocess.Popen[bytes], log_file: Path) -> int:
    """Wait until dockerd accepts requests, and return its pid."""
    deadline_s = time.monotonic() + _START_TIMEOUT_S
    while wrapper.poll() is None and time.monotonic() < deadline_s:
        if b"API listen on" in log_file.read_bytes():
            return int(Path(f"/proc/{wrapper.pid}/task/{wrapper.pid}/children").read_text())
        time.sleep(0.1)
    raise AssertionError(f"dockerd did not start:\n{log_file.read_text(errors='replace')[-3000:]}")


def _unpacked_tree() -> Path:
    """Return the directory with Docker and its libraries, and download them if they are not cached."""
    tree = CACHE_DIR / f"docker-{SUITE}"
    CACHE_DIR.mkdir(parents=True, exist_ok=True)
    with tree.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if tree.exists():
            return tree
        archive = sources.suite_sources(sources.codename())[0].uri
        with tempfile.TemporaryDirectory(dir=CACHE_DIR) as scratch:
            sh(
                *("mmdebstrap", "--quiet", "--variant=extract", f"--include={','.join(_PACKAGES)}"),
                f"--keyring={sources.KEYRING_DIR}",
                # This suite's index expires after a week, so a package cache may only have an expired one.
                # Its signature is still verified, and these programs see nothing but test cases.
                '--aptopt=Acquire::Check-Valid-Until "false"',
                *(f"--aptopt={option}" for option in sources.apt_options()),
                *(SUITE, f"{scratch}/root", f"deb {archive} {SUITE} main"),
                timeout_s=_UNPACK_TIMEOUT_S,
            )
            Path(scratch, "root").rename(tree)
    return tree


def remove_cgroups(name: str) -> None:
    """Remove an engine's cgroup tree from every hierarchy. Its processes must already have been killed."""
    deadline_s = time.monotonic() + 20
    while roots := [path for pattern in (name, f"*/{name}") for path in Path("/sys/fs/cgroup").glob(pattern)]:
        for root in roots:
            for path, _, _ in os.walk(root, topdown=False):
                with contextlib.suppress(OSError):  # the kernel has not released the last process yet
                    Path(path).rmdir()
        if time.monotonic() > deadline_s:
            return  # the runner reports the leak
        time.sleep(0.02)
