"""A sandbox for `make up`: a network namespace with outbound access, and private paths.

`make up` runs in it unchanged. Environment variables give it separate files, bridge, cgroups and firewall rules, so it
does not affect a node that runs on the host.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from netns import syscalls

ROOT = Path(__file__).parent.parent.parent
COMMAND_TIMEOUT_S = 600.0


def sh(*command: str, check: bool = True, timeout_s: float = 60.0) -> str:
    result = subprocess.run(command, capture_output=True, text=True, timeout=timeout_s)
    if check and result.returncode:
        raise AssertionError(f"{' '.join(command)}: {result.returncode}\n{result.stdout}{result.stderr}")
    return result.stdout


@dataclass(frozen=True)
class ProcessResult:
    """The result of a finished command. `text` is standard output followed by standard error."""

    status: int
    out: str
    err: str

    @property
    def text(self) -> str:
        return self.out + self.err


def proxy_environment() -> dict[str, str]:
    """Return the host's proxy and CA variables, which are needed to reach package repositories."""
    names = {"SSL_CERT_FILE", "PIP_CERT", "REQUESTS_CA_BUNDLE", "npm_config_registry", "NPM_CONFIG_REGISTRY"}
    return {k: v for k, v in os.environ.items() if k in names or k.endswith("_CERTS") or k.lower().endswith("_proxy")}


class Sandbox:
    """Runs commands in the sandbox's network namespace, with its environment."""

    def __init__(self, name: str, index: int, directory: Path) -> None:
        self.name = name
        self.directory = directory
        self.host_ip = f"198.18.{index}.2"
        self.gateway = f"198.18.{index}.1"
        self.index = index
        self.home = directory / "home"
        self.home.mkdir(exist_ok=True)
        self.bin_dir = directory / "bin"
        self.state_dir = directory / "state"
        self.up_log = directory / "up.log"
        self.run_dir = Path(f"/run/{name}")
        self.environment = {
            "PATH": f"{self.bin_dir}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": str(self.home),
            "LANG": "C.UTF-8",
            "TERM": "xterm",
            "HOSTD_CONFIG": str(directory / "hostd.toml"),
            "HOSTD_PREFIX": str(directory / "opt"),
            "HOSTD_BIN_DIR": str(self.bin_dir),
            "HOSTD_UP_LOG": str(self.up_log),
            "HOSTD_NO_SYSTEMD": "1",
            "HOSTD_IS_SUPERVISED": "false",  # a daemon that a test kills must stay dead
            "HOSTD_STATE_DIR": str(self.state_dir),
            "HOSTD_RUN_DIR": str(self.run_dir),
            "HOSTD_BRIDGE": f"hte{index}",
            "HOSTD_NAT_NAME": f"hostd_e2e_{index}",
            "HOSTD_CGROUP_PARENT": name,
            "HOSTD_HOST_ID": "lab",
            "GIT_CONFIG_GLOBAL": str(self.home / ".gitconfig"),
            "GIT_SSH_COMMAND": f"ssh -F {self.home}/.ssh/config",
            **proxy_environment(),
        }

    def start(
        self, *command: str, cwd: Path | None = None, environment: Mapping[str, str] | None = None, **options: object
    ) -> subprocess.Popen[str]:
        nsenter_command = ["nsenter", f"--net=/run/netns/{self.name}", "--", *command]
        env = {**self.environment, **(environment or {})}
        return subprocess.Popen(nsenter_command, cwd=cwd or self.directory, env=env, text=True, **options)  # type: ignore[call-overload, no-any-return]

    def try_run(
        self,
        *command: str,
        cwd: Path | None = None,
        environment: Mapping[str, str] | None = None,
        stdin: str = "",
        timeout_s: float = COMMAND_TIMEOUT_S,
    ) -> ProcessResult:
        process = self.start(
            *command,
            cwd=cwd,
            environment=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        try:
            out, err = process.communicate(stdin, timeout=timeout_s)
        except subprocess.TimeoutExpired:
            process.kill()
            out, err = process.communicate(timeout=10)  # its children may keep the pipes open
            raise AssertionError(f"{' '.join(command)}: timed out after {timeout_s:g} s\n{out}{err}") from None
        print(f"$ {' '.join(command)}\n{out}{err}", file=sys.stderr)
        return ProcessResult(process.returncode, out, err)

    def run(self, *command: str, **options: object) -> ProcessResult:
        result = self.try_run(*command, **options)  # type: ignore[arg-type]
        assert result.status == 0, f"{' '.join(command)}: {result.status}\n{result.text}"
        return result

    def make(self, target: str, **environment: str) -> ProcessResult:
        return self.try_run("make", "-C", str(ROOT), "--no-print-directory", target, environment=environment)

    def stop(self) -> None:
        """Stop the node, and remove everything but the network namespace and `directory`."""
        if (self.bin_dir / "hostd").exists():
            self.try_run("hostd", "down")
        release_uplink(self.index)
        shutil.rmtree(self.run_dir, ignore_errors=True)
        Path(f"{self.run_dir}.lock").unlink(missing_ok=True)

    def curl(self, host: str, path: str = "/", *options: str) -> ProcessResult:
        url = f"http://{self.host_ip}{path}"
        return self.try_run("curl", "-sS", "-m", "20", "-H", f"Host: {host}", *options, url)

    def http_status(self, host: str, path: str = "/") -> int:
        return int(self.curl(host, path, "-o", "/dev/null", "-w", "%{http_code}").out or 0)


def network_state(netns: str = "") -> dict[str, str]:
    """Return the links, addresses, routes, firewall rules and listeners of a network namespace, or of the host."""
    nsenter = ["nsenter", f"--net=/run/netns/{netns}", "--"] if netns else []
    state = {"link": sh(*nsenter, "ip", "-br", "link"), "addr": sh(*nsenter, "ip", "-br", "addr")}
    state["route"] = sh(*nsenter, "ip", "route")
    state["nft"] = sh(*nsenter, "nft", "list", "ruleset")
    for variant in ("legacy", "nft"):
        for table in ("filter", "nat", "mangle"):
            state[f"iptables-{variant} {table}"] = sh(*nsenter, f"iptables-{variant}", "-t", table, "-S", check=False)
    listening = sh(*nsenter, "ss", "-Hltnu")
    state["listening"] = "\n".join(sorted(" ".join(line.split()[:5]) for line in listening.splitlines()))
    return state


def cgroups() -> list[Path]:
    """Return all cgroups. Unlike `glob`, this tolerates concurrent removal."""
    return [Path(path) for path, _, _ in os.walk("/sys/fs/cgroup")]


def host_state(markers: Sequence[str]) -> dict[str, str]:
    """Return the host's network namespaces and mounts, hostd's cgroups, and the processes that match `markers`."""

    def without_other_labs(text: str) -> str:
        """Drop the lines of other tests and labs, which start and stop at any time on a shared host.

        They are recognized by their names, or by a mount point in a temporary directory or in the image cache.
        """
        other_labs = re.compile(r"hostd[-_](?:e2e|test|bench)[-_]|\bhte[-\d]|^\S+ /(?:tmp|var/tmp|var/cache/hostd)/")

        def is_relevant(line: str) -> bool:
            return any(marker in line for marker in markers) or not other_labs.search(line)

        return "\n".join(sorted(line for line in text.splitlines() if is_relevant(line)))

    own_cgroups = [path for path in map(str, cgroups()) if any(name in path for name in ("hostd", *markers))]
    processes = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit() and int(entry.name) != os.getpid():
            try:
                cmdline_and_environ = (entry / "cmdline").read_bytes() + (entry / "environ").read_bytes()
            except OSError:
                continue
            if any(marker.encode() in cmdline_and_environ for marker in markers):
                processes.append(cmdline_and_environ[:300].replace(b"\0", b" ").decode("utf-8", "replace"))
    return {
        "netns": without_other_labs("\n".join(line.split()[0] for line in sh("ip", "netns").splitlines())),
        "mounts": without_other_labs(Path("/proc/mounts").read_text()),
        "cgroups": without_other_labs("\n".join(own_cgroups)),
        "processes": "\n".join(sorted(processes)),
    }


def allocate_uplink(*link: str) -> int:
    """Create a lab's uplink with the lowest free number, and return the number. Concurrent calls are safe.

    `link` holds the arguments of `ip link add` after the name. The lab's subnet is 198.18.NUMBER.0/24.
    """
    for number in range(1, 64):
        result = subprocess.run(["ip", "link", "add", f"hte{number}o", *link], capture_output=True, text=True)
        if result.returncode == 0:
            return number
    raise AssertionError(f"all lab numbers are in use: {result.stderr}")


def connect_namespace(netns: str) -> int:
    """Give a network namespace outbound access, and return the number of its uplink. `release_uplink` undoes it.

    The namespace gets the address 198.18.NUMBER.2, and the host 198.18.NUMBER.1.
    """
    number = allocate_uplink("type", "veth", "peer", "name", "eth0", "netns", netns)
    try:
        for command in (
            f"addr add 198.18.{number}.1/30 dev hte{number}o",
            f"link set hte{number}o up",
            f"-n {netns} addr add 198.18.{number}.2/30 dev eth0",
            f"-n {netns} link set eth0 up",
            f"-n {netns} link set lo up",
            f"-n {netns} route add default via 198.18.{number}.1",
        ):
            sh("ip", *command.split())
        enable_nat(number)
    except BaseException:
        release_uplink(number)
        raise
    return number


@contextmanager
def entered_namespace(netns: str) -> Iterator[None]:
    """Move this thread into a network namespace. Its new sockets, threads and children stay there (setns(2))."""
    with Path("/proc/thread-self/ns/net").open() as original, Path("/run/netns", netns).open() as target:
        syscalls.setns(target.fileno(), syscalls.CLONE_NEWNET)
        try:
            yield
        finally:
            syscalls.setns(original.fileno(), syscalls.CLONE_NEWNET)


_IP_FORWARD_FILE, _IP_FORWARD_BACKUP = Path("/proc/sys/net/ipv4/ip_forward"), Path("/run/hostd-e2e-forward")


def enable_nat(number: int) -> None:
    """Enable forwarding and NAT for a lab's subnet."""
    # Only the first lab saves the original value.
    with suppress(FileExistsError), _IP_FORWARD_BACKUP.open("x") as file:
        file.write(_IP_FORWARD_FILE.read_text())
    _IP_FORWARD_FILE.write_text("1")
    masquerade(f"hte{number}o", f"198.18.{number}.0/24")


def masquerade(table: str, addresses: str) -> None:
    """Create an nftables table that translates the source of the packets that leave a subnet."""
    sh("nft", f"add table ip {table}")
    sh("nft", f"add chain ip {table} post {{ type nat hook postrouting priority 100 ; }}")
    sh("nft", f"add rule ip {table} post ip saddr {addresses} ip daddr != {addresses} masquerade")


def release_uplink(number: int) -> None:
    """Undo `enable_nat` and `allocate_uplink`, even if they did not complete."""
    sh("nft", f"delete table ip hte{number}o", check=False)
    sh("ip", "link", "del", f"hte{number}o", check=False)
    # Only the last lab restores the original value.
    if not list(Path("/sys/class/net").glob("hte*o")) and _IP_FORWARD_BACKUP.exists():
        _IP_FORWARD_FILE.write_text(_IP_FORWARD_BACKUP.read_text())
        _IP_FORWARD_BACKUP.unlink()


@contextmanager
def open_sandbox(suffix: str = "") -> Iterator[Sandbox]:
    """Create a sandbox and remove it on exit. A second one in the same process needs a `suffix`."""
    name = f"hostd-e2e-{os.getpid()}{suffix}"
    sh("ip", "netns", "add", name)
    directory = Path(tempfile.mkdtemp(prefix=f"{name}-", dir="/var/tmp"))
    sandbox: Sandbox | None = None
    try:
        sandbox = Sandbox(name, connect_namespace(name), directory)
        yield sandbox
    finally:
        if sandbox is not None:
            sandbox.stop()
        sh("ip", "netns", "del", name, check=False)
        shutil.rmtree(directory, ignore_errors=True)
