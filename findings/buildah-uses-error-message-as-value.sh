#!/usr/bin/env bash
# buildah takes the error message of `${NAME:?MESSAGE}` in a Dockerfile as the value of a missing variable.
#
# The build succeeds, where BuildKit stops and prints the message. Requires root and micromamba.
# Observed with conda-forge's buildah 1.43.0: the label is "is_required".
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

printf 'FROM scratch\nARG URL\nLABEL url=${URL:?is_required}\n' >context/Dockerfile
build
observed=$(buildah inspect --format '{{.OCIv1.Config.Labels.url}}' result)
echo "the label is $observed"
[ "$observed" = is_required ] || { echo "the behavior no longer reproduces" >&2; exit 1; }
