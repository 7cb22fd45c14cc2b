"""A lab: machines on one bridge, packets that are dropped between them, and what a new machine need not make again."""

from __future__ import annotations

import json
import os
import shutil
import tempfile
from collections.abc import Iterable
from pathlib import Path

from hostd.types import HostImage
from vagrant.lab.machine import NAMES, Machine, cut_power
from vagrant.lab.sandbox import ROOT, give_number_back, let_out, sh, take_number

OWN = ("etc/hostd", "opt/hostd", "root", "usr/local/bin", "var/lib/hostd")
"""Folders of which a machine sees nothing that is in ours."""
CACHE = "var/cache/hostd"
"""Ours has images, which only a machine that is as empty as a new server must not see."""
RAFT_PORT = 4001
PIP_SETTINGS = "root/.config/pip/pip.conf"
COPY = """
mount -o loop "$1" /mnt
cp -a "$2/opt/hostd" /mnt/files/opt/
cp -a "$2/var/lib/hostd/images" /mnt/
rm /mnt/images/index.json # a machine that joins takes the images of that cluster, though most of their layers are here
for note in "$2"/var/lib/hostd/layers/*.ready; do # others are being unpacked
    cp -a "${note%.ready}" /mnt/layers/
    printf synced >"/mnt/layers/${note##*/}"
done
umount /mnt
"""


class Lab:
    """Its folder has the machines' disks, and is there as long as the lab is."""

    def __init__(self, folder: Path = ROOT / ".venv/lab") -> None:
        self.folder = folder

    @property
    def number(self) -> int:
        return int((self.folder / "number").read_text())

    @property
    def switch(self) -> str:
        """Return the name of the network namespace where the machines' cables end, apart from those of other labs."""
        return f"hte-{self.folder.stat().st_ino}"

    def machines(self) -> list[Machine]:
        """Return all machines, on or off."""
        return [
            Machine(name, self.folder / name, self.number, self.switch)
            for name in NAMES
            if (self.folder / name).exists()
        ]

    def __getitem__(self, name: str) -> Machine:
        found = {machine.name: machine for machine in self.machines()}
        assert name.lower() in found, f"there is no machine {name}; there are: {' '.join(found) or 'none'}"
        return found[name.lower()]

    def open(self) -> None:
        """Make the switch and the way out."""
        self.folder.mkdir(parents=True)
        sh("ip", "netns", "add", self.switch)
        number = take_number("type", "veth", "peer", "name", "outside", "netns", self.switch)
        (self.folder / "number").write_text(str(number))
        sh("ip", "addr", "add", f"198.18.{number}.1/24", "dev", f"hte{number}o")
        sh("ip", "link", "set", f"hte{number}o", "up")
        sh("ip", "-n", self.switch, "link", "add", "bridge", "up", "type", "bridge")
        sh("ip", "-n", self.switch, "link", "set", "outside", "master", "bridge", "up")
        self.nft("add table bridge lab")
        self.nft("add chain bridge lab cut { type filter hook forward priority 0 ; }")
        let_out(number)

    def close(self) -> None:
        """Leave nothing of it; a lab that is not there is fine."""
        if (self.folder / "number").exists():
            cut_power(self.machines())
            give_number_back(self.number)
            sh("ip", "netns", "del", self.switch)
        shutil.rmtree(self.folder, ignore_errors=True)

    def nft(self, command: str) -> None:
        """Change what the switch does to packets: chain `cut` of table `bridge lab` sees all between machines."""
        sh("ip", "netns", "exec", self.switch, "nft", command)

    def add(self, *, is_empty: bool = False, name: str = "") -> Machine:
        """Make and boot one more machine; an empty one has no program and no images, as a new server."""
        name = name or next(name for name in NAMES if not (self.folder / name).exists())
        machine = Machine(name, self.folder / name, self.number, self.switch)
        known = Path("/", CACHE, "machine.img")
        if not known.exists() or is_empty:
            known = self.folder / "empty.img"
            make_begin(known, own=(*OWN, CACHE) if is_empty else OWN)
        machine.make(known)
        machine.power_on()
        return machine

    def add_node(self, *, is_empty: bool = False) -> Machine:
        """Make one more node of the cluster as a user would: by `make up`, or by the line that another one prints."""
        first, machine = next(iter(self.machines()), None), self.add(is_empty=is_empty)
        if first is None:
            assert machine.shell("make", "--no-print-directory", "up") == 0, "there is no cluster"
            keep_ready(machine)
        else:
            line = json.loads(first.run("hostd", "token", "--json"))["line"]
            assert machine.shell("sh", "-c", line) == 0, f"{machine.name} has not joined"
        return machine

    def rebuild(self, name: str) -> Machine:
        """Replace a machine with a fresh one that has its host name and its first address, and is not a node."""
        cut_power([self[name]])
        shutil.rmtree(self[name].folder)
        return self.add(name=name)

    def cut_store(self, name: str) -> None:
        """Drop the Raft traffic to and from a machine, and nothing else, until `heal`."""
        for direction in ("iifname", "oifname"):
            for end in ("sport", "dport"):
                self.nft(f"add rule bridge lab cut {direction} {self[name].link} tcp {end} {RAFT_PORT} drop")

    def cut(self, sender: str, receiver: str, *, is_one_way: bool = False) -> None:
        """Drop every packet between two machines, or those from the first to the second alone."""
        ways = [(sender, receiver)] if is_one_way else [(sender, receiver), (receiver, sender)]
        for begin, end in ways:
            ports = f"iifname {self[begin].link} oifname {self[end].link}"
            self.nft(f"add rule bridge lab cut {ports} drop")

    def separate(self, *ports: str) -> None:
        """Drop what machines say to each other, except by these ports, such as `udp 51820`."""
        for port in ports:
            protocol, number = port.split()
            for end in ("dport", "sport"):
                self.nft(f"add rule bridge lab cut {protocol} {end} {number} accept")
        self.nft("add rule bridge lab cut iifname != outside oifname != outside ether type ip drop")

    def heal(self) -> None:
        """Let all packets pass again."""
        self.nft("flush chain bridge lab cut")


def make_begin(image: Path, *, own: Iterable[str] = OWN, node: Machine | None = None) -> None:
    """Make what machines begin with: a file system with folders that hide ours, and with what a node has made."""
    with tempfile.TemporaryDirectory(dir=image.parent, prefix="lab-") as folder:
        draft, begin = Path(folder) / "img", Path(folder) / "begin"
        for name in own:
            (begin / "files" / name).mkdir(parents=True)
            os.setxattr(begin / "files" / name, "trusted.overlay.opaque", b"y")
        for name in ("images", "layers"):
            (begin / name).mkdir()
        if Path("/", PIP_SETTINGS).exists():
            (begin / "files" / PIP_SETTINGS).parent.mkdir(parents=True)
            shutil.copyfile(Path("/", PIP_SETTINGS), begin / "files" / PIP_SETTINGS)
        sh("truncate", "-s", "16G", str(draft))
        sh("mkfs.ext4", "-q", "-O", "^has_journal", "-d", str(begin), str(draft))
        if node:
            sh("unshare", "--mount", "sh", "-euc", COPY, "sh", str(draft), f"/proc/{node.pid}/root", timeout_s=300)
        draft.replace(image)


def keep_ready(node: Machine) -> None:
    """Keep program, images and unpacked layers for new machines, unless others with the same libraries are kept."""
    image = Path("/", CACHE, "machine.img")
    stack = node.ask("api/hostd.sock", "/images/stack", HostImage).digest
    kept, now = image.with_suffix(".txt"), f"{stack}\n{node.run('readlink', '/opt/hostd/venv/libraries')}"
    if not image.exists() or not kept.exists() or kept.read_text() != now:
        make_begin(image, node=node)
        kept.write_text(now)
