#!/bin/sh
# PID 1 of a lab machine, in new namespaces. It mounts the disk, writes its PID to a file, and starts hostd if hostd was
# running before. When this process dies, the kernel kills all other processes of the machine at once.
set -eu
directory=$1 name=$2 link=$3 checkout=$4
read -r pid _ </proc/self/stat  # /proc is still the host's, so this is the host PID
hierarchies=$(awk '$3 ~ /^cgroup/ { print $2 }' /proc/mounts)
exec 3>"$directory/pid"

hostname "$name"
cd "$directory"
mkdir -p base disk root
mount -o loop,ro base.img base
mount -o loop disk.img disk
mkdir -p disk/files disk/work disk/state/images disk/state/layers
mount -t overlay -o lowerdir=base/files:/,upperdir=disk/files,workdir=disk/work "$name" root
mount --bind disk/state root/var/lib/hostd
mkdir -p disk/images disk/images-work
mount -t overlay -o lowerdir=base/images,upperdir=disk/images,workdir=disk/images-work "$name" root/var/lib/hostd/images
for layer in base/layers/*.ready; do  # bind mounts, because jobs mount overlays on these layers
    [ -e "$layer" ] || break
    [ ! -d "${layer%.ready}/opt/hostd/code" ] || continue # hostd unpacks this layer itself, so `install_clock` can write to it
    cp "$layer" disk/state/layers
    layer=$(basename "$layer" .ready)
    mkdir -p "disk/state/layers/$layer"
    mount --bind "base/layers/$layer" "root/var/lib/hostd/layers/$layer"
done
cd root
mount -o ro,bind "$checkout" "./$checkout"
mount --rbind /dev dev
mount -t sysfs sysfs sys
mount --rbind /sys/fs/cgroup sys/fs/cgroup
for hierarchy in $hierarchies; do  # the machine sees its own subdirectory as the root of each hierarchy
    mkdir "$hierarchy/$link"
    for file in cpuset.cpus cpuset.mems; do  # no process can join the cgroup while these are empty
        [ ! -e "$hierarchy/$file" ] || cat "$hierarchy/$file" >"$hierarchy/$link/$file"
    done
    mount --bind "$hierarchy/$link" ".$hierarchy"
done
mount -t proc proc proc
mount --bind "$directory/boot_id" proc/sys/kernel/random/boot_id
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=1777 tmpfs tmp
pivot_root . mnt
umount -l /mnt
cd /

echo "$pid" >&3
exec 3>&-
# This file exists from `hostd up` until `hostd down`.
exec tini -- sh -c '[ ! -e /var/lib/hostd/supervisor.pid ] || hostd up; exec sleep infinity'
