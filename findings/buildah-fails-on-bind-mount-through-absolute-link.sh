#!/usr/bin/env bash
# buildah fails after a RUN whose bind mount leads through a link with an absolute target.
#
# It resolves the link within the context for the mount, and the command reads the file. It then resolves the link on
# the host for the step's checksum. Requires root, micromamba and a static busybox.
# Observed with conda-forge's buildah 1.43.0: "unable to get createdBy for the node: generating checksum".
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

mkdir context/only-in-context
echo content >context/only-in-context/file
ln -s /only-in-context context/link
cp /bin/busybox context
cat >context/Dockerfile <<'END'
FROM scratch
COPY busybox /
RUN --mount=type=bind,source=link/file,target=/file ["/busybox", "cat", "/file"]
END
observed=$(build --ulimit nofile=1024:1024 --ulimit nproc=4096:4096 2>&1 || true)
echo "$observed"
[[ $observed = *"generating checksum"* ]] || { echo "the behavior no longer reproduces" >&2; exit 1; }
