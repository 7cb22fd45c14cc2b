#!/usr/bin/env bash
# Install and manage a node.
#
#   provision.sh preflight          name everything that this machine lacks, and change nothing
#   provision.sh packages [SET]     install missing Debian packages (the sets test, vm and vagrant add test dependencies)
#   provision.sh venv DIR [EXTRA]   create or refresh a virtual environment with the pinned libraries
#   provision.sh up                 install or upgrade this node (a new node starts a one-node cluster)
#   provision.sh join               install this node and join a cluster (run by the command from `hostd token`)
#   provision.sh install            install this version next to the running one
#   provision.sh activate           select this version as the node's boot version
#   provision.sh platform           build this version's images and deploy the platform's apps
#   provision.sh repair             adapt an installed version to a new Python (its commands run this by themselves)
#   provision.sh version-id         print this version's ID
#   provision.sh release-sources    print the paths that belong in a release file
#   provision.sh down               stop all jobs and daemons, and remove their kernel state
#   provision.sh purge              run down, then delete the data and the installed code
#
# In a release file, the directory `prebuilt` replaces the compiler, PyPI and npm (see packaging/release_builder/contents.py).
# Every step is idempotent, so it is safe to interrupt the script and run it again.
# Environment: CLUSTER_DOMAIN (default flynn.test), HOSTD_PREFIX (default /opt/hostd), HOSTD_* settings,
# HOSTD_UP_LOG (default /var/log/hostd-up.log), VERBOSE=1 (`up` prints its log instead of the progress display).
set -euo pipefail
umask 022 # other users run flynn, and jobs read the images
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin # absent after a plain `su`, and in cron

source_dir=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
install_prefix=${HOSTD_PREFIX:-/opt/hostd}
boot_venv=$install_prefix/venv # a symlink to the boot version (see hostd/node/self_update.py)
up_log=${HOSTD_UP_LOG:-/var/log/hostd-up.log}
image_build_pid=
has_updated_apt=
apt_output=/dev/null
bin_dir=${HOSTD_BIN_DIR:-/usr/local/bin}
domain=${CLUSTER_DOMAIN:-flynn.test}
python=/usr/bin/python3
export DEBIAN_FRONTEND=noninteractive PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore

packages=(python3 mmdebstrap nftables iptables iproute2 e2fsprogs zstd libseccomp2
    golang-github-containers-common ca-certificates git openssh-client openssl procps util-linux curl
    wireguard-tools wireguard-go age skopeo)
image_build_packages=(python3 python3-venv mmdebstrap ca-certificates)
compiler_packages=(gcc libc6-dev musl-tools)
test_packages=(etcd-server postgresql haproxy nginx-light docker-registry git-lfs "${compiler_packages[@]}" python3-dev tini
    tcpdump podman runc buildah umoci zsh fish libnginx-mod-stream knot knot-dnsutils libnss3-tools
    apache2-utils busybox-static rsyslog rsyslog-gnutls xfsprogs btrfs-progs xz-utils systemd bindfs)
vm_packages=(qemu-system-x86 qemu-system-arm qemu-utils kmod)
vagrant_packages=(vagrant vagrant-libvirt libvirt-daemon-system libvirt-clients dnsmasq-base qemu-system-x86 qemu-utils rsync fdisk libfaketime)
python_packages=(hostd netns discovery controller router buildpack rootfs)
sources=("${python_packages[@]}" packaging/{provision,install}.sh packaging/hostd.service packaging/{build,legacy}.lock requirements.lock pyproject.toml)
commands=(hostd hostd-bootstrap hostd-backup hostd-restore hostd-recover hostd-rebase hostd-rotate hostd-blobstore hostd-kit hostd-feed hostd-domain hostd-router hostd-acme hostd-signin flynn)
release_only_sources=(examples LICENSE)
# These are installed too. They are not part of the version's ID, so that an edited guide causes no update.
documents=(README.md docs)
prebuilt_dir=$source_dir/prebuilt

is_release() { [ -d "$prebuilt_dir" ]; }

if is_release; then
    sources+=(prebuilt "${release_only_sources[@]}")
    installer="the installer" stop_command="hostd down" examples_dir=$boot_venv/source/examples
else
    packages+=(python3-venv)
    installer="make up" stop_command="make down" examples_dir=$source_dir/examples
fi

log_step() { printf '%s\n' "----- $*"; }
die() { printf 'provision: %s\n' "$*" >&2; exit 1; }
require_root() { [ "$(id -u)" = 0 ] || die "must run as root to create namespaces, cgroups and firewall rules. Try: sudo make ${1:-up}"; }

# sync(1) is no substitute for these: that of uutils does not report a failed write of a file.
fsync() { $python -IS -c 'import os, sys; [os.fsync(os.open(path, os.O_RDONLY)) for path in sys.argv[1:]]' "$@"; }
syncfs() {
    $python -IS -c '
import ctypes, os, sys
if ctypes.CDLL(None, use_errno=True).syncfs(os.open(sys.argv[1], os.O_RDONLY)):
    sys.exit(f"cannot write {sys.argv[1]}: {os.strerror(ctypes.get_errno())}")' "$1"
}

# Append standard input to the log file $1, and print one line per step with its elapsed time.
# A step starts at each line from `log_step`. The last step has failed unless the input ends with "----- Done".
# On a terminal the current line is redrawn every second, with a bar for input lines that start with DONE/TOTAL.
show_progress() {
    local line= chunk status title= started_s=0 bar= clear_line= full_bar=####################
    [ ! -t 1 ] || clear_line=$'\r\033[K'
    while true; do
        IFS= read -r -t 1 chunk && status=0 || status=$?
        line+=$chunk # a read that times out (status > 128) may return part of a line
        if [[ $status = 0 || ($status = 1 && -n $line) ]]; then
            printf '%s\n' "$line" >>"$1" || true # a full disk must not end the display
            if [[ $line = "----- "* ]]; then
                [ -z "$title" ] || printf '%s%-30s %4d s  done\n' "$clear_line" "$title" $((SECONDS - started_s))
                title=${line#----- } started_s=$SECONDS bar=
                [ "$title" != Done ] || title=
            elif [[ $line =~ ^([0-9]+)/([1-9][0-9]*)\  ]]; then
                printf -v bar '[%-20s] %s' "${full_bar:0:10#${BASH_REMATCH[1]} * 20 / BASH_REMATCH[2]}" "${line%% *}"
            fi
            line=
        fi
        [ "$status" != 1 ] || break
        [[ -z $clear_line || -z $title ]] || printf '%s%-30s %4d s  %s' "$clear_line" "$title" $((SECONDS - started_s)) "$bar"
    done
    [ -z "$title" ] || printf '%s%-30s %4d s  FAILED\n' "$clear_line" "$title" $((SECONDS - started_s))
}

# The `missing_*` functions print one line for each requirement in docs/systems.md that this machine does not meet.
# They skip a test whose program is not installed yet, so `install_all` repeats them after it has installed the packages.
has_command() { command -v "$1" >/dev/null; }
is_at_least() { printf '%s\n' "$1" "$2" | sort -V -c 2>/dev/null; }

# Run the command after $1. If it fails, print the requirement $1 and the first line of the error.
probe() {
    local output
    output=$(timeout 60 "${@:2}" 2>&1 </dev/null) || echo "$1 (${output%%$'\n'*})"
}

missing_software() {
    local version
    case "$(uname -sm)" in
    "Linux x86_64" | "Linux aarch64") ;;
    *) echo "Linux on x86_64 or aarch64 (found $(uname -sm))" ;;
    esac
    has_command apt-get && has_command dpkg-query || echo "apt and dpkg, to install packages"
    if version=$($python --version 2>/dev/null); then
        is_at_least 3.11 "${version#Python }" || echo "Python 3.11 or later as $python (found $version)"
    fi
    ! has_systemd || probe "a systemd that responds" systemctl show --property=Version
}

# Each probe runs in namespaces of its own, which end with it.
missing_kernel_features() {
    is_at_least 5.19 "$(uname -r)" || echo "Linux 5.19 or later, for overlays of idmapped mounts (found $(uname -r))"
    grep -qE '^\S+ \S+ cgroup2? rw' /proc/mounts || echo "a writable cgroup file system"
    grep -q '^Seccomp_filters:' /proc/self/status || echo "seccomp filters"
    probe "namespaces, which most containers may not create" unshare --mount --uts --ipc --net --cgroup --pid --fork true
    # Like the spawner, create the namespace with CAP_SYS_ADMIN, which exempts it from AppArmor's restriction. That
    # restriction denies the capabilities inside the namespace, so use one.
    probe "user namespaces for root: check the sysctl user.max_user_namespaces, and that AppArmor does not confine this shell" \
        unshare --user --map-root-user unshare --net true
    probe "the kernel module overlay" unshare --mount sh -ec \
        'mount -t tmpfs tmpfs /tmp; cd /tmp; mkdir a b c; mount -t overlay -o lowerdir=a:b overlay c'
    if has_command ip; then
        probe "the kernel module bridge" unshare --net ip link add probe type bridge
        probe "the kernel module veth" unshare --net ip link add probe type veth
    fi
    if [[ $(iptables --version 2>/dev/null) = *legacy* ]]; then
        probe "a firewall with NAT in iptables" unshare --net iptables --wait -t nat -A POSTROUTING -j MASQUERADE
    elif has_command nft; then
        probe "a firewall with NAT, conntrack and fib in nftables" unshare --net nft \
            'table ip probe { chain out { type nat hook postrouting priority 0; ct state new fib saddr type local masquerade; }; }'
    fi
}

# Print the nearest directory of the path $1 that exists.
existing_directory() { if [ -d "$1" ]; then echo "$1"; else existing_directory "$(dirname "$1")"; fi; }
is_noexec() { [[ ,$(findmnt -no OPTIONS -T "$(existing_directory "$1")" 2>/dev/null | tail -n 1), = *,noexec,* ]]; }

missing_space() {
    local dir=$1 required_mib=$2 free_mib
    free_mib=$(df -Pk "$(existing_directory "$dir")" | awk 'END { print int($4 / 1024) }')
    ((free_mib >= required_mib)) || echo "$required_mib MiB of free space in $dir (found $free_mib MiB)"
}

# Only a first installation needs the space. A later run may be what repairs a node with a full disk.
missing_storage() {
    local state_dir=${HOSTD_STATE_DIR:-/var/lib/hostd}
    ! is_noexec "$install_prefix" || echo "a file system without the option noexec for $install_prefix"
    [ -d "$install_prefix/programs" ] || missing_space "$install_prefix" 512
    [ -d "$state_dir/images" ] || missing_space "$state_dir" 3072
}

meminfo_mib() { awk -v name="$1:" '$1 == name { print int($2 / 1024) }' /proc/meminfo; }

# A server that is sold with 1 GiB has about 950 MiB.
missing_memory() {
    [ -d "$install_prefix/programs" ] || (($(meminfo_mib MemTotal) >= 850)) ||
        echo "1 GiB of memory (found $(meminfo_mib MemTotal) MiB)"
}

# Exit if the list of missing requirements in $1 is not empty.
refuse_if_missing() {
    [ -z "$1" ] || die "this machine lacks what hostd needs:
$(sed 's/^/  - /' <<<"$1")
A server or virtual machine with Debian 12 or 13 should have all of it."
}

require_capabilities() {
    refuse_if_missing "$(missing_software; [ "$(uname -s) $(id -u)" != "Linux 0" ] || { missing_kernel_features; missing_storage; missing_memory; })"
}

# Print what does not prevent an installation, but needs the operator's attention.
print_limitations() {
    local name port rules closed_ports=
    [[ -d /run/systemd/system || -n ${HOSTD_NO_SYSTEMD:-} ]] || echo "Note: systemd is not running. Run \`hostd up\` after each boot."
    [ -e /dev/loop-control ] || echo "Note: there are no loop devices, which limit the disk space of jobs and volumes. Try: modprobe loop"
    ! is_noexec "${HOSTD_CACHE_DIR:-/var/cache/hostd}" ||
        echo "Note: ${HOSTD_CACHE_DIR:-/var/cache/hostd} is mounted with noexec, which can keep images from being built or patched."
    for name in cpu memory pids; do
        [ -d /sys/fs/cgroup/$name ] || grep -qsw $name /sys/fs/cgroup/cgroup.controllers ||
            echo "Note: the cgroup controller $name is missing, so its limits are not enforced."
    done
    [ -e /proc/pressure/memory ] ||
        echo "Note: the kernel reports no memory stalls, so hostd cannot end one. Boot with the parameter psi=1."
    (($(meminfo_mib MemTotal) + $(meminfo_mib SwapTotal) >= 3072)) ||
        echo "Note: $(meminfo_mib MemTotal) MiB of memory may be too little to build a large front end. To give builds swap: hostd swap enable"
    rules=$(LC_ALL=C ufw status verbose 2>/dev/null) && [[ $rules =~ (deny|reject)\ \(incoming ]] || return 0
    for port in 80 443 2222; do
        grep -qE "^(\S+,)?$port\b.* (ALLOW|LIMIT) IN" <<<"$rules" || closed_ports+=,$port
    done
    [ -z "$closed_ports" ] || echo "Note: ufw is active. To admit visitors and git push, run: ufw allow ${closed_ports#,}/tcp"
}

# Name everything that this machine lacks, before anything is changed.
preflight() {
    [ -z "${PROVISION_HAS_LOCK:-}" ] || return 0 # it ran before `acquire_lock` restarted the script
    require_capabilities
    print_limitations >&2
}

# Run apt-get, and wait for its locks: a new server upgrades itself during its first minutes. DPkg::Lock::Timeout would
# cover neither the package lists nor the download directory. needrestart must not ask questions or restart services.
apt_get() {
    local errors deadline_s=$((SECONDS + 900))
    until { errors=$(LC_ALL=C NEEDRESTART_SUSPEND=1 apt-get -y -qq --no-install-recommends "$@" 2>&1 >&3 </dev/null); } 3>"$apt_output"; do
        if [[ $errors != *"Could not get lock"* ]] || ((SECONDS > deadline_s)); then
            echo "$errors" >&2
            return 1
        fi
        echo "Waiting for another package manager: ${errors%%$'\n'*}"
        sleep 3
    done
    [ -z "$errors" ] || echo "$errors" >&2
}

# apt refuses to work after dpkg was killed. Fail if there is nothing to finish.
finish_interrupted_packages() {
    [ -n "$(dpkg --audit; ls /var/lib/dpkg/updates)" ] || return 1
    echo "Finishing an interrupted installation of packages"
    NEEDRESTART_SUSPEND=1 dpkg --force-confdef --force-confold --configure --pending </dev/null || true # apt adds dependencies
    apt_get install --fix-broken --no-remove
}

install_packages() {
    local required=("${packages[@]}") missing=() name
    [ "${1:-}" != image-build ] || required=("${image_build_packages[@]}")
    [ "${1:-}" != test ] || required+=("${test_packages[@]}")
    # Ubuntu has Chromium only as a snap, which cannot run in a test's namespaces. Only `make test-all` needs a browser.
    [ "${1:-}" != test ] || grep -qsx ID=ubuntu /etc/os-release || required+=(chromium)
    [ "${1:-}" != compiler ] || required+=("${compiler_packages[@]}")
    [ "${1:-}" != vm ] || required+=("${vm_packages[@]}")
    [ "${1:-}" != vagrant ] || required+=("${vagrant_packages[@]}")
    for name in "${required[@]}"; do
        [ "$(dpkg-query -W -f '${db:Status-Status}' "$name" 2>/dev/null)" = installed ] || missing+=("$name")
    done
    [ ${#missing[@]} -gt 0 ] || return 0
    [[ ${1:-} != test || $(id -u) = 0 ]] || die "the tests need Debian packages that only root can install: ${missing[*]}. Run once: sudo packaging/provision.sh packages test"
    require_root
    log_step "Installing Debian packages"
    echo "${missing[*]}"
    # Keep the servers that the tests need from starting as system services.
    local policy_rc_file=/usr/sbin/policy-rc.d
    if [ "${1:-}" = test ] && [ ! -e $policy_rc_file ]; then
        printf '#!/bin/sh\nexit 101\n' >$policy_rc_file && chmod 755 $policy_rc_file
        trap 'rm -f /usr/sbin/policy-rc.d' EXIT
    fi
    [ -n "$has_updated_apt" ] || apt_get update || true # the source that failed may be an unrelated one
    has_updated_apt=yes
    apt_get install "${missing[@]}" || { finish_interrupted_packages && apt_get install "${missing[@]}"; } ||
        die "cannot install ${missing[*]}. Check the free disk space and apt's sources. On Ubuntu, they must include the component universe."
}

pip_install() { "$1/bin/python" -m pip install -q "${@:2}" 2> >(grep -v -e DEPRECATION -e WARNING >&2); }

# Print the site-packages directory of a virtual environment.
site_packages() { "$1/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'; }

# Print the entries of requirements.lock whose names match a regular expression.
pinned_requirements() { awk -v names="^($1)==" '/^[^ #]/ { is_named = $0 ~ names } is_named' "$source_dir/requirements.lock"; }

# Running pip takes seconds even if nothing is missing, so skip it when the hash of its inputs is unchanged.
ensure_venv() {
    local dir=$1 extra=${2:-} inputs_hash
    inputs_hash=$(cat "$source_dir/packaging/build.lock" "$source_dir/requirements.lock" "$source_dir/pyproject.toml" <(echo "$extra $dir"; $python --version) | sha256sum)
    if [ "$(cat "$dir/.stamp" 2>/dev/null)" != "$inputs_hash" ]; then
        log_step "Installing Python libraries"
        $python -m venv --without-pip "$dir" # also repairs an environment from an older Debian release and Python
        if is_release; then unpack_wheels "$dir"; else install_from_index "$dir" "$extra"; fi
        syncfs "$dir"  # the stamp file must not reach the disk before the installed files
        printf '%s' "$inputs_hash" >"$dir/.stamp"
    fi
}

# Install pip and setuptools into the environment $1. The other arguments are further options for pip.
install_build_tools() {
    local dir=$1
    # Unpacking Debian's pip wheel is equivalent to ensurepip and takes a tenth of the time.
    [ -d "$(site_packages "$dir")/pip" ] || $python -m zipfile -e /usr/share/python-wheels/pip-*.whl "$(site_packages "$dir")"
    # Since Python 3.12 a new environment has no setuptools. Install the pinned version first, for all builds.
    pip_install "$dir" --no-compile -r "$source_dir/packaging/build.lock" "${@:2}"
}

install_from_index() {
    local dir=$1 extra=$2
    install_build_tools "$dir"
    pip_install "$dir" --no-deps --no-build-isolation -r "$source_dir/requirements.lock"
    [ -n "$extra" ] || return 0
    pip_install "$dir" -e "$source_dir[$extra]"
    # packaging/ cannot be a Python package, because a library has that name.
    echo "$source_dir/packaging" >"$(site_packages "$dir")/release_builder.pth"
}

# None of the wheels has a script or data file that a node needs, so unpacking installs them (PEP 427).
unpack_wheels() {
    local python_version
    python_version=$($python -c 'import sys; print("%d.%d" % sys.version_info[:2])')
    [ -e "$prebuilt_dir/wheels/$python_version.txt" ] ||
        die "this release has no libraries for Python $python_version. Use a newer release, or run \`make up\` in a clone."
    (cd "$prebuilt_dir/wheels" && xargs -a "$python_version.txt" -n 12 -P "$(nproc)" $python -I -c '
import sys, zipfile
for wheel in sys.argv[2:]:
    zipfile.ZipFile(wheel).extractall(sys.argv[1])' "$(site_packages "$1")")
}

# The image `build` and its parents take longest, and need only a few packages and libraries. Build them at a high
# priority while apt and pip install the others. The foreground build that follows reports any error.
start_image_build() {
    install_packages image-build
    refuse_if_missing "$(missing_software)"
    identify_libraries
    [ ! -e "$libraries_dir/.stamp" ] || return 0 # there is little left to overlap with
    log_step "Starting the image build"
    $python -m venv --without-pip "$libraries_dir"
    install_build_tools "$libraries_dir" -r <(pinned_requirements 'click|msgspec|packaging|pyyaml|zstandard')
    PYTHONPATH=$source_dir PYTHONDONTWRITEBYTECODE=1 nice -n -10 "$libraries_dir/bin/python" -P -m hostd.cli image build build >/dev/null 2>&1 &
    image_build_pid=$!
    trap '[ -z "$(jobs -r)" ] || kill "$image_build_pid" 2>/dev/null || true' EXIT
}

# Debian's iptables uses nftables by default, as does hostd. The legacy backend needs python-iptables.
install_legacy_backend() {
    case "$(iptables --version 2>/dev/null)" in
    *legacy*)
        "$libraries_dir/bin/python" -c 'import iptc' 2>/dev/null && return
        log_step "Installing python-iptables"
        apt_get install gcc libc6-dev python3-dev
        pip_install "$libraries_dir" --no-build-isolation -r "$source_dir/packaging/legacy.lock"
        ;;
    esac
}

# Set `version_id` and `version_dir` to this version's ID and directory, and `libraries_dir` to the directory of its libraries.
identify_version() {
    version_id=$(cd "$source_dir" && find -L "${sources[@]}" -type f ! -path '*/__pycache__/*' -print0 | LC_ALL=C sort -z | xargs -0 sha256sum | sha256sum)
    version_id=${version_id:0:12}
    version_dir=$install_prefix/programs/$version_id
    identify_libraries
}

identify_libraries() {
    libraries_dir=$(cat "$source_dir/packaging/build.lock" "$source_dir/requirements.lock" "$source_dir/pyproject.toml" <($python --version) | sha256sum)
    libraries_dir=$install_prefix/libraries/${libraries_dir:0:12}
}

# Install this version into its own directory. Nothing uses it until it is activated or an update starts it.
install_version() {
    local site_packages_dir
    [ "$(cat "$version_dir/.program" 2>/dev/null)" != "$libraries_dir" ] || return 0
    log_step "Installing hostd and flynn"
    rm -rf "$version_dir"
    $python -m venv --without-pip "$version_dir"
    site_packages_dir=$(site_packages "$version_dir")
    site_packages "$libraries_dir" >"$site_packages_dir/libraries.pth"
    ln -s "$libraries_dir" "$version_dir/libraries"
    mkdir "$version_dir/source"
    (cd "$source_dir" && tar -ch --exclude=__pycache__ "${sources[@]}" "${documents[@]}") | tar -x --no-same-owner -C "$version_dir/source"
    ln -s packaging "$version_dir/source/vagrant" # where release 1.0.0 looks for this script
    copy_packages "$site_packages_dir"
    # Most modules of the libraries run only in jobs. Compile those of the daemons here, so that it costs them no memory.
    ! is_release || "$version_dir/bin/python" -I -c 'import hostd.daemon, discovery.daemon, controller.cli.main'
    install_c_programs
    install_command hostd hostd.cli.main
    install_command hostd-bootstrap controller.admin.bootstrap.command
    install_command hostd-backup controller.admin.backup.save
    install_command hostd-restore controller.admin.backup.restore
    install_command hostd-recover controller.admin.recover
    install_command hostd-rebase controller.admin.rebase.command
    install_command hostd-rotate controller.admin.rotate
    install_command hostd-blobstore controller.admin.blobstore
    install_command hostd-feed controller.admin.feed
    install_command hostd-domain controller.admin.domain
    install_command hostd-router controller.admin.router_settings
    install_command hostd-acme controller.admin.acme
    install_command hostd-kit controller.admin.recovery_kit
    install_command hostd-signin controller.admin.signin
    install_command flynn controller.cli.main
    syncfs "$version_dir"
    printf '%s' "$libraries_dir" >"$version_dir/.program"
    fsync "$version_dir/.program" "$version_dir"
}

# Copy this version's packages into the site-packages directory $1.
copy_packages() {
    (cd "$version_dir/source" && cp -a "${python_packages[@]}" "$1/")
    # Jobs have their own copy of the code, so omit the packages that run there.
    "$version_dir/bin/python" -m compileall -q -j 0 -x 'site-packages/(buildpack|controller/(appliances|loops|server|web))/' "$1"
}

# Adapt the installed version that contains this script to the Python that an upgrade of the distribution has brought.
# The commands look for libraries.pth, so it is written last.
repair() {
    local site_packages_dir program
    version_dir=${source_dir%/source}
    [[ $version_dir = "$install_prefix"/programs/* ]] || die "only an installed version can be repaired. Run: sudo hostd doctor"
    [ "$(id -u)" = 0 ] || die "hostd was installed for another Python than $($python --version). To repair that, run: sudo hostd doctor"
    acquire_lock repair
    exec </dev/null >&2
    $python -m venv --without-pip "$version_dir"
    site_packages_dir=$(site_packages "$version_dir")
    [ ! -e "$site_packages_dir/libraries.pth" ] || return 0 # another command held the lock
    log_step "Adapting hostd to $($python --version)"
    trap '[ $? = 0 ] || echo "provision: hostd cannot run yet. Fix the error above, then run: sudo hostd doctor"' EXIT
    identify_libraries
    ensure_venv "$libraries_dir"
    install_legacy_backend
    mkdir -p "$libraries_dir/libexec"
    for program in "$version_dir"/libexec/*; do
        [ -e "$libraries_dir/libexec/${program##*/}" ] || copy_durably "$program" "$libraries_dir/libexec"
    done
    copy_packages "$site_packages_dir"
    rm -f "$version_dir"/lib/*/site-packages/libraries.pth # the next update deletes the libraries that they name
    ln -sfn "$libraries_dir" "$version_dir/libraries.new"
    mv -T "$version_dir/libraries.new" "$version_dir/libraries"
    printf '%s' "$libraries_dir" >"$version_dir/.program"
    site_packages "$libraries_dir" >"$site_packages_dir/libraries.new"
    syncfs "$version_dir"
    mv "$site_packages_dir/libraries.new" "$site_packages_dir/libraries.pth"
    fsync "$site_packages_dir"
    ! is_daemon_running || echo "hostd still runs on the previous Python. Reboot this node."
}

# The executables are kept with the libraries, so a joining node receives them and needs no compiler.
install_c_programs() {
    local program compile=("$version_dir/bin/python" -I -m hostd.runtime.spawner.native)
    mkdir -p "$libraries_dir/libexec"
    ln -s libraries/libexec "$version_dir/libexec"
    if is_release; then
        for program in "$prebuilt_dir"/libexec/*; do
            [ -e "$libraries_dir/libexec/${program##*/}" ] || copy_durably "$program" "$libraries_dir/libexec"
        done
        return
    fi
    "${compile[@]}" 2>/dev/null && return
    install_packages compiler
    log_step "Compiling the C programs"
    "${compile[@]}"
}

# Copy the file $1 into the directory $2. After a power failure, the copy is complete or absent.
copy_durably() {
    local target=$2/${1##*/}
    cp "$1" "$target.new"
    fsync "$target.new"
    mv "$target.new" "$target"
    fsync "$2"
}

# The environment's interpreter is a link to $python. Another minor version finds none of the installed packages.
install_command() {
    cat >"$version_dir/bin/$1" <<EOF
#!$version_dir/bin/python3
import os
import sys
if not any(os.path.exists(f"{path}/libraries.pth") for path in sys.path):
    repair = ["bash", "$version_dir/source/packaging/provision.sh", "repair"]
    if os.spawnve(os.P_WAIT, "/bin/bash", repair, os.environ | {"HOSTD_PREFIX": "$install_prefix"}):
        sys.exit(1)
    os.execv(sys.executable, sys.orig_argv)
from $2 import main
sys.exit(main())
EOF
    chmod 755 "$version_dir/bin/$1"
}

# Keep this version, the boot version, the previous version, and any version that is still running.
remove_unused_versions() {
    local dir used_library_dirs
    for dir in "$install_prefix"/programs/*; do
        [ "$dir" != "$version_dir" ] && [ ! "$dir" -ef "$boot_venv" ] && [ ! "$dir" -ef "$install_prefix/previous" ] || continue
        pgrep -f "/programs/${dir##*/}/bin/" >/dev/null || { rm -f "$dir/.program" && rm -rf "$dir"; }
    done
    used_library_dirs=$(readlink "$install_prefix"/programs/*/libraries || true)
    for dir in "$install_prefix"/libraries/*; do
        grep -qxF "$dir" <<<"$used_library_dirs" || { rm -f "$dir/.stamp" && rm -rf "$dir"; }
    done
}

# Releases before 1.0.0 state no cluster version.
refuse_old_release() {
    local version_file=$boot_venv/source/discovery/wire/version.py
    [ ! -e "$version_file" ] || grep -q '^MAX_CLUSTER_VERSION = ' "$version_file" ||
        die "this node has a release before 1.0.0. Nothing was changed. Update to 1.0.0 first."
}

# The arguments are options for `hostd image preload`.
install_all() {
    refuse_old_release
    install_packages
    require_capabilities
    identify_version
    [ -z "${JOIN_URL:-}" ] || is_release || [ -x "$libraries_dir/bin/python" ] || download_libraries
    ensure_venv "$libraries_dir"
    install_legacy_backend
    install_version
    log_step "Running preflight checks"
    # Refuse unsupported state before anything is stopped, activated or removed.
    "$version_dir/bin/python" -I -m hostd.node.state_format
    [ ! -x "$boot_venv/bin/hostd" ] || "$version_dir/bin/python" -I -m hostd.node.compatibility
    remove_unused_versions
    # A node that got the source from another node copies the layers once hostd runs.
    if is_release && [ -d "$source_dir/../layers" ]; then
        log_step "Storing the images"
        "$version_dir/bin/hostd" image preload "$@" "$source_dir/.."
    fi
}

# The rename of the symlink is the only step that changes the boot version.
activate() {
    local name
    identify_version
    [ -e "$version_dir/.program" ] || die "version $version_id is not installed"
    if [ ! "$version_dir" -ef "$boot_venv" ]; then
        [ ! -L "$boot_venv" ] || ln -sfn "$(readlink "$boot_venv")" "$install_prefix/previous"
        ln -sfn "programs/$version_id" "$boot_venv.new"
        mv -T "$boot_venv.new" "$boot_venv"
        fsync "$install_prefix"
    fi
    ! is_release || copy_durably "$prebuilt_dir/release-key.pub" "$install_prefix"
    mkdir -p "$bin_dir"
    for name in "${commands[@]}"; do
        [ "$(readlink "$bin_dir/$name")" = "$boot_venv/bin/$name" ] || ln -sfn "$boot_venv/bin/$name" "$bin_dir/$name"
    done
    fsync "$bin_dir"
    if has_systemd; then
        sed "s|@VENV@|$boot_venv|g" "$source_dir/packaging/hostd.service" >/etc/systemd/system/hostd.service.new
        fsync /etc/systemd/system/hostd.service.new
        mv /etc/systemd/system/hostd.service.new /etc/systemd/system/hostd.service
        rm -f /run/systemd/system/hostd.service.d/update.conf
        systemctl daemon-reload
        systemctl enable --quiet hostd
        syncfs /etc/systemd/system
    fi
}

# With HOSTD_NO_SYSTEMD, a test node can run next to a node that systemd manages.
has_systemd() { [ -z "${HOSTD_NO_SYSTEMD:-}" ] && [ -d /run/systemd/system ]; }

is_daemon_running() {
    local lock_file=${HOSTD_STATE_DIR:-/var/lib/hostd}/hostd.lock
    [ -e "$lock_file" ] && ! flock --nonblock "$lock_file" true
}

start_daemon() {
    if has_systemd; then
        # Restart rather than start: a daemon in a crash loop would otherwise keep running the previous version.
        is_daemon_running || timeout 300 systemctl restart hostd || die "hostd did not start. See: journalctl -u hostd"
    else
        "$boot_venv/bin/hostd" up
    fi
}

# Start a stopped node with this version. If that fails, the node keeps its previous boot version.
start_stopped_node() {
    local previous_version
    previous_version=$(readlink "$boot_venv" || true)
    activate
    (start_daemon) && return
    if [ -n "$previous_version" ] && [ "$previous_version" != "programs/$version_id" ]; then
        bash "$install_prefix/$previous_version/source/vagrant/provision.sh" activate # it may be 1.0.0
        die "version $version_id did not start. The node keeps version ${previous_version##*/}. Run \`hostd up\` to start it."
    fi
    exit 1
}

platform() {
    identify_version
    "$version_dir/bin/hostd" image build
    "$version_dir/bin/hostd-bootstrap" --hide-key --default-domain "$domain" --within-update
}

# Concurrent runs would overwrite each other's files. --close keeps hostd from inheriting the lock.
acquire_lock() {
    local lock_file=${HOSTD_RUN_DIR:-/run/hostd}.lock
    [ -z "${PROVISION_HAS_LOCK:-}" ] || return 0
    flock --nonblock "$lock_file" true || log_step "Waiting for another make up, down or purge to finish"
    cd / # `python -m` and `python -c` import from the working directory, and anyone can write to one such as /tmp
    PROVISION_HAS_LOCK=yes exec flock --close "$lock_file" bash "$source_dir/packaging/provision.sh" "$1"
}

install_new_node() {
    activate
    # hostd unpacks the images that exist when it starts. Let it do that on one core while the build uses another.
    if [ -n "$image_build_pid" ]; then
        log_step "Building the system image"
        "$boot_venv/bin/hostd" image build system
        log_step "Starting hostd"
        start_daemon
        log_step "Building the other images"
        "$boot_venv/bin/hostd" image build
    else
        is_release || log_step "Building images"
        "$boot_venv/bin/hostd" image build
        log_step "Starting hostd"
        start_daemon
    fi
    log_step "Starting the platform"
    "$boot_venv/bin/hostd-bootstrap" --hide-key --domain "$domain" --configure-cli
    [ -z "$image_build_pid" ] || wait "$image_build_pid" || true # it may still be cleaning up
}

upgrade_node() {
    if ! is_daemon_running; then
        log_step "Starting hostd"
        start_stopped_node
    fi
    log_step "Updating this node"
    "$boot_venv/bin/hostd" update --local "$version_id" # run by the boot version, which can undo the update
    "$version_dir/bin/hostd-bootstrap" --no-steps --configure-cli
}

# $1 is "yes" if the node is already installed.
run_up_steps() {
    apt_output=/dev/stdout
    if [ -z "$1" ] && ! is_release; then
        start_image_build
        install_packages compiler # with the other packages, which saves a run of apt
    fi
    # hostd unpacks the images in the background, with ten times the CPU weight of a login session. On a single core,
    # that would starve this script and the operator's first commands.
    local preload_options=()
    [ "$(nproc)" != 1 ] || preload_options=(--unpack)
    install_all "${preload_options[@]}"
    "$version_dir/bin/hostd-bootstrap" --check --domain "$domain"
    if [ -n "$1" ]; then upgrade_node; else install_new_node; fi
    log_step Done
}

# Print the end of the failed step's output, which contains the cause. $1 is the step's exit status.
report_failure() {
    local title
    if [ "$1" = 130 ]; then # SIGINT
        printf '\nInterrupted. Run %s again to resume. The log is in %s.\n' "$installer" "$up_log"
        return
    fi
    title=$(sed -n 's/^----- //p' "$up_log" | tail -n 1)
    printf '\n%s failed with exit status %s. The last lines of the log:\n\n' "${title:-$installer}" "$1"
    tac "$up_log" | sed '/^----- /,$d' | tac | tail -n 40 | sed 's/^/    /'
    printf '\nThe full log is in %s. Fix the cause and run %s again.\n' "$up_log" "$installer"
}

print_next_steps() {
    cat <<EOF

The cluster is up after $SECONDS s. The full log is in $up_log.

To deploy an app, run these commands in its directory (or in a copy of $examples_dir/nodejs):

    flynn key-add      # registers your SSH public key; ssh-keygen creates one
    git init -b main && git add . && git commit -m Hello
    flynn create example
    git push flynn main
    curl http://example.localhost/      # the push prints the URL for other computers

Other commands:

    hostd bootstrap    # prints the cluster key and the command that sets up flynn on another computer
    hostd domain       # shows the apps' domain, and how to use your own
    hostd token        # prints the command that adds a node
    hostd update       # rolls this version out to the other nodes, if there are any
    hostd status
    $stop_command
EOF
}

up() {
    preflight
    require_root up
    acquire_lock up
    local is_upgrade= status display=(show_progress "$up_log")
    [ ! -x "$boot_venv/bin/hostd" ] || is_upgrade=yes
    [ -z "$is_upgrade" ] || ! is_daemon_running ||
        echo "If this is another version, the databases on this node will be unavailable briefly, and close their sessions."
    [ -z "${VERBOSE:-}" ] || display=(tee -a "$up_log")
    install -D -m 600 /dev/null "$up_log"
    # `|| status=$?` would disable `set -e` inside the steps. The display ignores Ctrl-C, so that an interrupted step can
    # still write to the pipe while it cleans up.
    set +e
    (set -e; run_up_steps "$is_upgrade") 2>&1 | (trap '' INT; "${display[@]}")
    status=${PIPESTATUS[0]}
    set -e
    if [ "$status" != 0 ]; then
        report_failure "$status" >&2
        exit "$status"
    fi
    print_next_steps
    echo
    "$boot_venv/bin/flynn" cluster installer --cluster default 2>>"$up_log" && echo
    # The link is a secret, so it is printed outside the logged steps. A cluster without a dashboard is still up.
    "$boot_venv/bin/hostd-signin" link --if-first || true
}

# Download the libraries from the cluster, atomically. This does nothing if the cluster uses a different Python version.
download_libraries() {
    local abi download_dir=$install_prefix/libraries.new
    abi=$($python -c "import platform, sys; print('%d.%d-%s-$install_prefix' % (*sys.version_info[:2], platform.machine()))")
    rm -rf "$libraries_dir" "$download_dir"
    mkdir -p "$download_dir" "$install_prefix/libraries"
    if echo "user=join:$JOIN_TOKEN" | curl -fsS -K - --speed-time 60 --cacert "$JOIN_CA" "$JOIN_URL/venv?for=$abi" 2>/dev/null |
        tar --zstd -x -C "$download_dir" 2>/dev/null && [ -d "$download_dir/${libraries_dir##*/}" ]; then
        syncfs "$download_dir"
        mv "$download_dir/${libraries_dir##*/}" "$libraries_dir"
    fi
    rm -rf "$download_dir"
}

join() {
    preflight
    require_root join
    [ -n "${JOIN_URL:-}" ] || die "JOIN_URL is not set. Run \`hostd token\` on a node of the cluster, then run the command that it prints here."
    acquire_lock join
    install_all
    is_daemon_running || activate
    "$boot_venv/bin/hostd" join --ca "$JOIN_CA" "$JOIN_URL"
    unset JOIN_TOKEN  # keep the daemon from inheriting it
    start_daemon
    "$boot_venv/bin/hostd-bootstrap" --no-steps --configure-cli
    "$boot_venv/bin/hostd" nodes || true  # the node has joined, even if it is too busy unpacking images to respond
}

# The new version installs itself, because its requirements may differ from those of the running version.
install_for_update() {
    require_root install
    acquire_lock install
    install_all --unpack
    # Later versions say this in `hostd update`. Release 1.0.0, which has no packaging/, runs the update without a warning.
    [ -d "$boot_venv/source/packaging" ] || ! is_daemon_running ||
        echo "Each database that restarts or moves will be unavailable briefly, and closes its sessions."
}

down() {
    require_root down
    acquire_lock down
    if has_systemd && [ -e /etc/systemd/system/hostd.service ]; then
        systemctl disable --quiet hostd 2>/dev/null || true
    fi
    if [ -x "$boot_venv/bin/hostd" ]; then "$boot_venv/bin/hostd" down; else log_step "hostd is not installed: nothing to stop"; fi
    if has_systemd && [ -e /etc/systemd/system/hostd.service ]; then
        systemctl stop hostd 2>/dev/null || true
        rm -f /etc/systemd/system/hostd.service /run/systemd/system/hostd.service.d/update.conf
        systemctl daemon-reload
    fi
}

# Delete files and directories. A mount point, such as a separate disk for the state, is only emptied.
delete_paths() {
    local path failed_paths=()
    for path; do
        if [ ! -L "$path" ] && mountpoint -q "$path"; then find "$path" -mindepth 1 -delete; else rm -rf -- "$path"; fi ||
            failed_paths+=("$path")
    done
    [ ${#failed_paths[@]} = 0 ] || die "cannot delete some files in ${failed_paths[*]}. Fix the errors above, then purge again or delete those files."
}

purge() {
    require_root purge
    acquire_lock purge
    down
    swapoff "${HOSTD_STATE_DIR:-/var/lib/hostd}/swap" 2>/dev/null || true # the kernel forbids deleting it while in use
    # The data goes first, so that `hostd purge` can be repeated. Then nothing may run the partly deleted code.
    delete_paths "${HOSTD_STATE_DIR:-/var/lib/hostd}" "${HOSTD_RUN_DIR:-/run/hostd}" "${HOSTD_CACHE_DIR:-/var/cache/hostd}" "$up_log"
    delete_paths "$boot_venv" "$install_prefix"/programs/*/.program "$install_prefix"/libraries/*/.stamp
    local name
    for name in "${commands[@]}"; do
        [ "$(readlink "$bin_dir/$name" 2>/dev/null)" != "$boot_venv/bin/$name" ] || rm -f "$bin_dir/$name"
    done
    delete_paths "$install_prefix"
    log_step "Removed the data and the installed code. The Debian packages remain, as do the cluster's entries in ~/.flynnrc and ~/.ssh/known_hosts."
}

print_usage() { sed -n '2,/^set /s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"; }

if [[ " $* " =~ \ (-h|--help)\  ]]; then
    print_usage
    exit
fi

case "${1:-}" in
preflight) require_root; preflight; echo "Nothing that hostd needs is missing." ;;
packages) refuse_if_missing "$(missing_software)"; install_packages "${2:-}" ;;
version-id) identify_version; echo "$version_id" ;;
release-sources) echo "${sources[@]}" "${release_only_sources[@]}" "${documents[@]}" ;;
venv) ensure_venv "${2:?directory}" "${3:-}" ;;
install) install_for_update ;;
up | join | activate | repair | platform | down | purge) "$1" ;;
*)
    print_usage
    exit 64
    ;;
esac
