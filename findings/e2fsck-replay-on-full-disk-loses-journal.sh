#!/usr/bin/env bash
# e2fsck destroys synced data if it replays a journal in a sparse image whose host file system is full.
#
# The replay writes into holes, and those writes fail. Observed with e2fsprogs 1.47.0: `e2fsck -p` prints "Error writing
# block N (Success)" and leaves a superblock with a wrong checksum. After space is freed, the image no longer mounts,
# and `e2fsck -fy` recovers 0 of 20 synced files. If the kernel replays the journal instead, the mount fails while the
# disk is full and succeeds afterwards, with all 20 files.
#
# Workaround: let the kernel replay the journal, and run e2fsck only when the host file system has free space.
#
# Requires root, loop devices and Debian 12's package sources.
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help
[ -n "${HAS_MOUNT_NAMESPACE:-}" ] || exec env HAS_MOUNT_NAMESPACE=1 unshare --mount "$0"

workdir=$(mktemp -d)
trap 'umount -ql "$workdir/volume" "$workdir/host" 2>/dev/null || true; rm -rf "$workdir"' EXIT
cd "$workdir"
apt-get download -qq 'e2fsprogs=1.47.0-*' 'libext2fs2=1.47.0-*' 2>/dev/null
for package in *.deb; do dpkg-deb --extract "$package" tools; done
export PATH=$workdir/tools/sbin:$PATH LD_LIBRARY_PATH=$workdir/tools/lib/$(uname -m)-linux-gnu
mkdir host volume

mount_volume() { mount -o loop,errors=remount-ro host/volume.img volume 2>/dev/null; }
unmount_volume() {
    umount volume
    while [ -n "$(losetup --associated host/volume.img)" ]; do sleep 0.1; done
}

count_recovered_files() { # $1 is the program that replays the journal on the full disk
    rm -f host.img
    truncate --size 128M host.img && mkfs.ext4 -qF -m0 host.img && mount -o loop host.img host
    truncate --size 64M host/volume.img
    mkfs.ext4 -qF -b 4096 -E assume_storage_prezeroed=1,nodiscard host/volume.img
    mount_volume
    for number in $(seq 20); do
        mkdir "volume/$number" && echo "$number" >"volume/$number/file" && sync "volume/$number/file"
    done
    { fallocate --length 1G host/filler || true; dd if=/dev/zero of=host/filler-rest bs=1k conv=fsync || true; } 2>/dev/null
    { touch volume/last && sync volume/last; } 2>/dev/null || true
    unmount_volume
    if [ "$1" = e2fsck ]; then e2fsck -p host/volume.img >/dev/null 2>&1 || true; elif mount_volume; then unmount_volume; fi
    rm host/filler* && sync --file-system host
    mount_volume || { e2fsck -fy host/volume.img >/dev/null 2>&1 || true; mount_volume; }
    find volume -path 'volume/[0-9]*/file' -size +0 | wc -l
    unmount_volume
    umount host
}
e2fsck_count=$(count_recovered_files e2fsck)
kernel_count=$(count_recovered_files kernel)
echo "$(e2fsck -V 2>&1 | head -1): $e2fsck_count of 20 files; kernel: $kernel_count of 20 files"
[ "$e2fsck_count" -lt 20 ] && [ "$kernel_count" = 20 ] || { echo "the behavior no longer reproduces" >&2; exit 1; }
