#!/bin/sh
# PID 1 of a lab machine, in new namespaces. It mounts the disk and writes its PID to a file. It then becomes systemd,
# or else a minimal init that starts hostd if hostd was running before. When this process dies, the kernel kills all
# other processes of the machine at once.
set -eu
machine_dir=$1 machine_name=$2 cgroup_name=$3 checkout_dir=$4 init=$5
read -r pid _ </proc/self/stat  # /proc is still the host's, so this is the host PID
cgroup_hierarchies=$(awk '$3 ~ /^cgroup/ { print $2 }' /proc/mounts)
exec 3>"$machine_dir/pid"

hostname "$machine_name"
cd "$machine_dir"
mkdir -p base disk root
mount -o loop,ro base.img base
mount -o loop disk.img disk
mkdir -p disk/files disk/work disk/state/images disk/state/layers
if [ -d disk/own-root ]; then
    mount --bind disk/own-root root
else
    mount -t overlay -o lowerdir=base/files:/,upperdir=disk/files,workdir=disk/work "$machine_name" root
fi
mount --bind disk/state root/var/lib/hostd
mkdir -p disk/images disk/images-work
mount -t overlay -o lowerdir=base/images,upperdir=disk/images,workdir=disk/images-work "$machine_name" root/var/lib/hostd/images
for layer in base/layers/*.ready; do  # bind mounts, because jobs mount overlays on these layers
    [ -e "$layer" ] || break
    [ ! -d "${layer%.ready}/opt/hostd/code" ] || continue # hostd unpacks this layer itself, so `install_clock` can write to it
    cp "$layer" disk/state/layers
    layer=$(basename "$layer" .ready)
    mkdir -p "disk/state/layers/$layer"
    mount --bind "base/layers/$layer" "root/var/lib/hostd/layers/$layer"
done
cd root
mount -o ro,bind "$checkout_dir" "./$checkout_dir"
mount --rbind /dev dev
mount -t sysfs sysfs sys
mount --rbind /sys/fs/cgroup sys/fs/cgroup
for hierarchy in $cgroup_hierarchies; do  # the machine's own subdirectory becomes the root of each hierarchy
    mkdir "$hierarchy/$cgroup_name"
    for file in cpuset.cpus cpuset.mems; do  # no process can join the cgroup while these are empty
        [ ! -e "$hierarchy/$file" ] || cat "$hierarchy/$file" >"$hierarchy/$cgroup_name/$file"
    done
    # On cgroup v1, this weight is shared by the three daemons and the jobs.
    [ ! -e "$hierarchy/cpu.shares" ] || echo 4096 >"$hierarchy/$cgroup_name/cpu.shares"
    if [ -e "$machine_dir/memory_limit" ] && [ -e "$hierarchy/memory.limit_in_bytes" ]; then
        cat "$machine_dir/memory_limit" >"$hierarchy/$cgroup_name/memory.limit_in_bytes"
        echo $$ >"$hierarchy/$cgroup_name/cgroup.procs"
    elif [ -e "$machine_dir/memory_limit" ] && [ -e "$hierarchy/$cgroup_name/memory.max" ]; then
        cat "$machine_dir/memory_limit" >"$hierarchy/$cgroup_name/memory.max"
    fi
    mount --bind "$hierarchy/$cgroup_name" ".$hierarchy"
done
mount -t proc proc proc
mount --bind "$machine_dir/boot_id" proc/sys/kernel/random/boot_id
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=1777 tmpfs tmp
if [ "$init" = systemd ]; then  # hide the host's units and terminals
    mkdir -p ../disk/systemd/system
    mount --bind ../disk/systemd etc/systemd
    for device in dev/console dev/kmsg dev/tty0; do
        [ ! -e $device ] || mount --bind /dev/null $device
    done
fi
pivot_root . mnt
umount -l /mnt
cd /

echo "$pid" >&3
exec 3>&-
[ "$init" != systemd ] || . "$checkout_dir/vagrant/lab/systemd.sh"
# This file exists from `hostd up` until `hostd down`.
exec tini -- sh -c '[ ! -e /var/lib/hostd/supervisor.pid ] || hostd up; exec sleep infinity'
