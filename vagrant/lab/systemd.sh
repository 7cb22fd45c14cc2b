# The end of boot.sh for a machine with systemd, inside the machine's root. See systemd's CONTAINER_INTERFACE.md.
#
# The machine shares the host's kernel and sees the host's programs. systemd therefore gets none of the distribution's
# units, which would set the clock, load modules and start the host's servers. It gets empty targets and the units below.
hostname >/etc/hostname
units_dir=/run/lab-units
mkdir -p $units_dir/service.d
for target in sysinit basic network-pre network-online; do
    echo '[Unit]' >$units_dir/$target.target
done
for target in shutdown umount final; do
    printf '[Unit]\nDefaultDependencies=no\n' >$units_dir/$target.target
done
printf '[Unit]\nRequires=sysinit.target basic.target\nAllowIsolate=yes\n' >$units_dir/multi-user.target
printf '[Service]\nStandardOutput=append:/var/log/%%N.log\n' >$units_dir/service.d/log.conf
for unit in nftables.service reboot.target systemd-reboot.service; do  # in a PID namespace, a reboot ends PID 1
    ln -s /lib/systemd/system/$unit $units_dir
done
for directory in /proc/sys/fs /proc/sys/kernel; do  # PID 1 would raise the host's limits
    mount --rbind $directory $directory
    mount -o remount,bind,ro $directory
done

for hierarchy in $cgroup_hierarchies; do
    echo $$ >"$hierarchy/cgroup.procs"
done
# systemd always gets cgroup v2. If the host's controllers are on v1, hostd finds them under /run/cgroup-v1.
for hierarchy in $(awk '$3 == "cgroup" { print $2 }' /proc/mounts | sort -u); do
    mkdir -p "/run/cgroup-v1/${hierarchy##*/}"
    mount --bind "$hierarchy" "/run/cgroup-v1/${hierarchy##*/}"
done
while mountpoint -q /sys/fs/cgroup; do umount --lazy /sys/fs/cgroup; done
mount --make-rshared /  # as systemd does on a real machine

export container=lab SYSTEMD_GENERATOR_PATH=/nonexistent SYSTEMD_ENVIRONMENT_GENERATOR_PATH=/nonexistent
export SYSTEMD_UNIT_PATH=/run/systemd/transient:/etc/systemd/system:/run/systemd/system:$units_dir
exec unshare --cgroup sh -ec 'mount -t cgroup2 cgroup2 /sys/fs/cgroup
    exec setpriv --bounding-set=-sys_time,-sys_module /lib/systemd/systemd --unit=multi-user.target'
