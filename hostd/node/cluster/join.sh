#!/bin/sh
# Join this machine to the cluster that @HOST@ belongs to.
# If this script fails, run it again while the token is valid.
set -eu
[ "$(id -u)" = 0 ] || { echo "joining requires root: pipe this script to sudo sh" >&2; exit 77; }
if [ "$(uname -m)" != @ARCHITECTURE@ ]; then
    echo "cannot join: this machine is $(uname -m), but the cluster's images and apps are built for @ARCHITECTURE@." >&2
    echo "Nothing was installed. The same command still works on an @ARCHITECTURE@ machine." >&2
    exit 1
fi
install_prefix=${HOSTD_PREFIX:-/opt/hostd}
# Every user can read a process's arguments, so the token is passed in the environment and through pipes only.
export JOIN_URL=@URL@ JOIN_CA=$install_prefix/cluster.pem JOIN_TOKEN=@TOKEN@
mkdir -p "$install_prefix"
rm -rf "$install_prefix/source"
cat >"$JOIN_CA" <<'EOF'
@CA_PEM@
EOF
# A new server may still be upgrading itself, so wait for apt's locks as provision.sh does.
export DEBIAN_FRONTEND=noninteractive
deadline_s=$(($(date +%s) + 900))
until command -v zstd >/dev/null ||
    output=$(exec 2>&1 </dev/null; export LC_ALL=C NEEDRESTART_SUSPEND=1; apt-get update -qq || true; apt-get install -y -qq zstd); do
    echo "cannot install zstd: $output" >&2
    echo "$output" | grep -q 'Could not get lock' && [ "$(date +%s)" -lt $deadline_s ] || exit 1
    echo "Waiting for another package manager" >&2
    sleep 10
done
version_dir=$install_prefix/programs/@VERSION_ID@
if [ -e "$version_dir/.program" ]; then # installed by an earlier attempt, or by a release file with --no-start
    cp -a "$version_dir/source" "$install_prefix"
else
    echo "user=join:$JOIN_TOKEN" | curl -fsS -K - --speed-time 60 --cacert "$JOIN_CA" "$JOIN_URL/source" | tar --zstd -x -C "$install_prefix"
fi
exec bash "$install_prefix/source/packaging/provision.sh" join
