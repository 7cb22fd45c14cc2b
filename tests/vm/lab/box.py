"""Build a Vagrant box for libvirt from Debian's archive, so that the test needs no box from the internet.

The box is a plain Debian server of the host's release, with nothing of hostd and no compiler. It trusts the host's
local CAs. Its kernel runs without CPU vulnerability mitigations, which are slow to emulate. It also keeps
the TSC as its clock, which it would replace with a slower one when the host is busy.

Source: Vagrant's "Creating a Base Box"; vagrant-libvirt's box format, version 1; "GRUB image files" in
the GRUB manual.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path

from tests.vm.__main__ import install_debian, run_tool

DISK_GIB = 40
PACKAGES = (
    "linux-image-cloud-amd64 systemd systemd-sysv dbus udev kmod iproute2 procps e2fsprogs openssh-server sudo rsync "
    "ca-certificates python3 tzdata grub-pc-bin"
).split()
LOCAL_CA_DIR = "usr/local/share/ca-certificates"
FILES = {
    "boot/grub/grub.cfg": "linux /vmlinuz root=/dev/vda1 rw net.ifnames=0 quiet mitigations=off tsc=reliable\n"
    "initrd /initrd.img\nboot\n",
    "etc/fstab": "/dev/vda1 / ext4 rw,noinit_itable 0 1\n",
    "etc/hostname": "debian\n",
    "etc/hosts": "127.0.0.1 localhost\n127.0.1.1 debian\n",
    "etc/machine-id": "",
    "etc/resolv.conf": "nameserver 192.168.121.1\n",  # dnsmasq on vagrant-libvirt's management network
    "etc/sudoers.d/vagrant": "vagrant ALL=(ALL) NOPASSWD: ALL\n",
    "etc/systemd/network/eth0.network": "[Match]\nName=eth0\n[Network]\nDHCP=ipv4\n",
}
SETUP_SCRIPT = """
useradd --create-home --shell /bin/bash vagrant
mkdir -m 700 ~vagrant/.ssh
printf %s "$1" >~vagrant/.ssh/authorized_keys
chown -R vagrant: ~vagrant
systemctl enable systemd-networkd
update-ca-certificates
grub-mkimage -O i386-pc -p '(hd0,msdos1)/boot/grub' -o /boot/core.img biosdisk part_msdos ext2 normal linux
"""
# Arguments: the tree, the disk and its size in GiB. GRUB fits between the boot sector and the partition.
DISK_SCRIPT = """
cat "$1/usr/lib/grub/i386-pc/boot.img" "$1/boot/core.img" >"$2"
truncate -s "$3G" "$2"
printf 'label: dos\\nstart=2048, bootable\\n' | sfdisk -q --wipe never "$2"
mkfs.ext4 -q -F -E offset=1048576,nodiscard -d "$1" "$2" "$(($3 * 1024 - 1))M"
"""


def build_box(directory: Path) -> Path:
    """Build the box in an empty directory and return its file. Raises `VmError`."""
    tree, disk, box = directory / "tree", directory / "disk.raw", directory / "debian.box"
    install_debian(tree, "amd64", PACKAGES)
    for name, text in FILES.items():
        (tree / name).parent.mkdir(exist_ok=True)
        (tree / name).unlink(missing_ok=True)  # it may be a symlink to a file of the host
        (tree / name).write_text(text)
    shutil.copytree(Path("/", LOCAL_CA_DIR), tree / LOCAL_CA_DIR, dirs_exist_ok=True)
    initial_key = next(Path("/usr/share/rubygems-integration").glob("*/gems/vagrant-*/keys/vagrant.pub"))
    run_tool("chroot", str(tree), "sh", "-euc", SETUP_SCRIPT, "sh", initial_key.read_text())
    run_tool("sh", "-euc", DISK_SCRIPT, "sh", str(tree), str(disk), str(DISK_GIB))
    run_tool("qemu-img", "convert", "-f", "raw", "-O", "qcow2", str(disk), str(directory / "box.img"))
    metadata = {"provider": "libvirt", "format": "qcow2", "virtual_size": DISK_GIB}
    (directory / "metadata.json").write_text(json.dumps(metadata))
    run_tool("tar", "-C", str(directory), "-cf", str(box), "metadata.json", "box.img")
    return box
