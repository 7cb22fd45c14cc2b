"""A multi-node lab: machines on one bridge, packet filters between them, and a cached base image."""

from __future__ import annotations

import json
import os
import shutil
import tempfile
from collections.abc import Iterable
from pathlib import Path

from hostd.types.images import HostImage
from vagrant.lab.machine import MACHINE_NAMES, Machine, cut_power
from vagrant.lab.sandbox import (
    ROOT,
    allocate_uplink,
    connect_namespace,
    enable_nat,
    entered_namespace,
    masquerade,
    release_uplink,
    sh,
)

HIDDEN_DIRS = ("etc/hostd", "opt/hostd", "root", "usr/local/bin", "var/lib/hostd")
"""Host directories whose contents are hidden from the machines."""
HOST_CACHE_DIR = "var/cache/hostd"
"""The host's image cache. It is hidden only from machines that simulate a fresh OS installation."""
BASE_IMAGE = Path("/", HOST_CACHE_DIR, "machine.img")
RAFT_PORT = 4001
PRIVATE_SUBNET_PREFIX = "198.19.0"
PACKAGE_CONFIG_FILES = ("root/.config/pip/pip.conf", "root/.npmrc")
COPY_INSTALLATION_SCRIPT = """
mount -o loop "$1" /mnt
cp -a "$2/opt/hostd" /mnt/files/opt/
cp -a "$2/var/lib/hostd/images" /mnt/
rm /mnt/images/index.json # a joining machine must use the cluster's images, but can reuse these layers
for marker in "$2"/var/lib/hostd/layers/*.ready; do # layers without a marker are still being unpacked
    cp -a "${marker%.ready}" /mnt/layers/
    printf synced >"/mnt/layers/${marker##*/}"
done
umount /mnt
"""


class Lab:
    """A set of machines on one bridge. `directory` holds their disks and exists as long as the lab does."""

    def __init__(self, directory: Path = ROOT / ".venv/lab", *, memory_bytes: int = 0) -> None:
        self.directory = directory
        self.memory_bytes = memory_bytes
        """The size of each new machine, or 0 for no limit."""

    @property
    def number(self) -> int:
        return int((self.directory / "number").read_text())

    @property
    def switch(self) -> str:
        """Return the name of the network namespace that holds this lab's bridge."""
        return f"hte-{self.directory.stat().st_ino}"

    @property
    def subnet_prefix(self) -> str:
        """Return the first three octets of the lab's addresses."""
        return PRIVATE_SUBNET_PREFIX if (self.directory / "private").exists() else f"198.18.{self.number}"

    @property
    def gateway(self) -> str:
        """Return the address at which the machines reach the servers that a test or benchmark starts."""
        return f"{self.subnet_prefix}.1"

    @property
    def gateway_netns(self) -> str:
        """Return the name of the network namespace that has the gateway's address, in a private lab."""
        return f"{self.switch}-gateway"

    def machine(self, name: str) -> Machine:
        """Return the machine with this name, whether or not it has a disk yet."""
        return Machine(name, self.directory / name, self.number, self.switch, self.subnet_prefix)

    def machines(self) -> list[Machine]:
        """Return all machines, on or off."""
        return [self.machine(name) for name in MACHINE_NAMES if (self.directory / name).exists()]

    def __getitem__(self, name: str) -> Machine:
        by_name = {machine.name: machine for machine in self.machines()}
        assert name.lower() in by_name, f"no machine named {name}; available: {' '.join(by_name) or 'none'}"
        return by_name[name.lower()]

    def open(self) -> None:
        """Create the bridge and its NAT connection to the external network. The host can reach the machines."""
        self._create_switch()
        number = allocate_uplink("type", "veth", "peer", "name", "outside", "netns", self.switch)
        (self.directory / "number").write_text(str(number))
        self._connect_gateway(f"hte{number}o")
        enable_nat(number)

    def open_private(self) -> None:
        """Like `open`, but the machines can be reached only from the namespace `gateway_netns`.

        All private labs use the same addresses, so the disks of a cluster can be copied from one to another.
        """
        self._create_switch()
        (self.directory / "private").touch()
        sh("ip", "netns", "add", self.gateway_netns)
        (self.directory / "number").write_text(str(connect_namespace(self.gateway_netns)))
        with entered_namespace(self.gateway_netns):
            sh("ip", "link", "add", "lab", "type", "veth", "peer", "name", "outside", "netns", self.switch)
            self._connect_gateway("lab")
            Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
            masquerade("lab", f"{PRIVATE_SUBNET_PREFIX}.0/24")

    def _create_switch(self) -> None:
        self.directory.mkdir(parents=True)
        sh("ip", "netns", "add", self.switch)
        sh("ip", "-n", self.switch, "link", "add", "bridge", "up", "type", "bridge")
        self.nft("add table bridge lab")
        self.nft("add chain bridge lab cut { type filter hook forward priority 0 ; }")

    def _connect_gateway(self, link: str) -> None:
        """Bring up the veth pair that has `link` at one end and the switch's port `outside` at the other."""
        sh("ip", "addr", "add", f"{self.gateway}/24", "dev", link)
        sh("ip", "link", "set", link, "up")
        sh("ip", "-n", self.switch, "link", "set", "outside", "master", "bridge", "up")

    def close(self) -> None:
        """Remove the lab, if it exists."""
        if (self.directory / "number").exists():
            cut_power(self.machines())
            release_uplink(self.number)
            sh("ip", "netns", "del", self.switch)
            if (self.directory / "private").exists():
                sh("ip", "netns", "del", self.gateway_netns)
        shutil.rmtree(self.directory, ignore_errors=True)

    def nft(self, command: str) -> None:
        """Run an nft command on the switch. Chain `cut` of table `bridge lab` sees all traffic between machines."""
        sh("ip", "netns", "exec", self.switch, "nft", command)

    def add(self, *, is_empty: bool = False, name: str = "") -> Machine:
        """Create and boot a machine. An empty one has no installed code and no images."""
        name = name or next(name for name in MACHINE_NAMES if not (self.directory / name).exists())
        machine = self.machine(name)
        base_image = BASE_IMAGE
        if not base_image.exists() or is_empty:
            base_image = self.directory / "empty.img"
            create_base_image(base_image, hidden_dirs=(*HIDDEN_DIRS, HOST_CACHE_DIR) if is_empty else HIDDEN_DIRS)
        machine.create_disk(base_image, memory_bytes=self.memory_bytes)
        machine.power_on()
        return machine

    def add_node(self, *, is_empty: bool = False) -> Machine:
        """Add a node as an operator would: the first with `make up`, the others with the command from `hostd token`."""
        first_machine, machine = next(iter(self.machines()), None), self.add(is_empty=is_empty)
        if first_machine is None:
            assert machine.shell("make", "--no-print-directory", "up") == 0, "make up failed"
            cache_base_image(machine)
        else:
            join_command = json.loads(first_machine.run("hostd", "token", "--json"))["command"]
            assert machine.shell("sh", "-c", join_command) == 0, f"{machine.name} failed to join"
        return machine

    def rebuild(self, name: str) -> Machine:
        """Replace a machine with a fresh one that has the same host name and original address, but is not a node."""
        self.remove(self[name])
        return self.add(name=name)

    def remove(self, *machines: Machine) -> None:
        """Cut the power of these machines at once, and delete their disks."""
        cut_power(machines)
        for machine in machines:
            shutil.rmtree(machine.directory)

    def cut_store(self, name: str) -> None:
        """Drop the Raft traffic to and from a machine, and nothing else, until `heal`."""
        for direction in ("iifname", "oifname"):
            for port_field in ("sport", "dport"):
                self.nft(f"add rule bridge lab cut {direction} {self[name].link} tcp {port_field} {RAFT_PORT} drop")

    def cut(self, sender: str, receiver: str, *, is_one_way: bool = False) -> None:
        """Drop all packets between two machines, or only those from `sender` to `receiver`."""
        directions = [(sender, receiver)] if is_one_way else [(sender, receiver), (receiver, sender)]
        for source, destination in directions:
            ports = f"iifname {self[source].link} oifname {self[destination].link}"
            self.nft(f"add rule bridge lab cut {ports} drop")

    def allow_only(self, *ports: str) -> None:
        """Drop IP traffic between machines, except on the given ports, such as `udp 51820`."""
        for port in ports:
            protocol, number = port.split()
            for port_field in ("dport", "sport"):
                self.nft(f"add rule bridge lab cut {protocol} {port_field} {number} accept")
        self.nft("add rule bridge lab cut iifname != outside oifname != outside ether type ip drop")

    def heal(self) -> None:
        """Remove all packet filters."""
        self.nft("flush chain bridge lab cut")


def create_base_image(image: Path, *, hidden_dirs: Iterable[str] = HIDDEN_DIRS, node: Machine | None = None) -> None:
    """Create the machines' base image: opaque directories that hide the host's, and `node`'s installation."""
    with tempfile.TemporaryDirectory(dir=image.parent, prefix="lab-") as directory:
        temporary_image, tree = Path(directory) / "img", Path(directory) / "base"
        for name in hidden_dirs:
            (tree / "files" / name).mkdir(parents=True)
            os.setxattr(tree / "files" / name, "trusted.overlay.opaque", b"y")
        for name in ("images", "layers"):
            (tree / name).mkdir()
        for name in PACKAGE_CONFIG_FILES:
            if Path("/", name).exists():
                (tree / "files" / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(Path("/", name), tree / "files" / name)
        sh("truncate", "-s", "16G", str(temporary_image))
        sh("mkfs.ext4", "-q", "-O", "^has_journal", "-d", str(tree), str(temporary_image))
        if node:
            sh(
                "unshare",
                "--mount",
                "sh",
                "-euc",
                COPY_INSTALLATION_SCRIPT,
                "sh",
                str(temporary_image),
                f"/proc/{node.pid}/root",
                timeout_s=300,
            )
        temporary_image.replace(image)


def cache_base_image(node: Machine) -> None:
    """Cache the node's installed code, images and unpacked layers for new machines, unless the cache is current."""
    stack_digest = node.request("api/hostd.sock", "/images/stack", HostImage).digest
    stamp_file = BASE_IMAGE.with_suffix(".txt")
    stamp = f"{stack_digest}\n{node.run('readlink', '/opt/hostd/venv/libraries')}"
    if not BASE_IMAGE.exists() or not stamp_file.exists() or stamp_file.read_text() != stamp:
        create_base_image(BASE_IMAGE, node=node)
        stamp_file.write_text(stamp)
