#!/usr/bin/env bash
# Turns a fresh Debian 12 or 13 machine into a node; `make up` runs it, and so does every machine of the Vagrant lab.
#
#   provision.sh packages [test|vm] install the Debian packages that are missing (test, vm: those of the tests, too)
#   provision.sh venv DIR [EXTRA]   make or refresh a virtual environment with the pinned libraries
#   provision.sh up                 packages, program, images, daemon, bootstrap, CLI: a working one-node cluster
#   provision.sh join               the same for a machine that joins a cluster; the line of `hostd token` calls it
#   provision.sh install            install this program beside the running one; `hostd update` calls it and the next two
#   provision.sh activate           make this program the one that the node boots
#   provision.sh platform           build this program's images and deploy the platform's apps
#   provision.sh down               stop everything that runs and remove every trace in the kernel
#   provision.sh purge              down, and remove the data and the program as well
#
# Every step looks first and does only what is missing, so it may be interrupted and run again at any point.
# Environment: CLUSTER_DOMAIN (default flynn.test), HOSTD_PREFIX (default /opt/hostd), HOSTD_* settings.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
prefix=${HOSTD_PREFIX:-/opt/hostd}
venv=$prefix/venv # a symlink to the boot program; hostd/node/self_update.py describes the layout
has_no_images= # yes: this node gets them from the others
links=${HOSTD_BIN_DIR:-/usr/local/bin}
domain=${CLUSTER_DOMAIN:-flynn.test}
python=/usr/bin/python3
export DEBIAN_FRONTEND=noninteractive PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore

packages=(python3 python3-venv mmdebstrap nftables iptables iproute2 tini e2fsprogs zstd libseccomp2
    golang-github-containers-common ca-certificates git openssh-client openssl procps util-linux curl
    wireguard-tools wireguard-go age)
test_packages=(etcd-server postgresql haproxy nginx-light skopeo docker-registry git-lfs gcc libc6-dev python3-dev
    tcpdump podman runc buildah umoci zsh fish)
vm_packages=(qemu-system-x86 qemu-utils)
program=(hostd netns discovery controller router buildpack rootfs)
sources=("${program[@]}" vagrant/provision.sh vagrant/hostd.service vagrant/{build,legacy}.lock requirements.lock pyproject.toml)
commands=(hostd hostd-bootstrap hostd-backup hostd-restore hostd-rotate hostd-blobstore flynn)

say() { printf '%s\n' "----- $*"; }

# Shows how far `hostd image build` is, whose lines begin with `DONE/ALL`: a bar on a terminal, else the lines.
draw() {
    local part text bar=##############################
    while read -r part text; do
        case "$part" in
        [0-9]*/[0-9]*)
            if [ -t 1 ]; then
                printf '\r\033[K[%-30s] %s %s' "${bar:0:${part%/*} * 30 / ${part#*/}}" "$part" "${text:0:40}"
                continue
            fi ;;
        *) [ ! -t 1 ] || printf '\r\033[K' ;;
        esac
        printf '%s %s\n' "$part" "$text"
    done
}
die() { printf 'provision: %s\n' "$*" >&2; exit 1; }
need_root() { [ "$(id -u)" = 0 ] || die "needs root: it makes namespaces, cgroups and firewall rules. Try: sudo make ${1:-up}"; }

# Says so before anything else happens: the images are made from the machine's own Debian.
need_debian() {
    local ID= VERSION_ID= PRETTY_NAME
    PRETTY_NAME=$(uname -s)
    [ ! -r /etc/os-release ] || . /etc/os-release
    case "$ID-$VERSION_ID-$(uname -m)" in
    debian-1[23]-x86_64 | debian-1[23]-aarch64) ;;
    *) die "not supported: this machine runs $PRETTY_NAME ($(uname -m)). hostd needs Debian 12 or 13 on x86_64 or aarch64; a virtual machine will do." ;;
    esac
}

install_packages() {
    local wanted=("${packages[@]}") missing=() name
    [ "${1:-}" != test ] || wanted+=("${test_packages[@]}")
    [ "${1:-}" != vm ] || wanted+=("${vm_packages[@]}")
    for name in "${wanted[@]}"; do
        [ "$(dpkg-query -W -f '${db:Status-Status}' "$name" 2>/dev/null)" = installed ] || missing+=("$name")
    done
    [ ${#missing[@]} -gt 0 ] || return 0
    need_root
    say "Installing ${missing[*]}"
    # What the tests need must not begin to serve on somebody's machine.
    local policy=/usr/sbin/policy-rc.d
    if [ "${1:-}" = test ] && [ ! -e $policy ]; then
        printf '#!/bin/sh\nexit 101\n' >$policy && chmod 755 $policy
        trap 'rm -f /usr/sbin/policy-rc.d' EXIT
    fi
    apt-get update -qq
    apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
}

pip_install() { "$1/bin/python" -m pip install -q "${@:2}" 2> >(grep -v -e DEPRECATION -e WARNING >&2); }

# Where a virtual environment has its libraries.
site_of() { "$1/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'; }

# The lines of requirements.lock for the named libraries (a regular expression).
pinned() { awk -v names="^($1)==" '/^[^ #]/ { is_named = $0 ~ names } is_named' "$here/requirements.lock"; }

# pip itself is fast when nothing is missing, but asking it costs seconds: a stamp of what went in saves that.
make_venv() {
    local dir=$1 extra=${2:-} stamp
    stamp=$(cat "$here/vagrant/build.lock" "$here/requirements.lock" "$here/pyproject.toml" <(echo "$extra $dir"; $python --version) | sha256sum)
    if [ "$(cat "$dir/.stamp" 2>/dev/null)" != "$stamp" ]; then
        say "Installing the pinned libraries into $dir"
        $python -m venv --without-pip "$dir" # also over one of an older Debian, whose libraries the new Python does not see
        # Unpacking Debian's own pip does what ensurepip does, in a tenth of the time.
        [ -d "$(site_of "$dir")/pip" ] || $python -m zipfile -e /usr/share/python-wheels/pip-*.whl "$(site_of "$dir")"
        # From Python 3.12 on a new environment has no setuptools. It comes first, so that nothing is built with another one.
        pip_install "$dir" --no-compile -r "$here/vagrant/build.lock" -r <(pinned 'click|msgspec|zstandard')
        if [ -z "$extra$has_no_images" ]; then begin_images; fi
        pip_install "$dir" --no-deps --no-build-isolation -r "$here/requirements.lock"
        if [ -n "$extra" ]; then
            pip_install "$dir" -e "$here[$extra]"
        fi
        sync -f "$dir" # after a power cut the stamp must not say more than is there
        printf '%s' "$stamp" >"$dir/.stamp"
    fi
}

# Debian's packages take longest, and need only three libraries: they are installed while pip gets the others, and go first.
begin_images() {
    PYTHONPATH=$here PYTHONDONTWRITEBYTECODE=1 nice -n -10 "$libraries/bin/python" -P -m hostd.cli image build stack >/dev/null 2>&1 &
    trap 'kill %1 2>/dev/null || true' EXIT
}

# iptables on Debian speaks nft, and then so do we; where somebody chose legacy, python-iptables is needed.
install_legacy_backend() {
    case "$(iptables --version 2>/dev/null)" in
    *legacy*)
        "$libraries/bin/python" -c 'import iptc' 2>/dev/null && return
        say "iptables is legacy here: installing python-iptables"
        apt-get install -y -qq --no-install-recommends gcc libc6-dev python3-dev >/dev/null
        pip_install "$libraries" --no-build-isolation -r "$here/vagrant/legacy.lock"
        ;;
    esac
}

# Sets `id` and `own`, this program's ID and directory, and `libraries`, the directory of its libraries.
identify() {
    id=$(cd "$here" && find -L "${sources[@]}" -type f ! -path '*/__pycache__/*' -print0 | LC_ALL=C sort -z | xargs -0 sha256sum | sha256sum)
    id=${id:0:12}
    own=$prefix/programs/$id
    libraries=$(cat "$here/vagrant/build.lock" "$here/requirements.lock" "$here/pyproject.toml" <($python --version) | sha256sum)
    libraries=$prefix/libraries/${libraries:0:12}
}

# Installs this program into a directory of its own. Nothing uses it until it is activated or an update starts it.
install_program() {
    local site
    [ "$(cat "$own/.program" 2>/dev/null)" != "$libraries" ] || return 0
    say "Installing hostd and flynn (program $id) into $prefix"
    rm -rf "$own"
    $python -m venv --without-pip "$own"
    site=$(site_of "$own")
    site_of "$libraries" >"$site/libraries.pth"
    ln -s "$libraries" "$own/libraries"
    mkdir "$own/source"
    (cd "$here" && tar -ch --exclude=__pycache__ "${sources[@]}" README.md) | tar -x --no-same-owner -C "$own/source"
    (cd "$own/source" && cp -a "${program[@]}" "$site/")
    "$own/bin/python" -m compileall -q -j 0 "$site"
    install_command hostd hostd.cli.main
    install_command hostd-bootstrap controller.admin.bootstrap.command
    install_command hostd-backup controller.admin.backup.save
    install_command hostd-restore controller.admin.backup.restore
    install_command hostd-rotate controller.admin.rotate
    install_command hostd-blobstore controller.admin.blobstore
    install_command flynn controller.cli.main
    sync -f "$own"
    printf '%s' "$libraries" >"$own/.program"
    sync "$own/.program" "$own"
}

install_command() {
    printf '#!%s\nimport sys\nfrom %s import main\nsys.exit(main())\n' "$own/bin/python3" "$2" >"$own/bin/$1"
    chmod 755 "$own/bin/$1"
}

# Keeps this program, the boot program, the one before it, and any that a process still runs.
remove_unused_programs() {
    local dir used
    for dir in "$prefix"/programs/*; do
        [ "$dir" != "$own" ] && [ ! "$dir" -ef "$venv" ] && [ ! "$dir" -ef "$prefix/previous" ] || continue
        pgrep -f "/programs/${dir##*/}/bin/" >/dev/null || { rm -f "$dir/.program" && rm -rf "$dir"; }
    done
    used=$(readlink "$prefix"/programs/*/libraries || true)
    for dir in "$prefix"/libraries/*; do
        grep -qxF "$dir" <<<"$used" || { rm -f "$dir/.stamp" && rm -rf "$dir"; }
    done
}

install_all() {
    install_packages
    identify
    [ -z "${JOIN_URL:-}" ] || [ -x "$libraries/bin/python" ] || take_libraries
    make_venv "$libraries"
    install_legacy_backend
    install_program
    # Refuse unsupported state before anything is stopped, activated or removed.
    "$own/bin/python" -I -m hostd.node.state_format
    remove_unused_programs
}

# The rename of the symlink is the only step that changes what the node boots.
activate() {
    local name
    identify
    [ -e "$own/.program" ] || die "program $id is not installed"
    if [ ! "$own" -ef "$venv" ]; then
        [ ! -L "$venv" ] || ln -sfn "$(readlink "$venv")" "$prefix/previous"
        ln -sfn "programs/$id" "$venv.new"
        mv -T "$venv.new" "$venv"
        sync "$prefix"
    fi
    mkdir -p "$links"
    for name in "${commands[@]}"; do
        [ "$(readlink "$links/$name")" = "$venv/bin/$name" ] || ln -sfn "$venv/bin/$name" "$links/$name"
    done
    sync "$links"
    if has_systemd; then
        sed "s|@VENV@|$venv|g" "$here/vagrant/hostd.service" >/etc/systemd/system/hostd.service.new
        sync /etc/systemd/system/hostd.service.new
        mv /etc/systemd/system/hostd.service.new /etc/systemd/system/hostd.service
        rm -f /run/systemd/system/hostd.service.d/update.conf
        systemctl daemon-reload
        systemctl enable --quiet hostd
        sync -f /etc/systemd/system
    fi
}

# HOSTD_NO_SYSTEMD: the tests bring up a node of their own beside the one that systemd may run.
has_systemd() { [ -z "${HOSTD_NO_SYSTEMD:-}" ] && [ -d /run/systemd/system ]; }

is_daemon_running() {
    local lock=${HOSTD_STATE_DIR:-/var/lib/hostd}/hostd.lock
    [ -e "$lock" ] && ! flock --nonblock "$lock" true
}

start_daemon() {
    if has_systemd; then
        # A daemon that keeps failing in its start must not hold on to the previous program.
        is_daemon_running || timeout 300 systemctl restart hostd || die "hostd does not come up; see: journalctl -u hostd"
    else
        "$venv/bin/hostd" up
    fi
}

# Starts a stopped node with this program. If that fails, the node keeps its previous boot program.
start_stopped_node() {
    local before
    before=$(readlink "$venv" || true)
    activate
    (start_daemon) && return
    if [ -n "$before" ] && [ "$before" != "programs/$id" ]; then
        bash "$prefix/$before/source/vagrant/provision.sh" activate
        die "program $id did not start. The node keeps program ${before##*/}; \`hostd up\` starts it."
    fi
    exit 1
}

platform() {
    identify
    "$own/bin/hostd" image build | draw
    "$own/bin/hostd-bootstrap" --default-domain "$domain"
}

# Two at once would install the program over each other. The lock is not passed on: hostd would keep it.
take_lock() {
    local lock=${HOSTD_RUN_DIR:-/run/hostd}.lock
    [ -z "${PROVISION_HAS_LOCK:-}" ] || return 0
    flock --nonblock "$lock" true || say "Waiting for another make up, down or purge to end"
    PROVISION_HAS_LOCK=yes exec flock --close "$lock" bash "${BASH_SOURCE[0]}" "$1"
}

up() {
    need_debian
    need_root up
    take_lock up
    local is_upgrade=
    [ ! -x "$venv/bin/hostd" ] || is_upgrade=yes
    has_no_images=$is_upgrade install_all
    "$own/bin/hostd-bootstrap" --check --domain "$domain"
    if [ -n "$is_upgrade" ]; then
        is_daemon_running || start_stopped_node
        "$venv/bin/hostd" update --local "$id" # run by the boot program, which can undo the update
        "$own/bin/hostd-bootstrap" --no-steps --configure-cli
    else
        activate
        # `begin_images` keeps only one core busy: hostd unpacks its own image on the other.
        if [ -n "$(jobs -r)" ]; then
            "$venv/bin/hostd" image build system | draw
            start_daemon
            "$venv/bin/hostd" image build | draw
        else
            "$venv/bin/hostd" image build | draw
            start_daemon
        fi
        "$venv/bin/hostd-bootstrap" --domain "$domain" --configure-cli
    fi
    wait %1 2>/dev/null || true # `begin_images` tidies up; the commands above have said what went wrong
    cat <<EOF

The cluster is up. What to try next, in a folder with an app of yours (or in a copy of $here/examples/nodejs):

    flynn key-add                              # your SSH public key (ssh-keygen -t ed25519 makes one)
    git init -b main && git add . && git commit -m 'Hello'
    flynn create example
    git push flynn main
    flynn scale web=3
    curl -H 'Host: example.$domain' http://127.0.0.1/
    flynn ps; flynn log -f; flynn --help

    hostd ps; hostd status; make down; hostd purge
EOF
}

# The libraries come from the cluster, too, unless this machine has another Python; all of them or none.
take_libraries() {
    local fitting new=$prefix/libraries.new
    fitting=$($python -c "import platform, sys; print('%d.%d-%s-$prefix' % (*sys.version_info[:2], platform.machine()))")
    rm -rf "$libraries" "$new"
    mkdir -p "$new" "$prefix/libraries"
    if echo "user=join:$JOIN_TOKEN" | curl -fsS -K - --speed-time 60 --cacert "$JOIN_CA" "$JOIN_URL/venv?for=$fitting" 2>/dev/null |
        tar --zstd -x -C "$new" 2>/dev/null && [ -d "$new/${libraries##*/}" ]; then
        sync -f "$new"
        mv "$new/${libraries##*/}" "$libraries"
    fi
    rm -rf "$new"
}

join() {
    need_debian
    need_root join
    [ -n "${JOIN_URL:-}" ] || die "this is for the line that \`hostd token\` prints on a node of the cluster"
    take_lock join
    has_no_images=yes install_all
    is_daemon_running || activate
    "$venv/bin/hostd" join --ca "$JOIN_CA" "$JOIN_URL"
    unset JOIN_TOKEN # or the daemon would inherit it
    start_daemon
    "$venv/bin/hostd-bootstrap" --no-steps --configure-cli
    "$venv/bin/hostd" nodes || true # it has joined, also if it is too busy with its images to say so
}

# The new program installs itself, because the running one may not know what it needs.
install_for_update() {
    need_debian
    need_root install
    take_lock install
    has_no_images=yes install_all
}

down() {
    need_root down
    take_lock down
    if has_systemd && [ -e /etc/systemd/system/hostd.service ]; then
        systemctl disable --quiet hostd 2>/dev/null || true
    fi
    if [ -x "$venv/bin/hostd" ]; then "$venv/bin/hostd" down; else say "hostd is not installed: nothing to stop"; fi
    if has_systemd && [ -e /etc/systemd/system/hostd.service ]; then
        systemctl stop hostd 2>/dev/null || true
        rm -f /etc/systemd/system/hostd.service /run/systemd/system/hostd.service.d/update.conf
        systemctl daemon-reload
    fi
}

purge() {
    need_root purge
    take_lock purge
    down
    local name
    for name in "${commands[@]}"; do
        [ "$(readlink "$links/$name" 2>/dev/null)" != "$venv/bin/$name" ] || rm -f "$links/$name"
    done
    rm -rf -- "${HOSTD_STATE_DIR:-/var/lib/hostd}" "${HOSTD_RUN_DIR:-/run/hostd}" "${HOSTD_CACHE_DIR:-/var/cache/hostd}" "$prefix"
    say "Removed the data and the program. What stays: the Debian packages, and what ~/.flynnrc and ~/.ssh/known_hosts say about the cluster."
}

case "${1:-}" in
packages) need_debian; install_packages "${2:-}" ;;
venv) make_venv "${2:?directory}" "${3:-}" ;;
install) install_for_update ;;
up | join | activate | platform | down | purge) "$1" ;;
*)
    sed -n '2,15s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"
    exit 64
    ;;
esac
