#!/usr/bin/env bash
# With `discard`, ext4 erases a synced file whose deletion was rolled back by a journal abort.
#
# A file is replaced by a rename, and the new data cannot be written because the sparse image's host is full.
# Observed with Debian's Linux 6.1.0-59, after the next mount:
#
#   data_err=abort,discard               new size, zeros   No abort in the default mode, dioread_nolock.
#   data_err=abort,dioread_lock          old content       The journal aborts, so the rename is rolled back.
#   data_err=abort,dioread_lock,discard  old size, zeros   The old file is back, but its blocks were discarded.
#
# Workaround: on this kernel, do not combine `discard` with options that make the journal abort more often.
#
# Requires qemu-system-x86_64, e2fsprogs and Debian 12's package sources on amd64.
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help
kernel=6.1.0-59-cloud-amd64
workdir=$(mktemp -d)
trap 'rm -rf "$workdir"' EXIT
cd "$workdir"
apt-get download -qq "linux-image-$kernel" 'busybox-static=1:1.35.0-*' 2>/dev/null
dpkg-deb --extract linux-image-*.deb linux
dpkg-deb --extract busybox-static_*.deb root
mkdir root/{dev,host,volume}
cp "linux/lib/modules/$kernel/kernel/drivers/block/loop.ko" root/
cp /sbin/fstrim /bin/sync root/
ldd /sbin/fstrim | grep -o '/[^ ]*' | xargs cp --parents -t root
mkfs.ext4 -q -b 4096 -E lazy_itable_init=0 root/volume.img 16M >/dev/null

cat >root/init <<'INIT'
#!/bin/busybox sh
/bin/busybox --install /bin
mount -t devtmpfs dev /dev && mount -t tmpfs -o size=20M host /host && insmod /loop.ko
for options in discard dioread_lock dioread_lock,discard; do
    cp /volume.img /host/ && losetup /dev/loop0 /host/volume.img
    mount -t ext4 -o "data_err=abort,commit=600,$options" /dev/loop0 /volume
    /fstrim /volume # Only the free blocks become holes.
    echo intact >/volume/file && sync
    { cat /dev/zero >/host/filler; seq 9999 >/volume/new; mv /volume/new /volume/file; /sync /volume; } 2>/dev/null
    sleep 1
    rm /host/filler && umount /volume && mount -t ext4 /dev/loop0 /volume
    content=$(tr -d '\0' </volume/file | head -n 1)
    echo "RESULT $options=$(wc -c </volume/file):${content:-zeros}"
    umount /volume && losetup -d /dev/loop0
done
poweroff -f
INIT
chmod +x root/init
(cd root && find . | bin/busybox cpio -o -H newc 2>/dev/null) >initrd

results=$(timeout 600 qemu-system-x86_64 -m 256 -nodefaults -display none -serial stdio -no-reboot -initrd initrd \
    -kernel "linux/boot/vmlinuz-$kernel" -append 'console=ttyS0 loglevel=0 panic=-1' </dev/null |
    tr -d '\r' | sed -n 's/.*RESULT //p' | xargs)
echo "Linux $kernel: $results"
[ "$results" = "discard=48888:zeros dioread_lock=7:intact dioread_lock,discard=7:zeros" ] ||
    { echo "the behavior no longer reproduces" >&2; exit 1; }
