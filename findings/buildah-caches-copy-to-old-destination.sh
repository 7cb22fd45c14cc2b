#!/usr/bin/env bash
# `buildah build --layers` copies a file to the destination of an earlier build if that comes from an argument.
#
# The cache key of COPY has the files' digest and the unexpanded destination, and that of ARG has only the names.
# Requires root and micromamba.
# Observed with conda-forge's buildah 1.43.0: "DIR=one: one" and "DIR=two: one".
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d -p /var/tmp)
trap 'rm -rf "$workdir"' EXIT
cd "$workdir"
micromamba create -qy -r "$workdir/mamba" -p "$workdir/env" -c conda-forge buildah=1.43.0 >/dev/null
ln -s /bin/false netavark # required, but unused
mkdir context

buildah() {
    CONTAINERS_HELPER_BINARY_DIR=$workdir unshare --mount env/bin/buildah --root "$workdir/store" \
        --runroot "$workdir/run" --storage-driver vfs "$@"
}
build() {
    buildah build --quiet --layers --isolation chroot --network host \
        --signature-policy env/etc/containers/policy.json --tag result "$@" context >/dev/null
}

printf 'FROM scratch\nARG DIR\nCOPY Dockerfile /$DIR/\n' >context/Dockerfile
for directory in one two; do
    build --build-arg "DIR=$directory"
    echo "DIR=$directory: $(ls "$(buildah mount "$(buildah from --pull=never --signature-policy env/etc/containers/policy.json result)")")" | tee -a observed
done
[ "$(xargs <observed)" = "DIR=one: one DIR=two: one" ] || { echo "the behavior no longer reproduces" >&2; exit 1; }
