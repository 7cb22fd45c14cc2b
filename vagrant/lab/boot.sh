#!/bin/sh
# The first process of a lab's machine, in new namespaces: mounts its disk, says where it is, and starts hostd if that ran
# before. When this process dies, the kernel kills all others of the machine at the same instant.
set -eu
folder=$1 name=$2 link=$3 checkout=$4
read -r pid _ </proc/self/stat # this /proc is still the outer one, which has the outer number
trees=$(awk '$3 ~ /^cgroup/ { print $2 }' /proc/mounts)
exec 3>"$folder/pid"

hostname "$name"
cd "$folder"
mkdir -p begin disk root
mount -o loop,ro begin.img begin
mount -o loop disk.img disk
mkdir -p disk/files disk/work disk/state/images disk/state/layers
mount -t overlay -o lowerdir=begin/files:/,upperdir=disk/files,workdir=disk/work "$name" root
mount --bind disk/state root/var/lib/hostd
mkdir -p disk/images disk/work-of-images
mount -t overlay -o lowerdir=begin/images,upperdir=disk/images,workdir=disk/work-of-images "$name" root/var/lib/hostd/images
for layer in begin/layers/*.ready; do # a job's files are an overlay on them, and no overlay can be below its upper part
    [ -e "$layer" ] || break
    [ ! -d "${layer%.ready}/opt/hostd/code" ] || continue # hostd unpacks this one, so `install_clock` can write to it
    cp "$layer" disk/state/layers
    layer=$(basename "$layer" .ready)
    mkdir -p "disk/state/layers/$layer"
    mount --bind "begin/layers/$layer" "root/var/lib/hostd/layers/$layer"
done
cd root
mount -o ro,bind "$checkout" "./$checkout"
mount --rbind /dev dev
mount -t sysfs sysfs sys
mount --rbind /sys/fs/cgroup sys/fs/cgroup
for tree in $trees; do # where it finds the root of each tree is a directory of its own
    mkdir "$tree/$link"
    for file in cpuset.cpus cpuset.mems; do # while these are empty no process can enter
        [ ! -e "$tree/$file" ] || cat "$tree/$file" >"$tree/$link/$file"
    done
    mount --bind "$tree/$link" ".$tree"
done
mount -t proc proc proc
mount --bind "$folder/boot_id" proc/sys/kernel/random/boot_id
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=1777 tmpfs tmp
pivot_root . mnt
umount -l /mnt
cd /

echo "$pid" >&3
exec 3>&-
# That file is there from `hostd up` to `hostd down`.
exec tini -- sh -c '[ ! -e /var/lib/hostd/supervisor.pid ] || hostd up; exec sleep infinity'
