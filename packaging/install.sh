#!/bin/sh
# Verify a release of hostd, and install or upgrade this node from it. Run it as root.
#
#   sh hostd-VERSION-ARCH.run [OPTION]...
#   sh install.sh [OPTION]... FILE|URL
#
#   --key FILE         require this public key, and pin it (default: the pinned key, or else the release's own)
#   --allow-downgrade  accept a release that is older than the installed one
#   --no-start         only install, so that starting a cluster or joining one takes less time later
#   --unpack-to DIR    only verify the release and unpack it into an existing directory
#
# A release file consists of this script, a tar archive, and an SSH signature of both (ssh-keygen(1), -Y sign).
# The first and last parts have fixed sizes, so nothing is parsed before it is verified.
set -eu
umask 022
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin # dpkg needs them, and a plain `su` omits them

publisher_key='' # set by `make release`
header_bytes=8192
signature_bytes=4096
file_max_bytes=4294967296
namespace=hostd-release
install_prefix=${HOSTD_PREFIX:-/opt/hostd}
pinned_key_file=$install_prefix/release-key.pub

die() { printf '%s\n' "$*" >&2; exit 1; }

# Install the packages $2... unless the command $1 exists.
require_command() {
    ! command -v "$1" >/dev/null || return 0
    command -v apt-get >/dev/null || die "$1 and apt-get are missing. hostd needs a system that uses apt."
    shift
    echo "Installing $*"
    apt-get update -qq || true # the lists may be recent enough, and the next command reports it if they are not
    DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=600 install -qq --no-install-recommends "$@" \
        >"$work_dir/apt.log" 2>&1 || die "$(tail -n 10 "$work_dir/apt.log")
cannot install $*. Make \`apt-get install $*\` work, and run this command again."
}

# Require room in the directory $1 for $2 copies of the file $3, and a reserve for a node that runs on the same disk.
require_space() {
    required_mib=$(($2 * $(wc -c <"$3") / 1048576 + 256))
    free_mib=$(df -Pk -- "$1" | awk 'END { print int($4 / 1024) }')
    [ "$free_mib" -ge $required_mib ] ||
        die "the release needs $required_mib MiB in ${1%/*}, which has $free_mib MiB. Free some space, or set TMPDIR."
}

# SIGKILL and a power failure skip the trap. A directory is locked before it gets files, and until its run ends.
remove_abandoned_work_dirs() {
    find -H "${work_dir%/*}" -maxdepth 1 -name 'hostd-unpack-*' -type d -uid "$(id -u)" ! -empty \
        -exec flock --nonblock {}/. rm -rf {} \; 2>/dev/null || true
}

select_key() {
    [ -n "$key_file" ] || [ ! -e "$pinned_key_file" ] || key_file=$pinned_key_file
    if [ -z "$key_file" ]; then
        [ -n "$publisher_key" ] ||
            die "no release key is pinned in $pinned_key_file. Run the release file itself once: sh FILE --key PUBLIC_KEY_FILE"
        key_file=$work_dir/publisher.pub
        echo "$publisher_key" >"$key_file"
    fi
    public_key=$(head -n 1 -- "$key_file") || die "cannot read the key $key_file"
    fingerprint=$(echo "$public_key" | ssh-keygen -lf - 2>/dev/null | cut -d ' ' -f 2)
    [ -n "$fingerprint" ] || die "$key_file is not an SSH public key. Use the file release-key.pub of the release's publisher."
    echo "hostd $public_key" >"$work_dir/signers"
}

# Work on a private copy, which cannot change after it is verified. Messages omit a URL, which may contain a secret.
fetch() {
    case $location in
    http://* | https://*)
        require_command curl curl ca-certificates
        echo "Downloading the release"
        (ulimit -f $((file_max_bytes / 512)) && curl -fsSL --globoff --proto-redir =http,https --retry 3 \
            --connect-timeout 30 --speed-time 60 --speed-limit 1024 -o "$copy" "$location") ||
            die "cannot download the release. Check the URL, and the free space in ${work_dir%/*}."
        ;;
    *://*) die "the release's URL must start with https:// or http://" ;;
    *)
        [ -f "$location" ] || die "$location is not a file. Name a release file or its URL."
        require_space "$work_dir" 2 "$location"
        dd bs=1M iflag=count_bytes,fullblock count=$file_max_bytes status=none <"$location" >"$copy" ||
            die "cannot copy $location. Check the free space in ${work_dir%/*}."
        ;;
    esac
}

verify() {
    tail -c $signature_bytes "$copy" >"$work_dir/signature"
    truncate -s -$signature_bytes "$copy"
    if ssh-keygen -Y verify -f "$work_dir/signers" -I hostd -n $namespace -s "$work_dir/signature" <"$copy" >/dev/null 2>&1; then
        echo "The release is signed by the key $fingerprint."
    elif signer=$(ssh-keygen -Y check-novalidate -n $namespace -s "$work_dir/signature" <"$copy" 2>/dev/null); then
        die "the release is signed by the foreign key ${signer##* }, not by $fingerprint. Get it from the publisher that you trust."
    else
        die "the file is damaged, incomplete or not a release of hostd: it has no valid signature. Download it again."
    fi
}

unpack() {
    require_space "$1" 1 "$copy"
    # dd only moves the file's offset. Large reads without a pipe need far fewer system calls.
    { dd bs=$header_bytes skip=1 count=0 status=none && tar -x --record-size=1M -C "$1"; } <"$copy" ||
        die "cannot unpack the release. Check the free space in ${1%/*}."
    rm "$copy"
    architecture=$(cat "$1/source/prebuilt/architecture")
    [ "$architecture" = "$(uname -m)" ] ||
        die "the release is for $architecture, but this machine is $(uname -m). Use the release file for $(uname -m)."
}

release_number() { sed -n 's/^VERSION = "\(.*\)"$/\1/p' "$1/source/discovery/wire/version.py"; }

# The file of the first installation is often still there after an update.
refuse_downgrade() {
    installed=$(release_number "$install_prefix/venv" 2>/dev/null) || return 0
    offered=$(release_number "$work_dir")
    printf '%s\n' "$installed" "$offered" | sort -V -C ||
        die "release $offered is older than the installed release $installed. Add --allow-downgrade if you intend this."
}

main() {
    location='' key_file='' unpack_dir='' allows_downgrade='' action=up
    while [ $# -gt 0 ]; do
        case $1 in
        --key) key_file=${2:?--key needs a file} && shift ;;
        --unpack-to) unpack_dir=${2:?--unpack-to needs a directory} && shift ;;
        --allow-downgrade) allows_downgrade=yes ;;
        --no-start) action=install ;;
        -h | --help) head -n 10 "$0" | sed -n '2,$s/^# \{0,1\}//p' && return ;;
        -*) die "unknown option $1. --help lists the options." ;;
        *) location=$1 ;;
        esac
        shift
    done
    if [ -z "$location" ]; then
        [ -f "$0" ] && [ "$(wc -c <"$0")" -gt $header_bytes ] ||
            die "no release was named. Save the release file and run \`sh FILE\`, or pass its path or URL to install.sh."
        location=$0
    fi
    [ -n "$unpack_dir" ] || [ "$(id -u)" = 0 ] || die "installing hostd requires root. Run the command again with sudo."
    [ -z "$unpack_dir" ] || [ -d "$unpack_dir" ] || die "$unpack_dir is not a directory. Create it first."
    work_dir=$(mktemp -d "${TMPDIR:-/var/tmp}/hostd-unpack-XXXXXX") # /tmp may be in memory
    copy=$work_dir/release
    trap 'rm -rf "$work_dir"' EXIT
    trap 'exit 130' HUP INT TERM
    exec 9<"$work_dir"
    flock 9
    remove_abandoned_work_dirs
    require_command ssh-keygen openssh-client
    select_key
    fetch
    verify
    unpack "${unpack_dir:-$work_dir}"
    [ -z "$unpack_dir" ] || return 0
    [ -n "$allows_downgrade" ] || refuse_downgrade
    script=$work_dir/source/packaging/provision.sh
    [ -e "$script" ] || script=$work_dir/source/vagrant/provision.sh # release 1.0.0
    bash "$script" $action 9<&- # the daemons must not inherit the lock
}

# A truncated download runs nothing, and no step reads the rest of a piped script.
main "$@" </dev/null
exit
