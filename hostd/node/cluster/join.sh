#!/bin/sh
# Join this machine to the cluster that @HOST@ belongs to.
# If it fails, it can be run again while the token is valid.
set -eu
[ "$(id -u)" = 0 ] || { echo "joining requires root: pipe this script to sudo sh" >&2; exit 77; }
prefix=${HOSTD_PREFIX:-/opt/hostd}
# Every user can read a process's arguments, so the token is passed in the environment and through pipes only.
export JOIN_URL=@URL@ JOIN_CA=$prefix/cluster.pem JOIN_TOKEN=@TOKEN@
mkdir -p "$prefix"
rm -rf "$prefix/source"
cat >"$JOIN_CA" <<'EOF'
@AUTHORITY@
EOF
if ! command -v zstd >/dev/null; then
    apt-get update -qq
    apt-get install -y -qq --no-install-recommends zstd >/dev/null
fi
echo "user=join:$JOIN_TOKEN" | curl -fsS -K - --speed-time 60 --cacert "$JOIN_CA" "$JOIN_URL/source" | tar --zstd -x -C "$prefix"
exec bash "$prefix/source/vagrant/provision.sh" join
