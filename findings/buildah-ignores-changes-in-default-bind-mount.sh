#!/usr/bin/env bash
# `buildah build --layers` reuses a step with `RUN --mount=target=/src` after the mounted files have changed.
#
# `bind` is the default type of a mount, but the files are part of the cache key only if `type=bind` is spelled out.
# The image silently keeps the old code. Requires root and micromamba.
# Observed with conda-forge's buildah 1.43.0: "type=bind,target=/src: new" and "target=/src: old".
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d -p /var/tmp)
trap 'rm -rf "$workdir"' EXIT
cd "$workdir"
micromamba create -qy -r "$workdir/mamba" -p "$workdir/env" -c conda-forge buildah=1.43.0 >/dev/null
apt-get download -qq busybox-static 2>/dev/null
dpkg -x busybox-static_*.deb package
mkdir context
find package -type f -path '*/bin/busybox' -exec cp {} context/ \;
ln -s /bin/false netavark # required, but unused with the host's network

for mount in type=bind,target=/src target=/src; do
    printf 'FROM scratch\nCOPY busybox /\nRUN --mount=%s ["/busybox", "cp", "/src/code", "/"]\n' "$mount" >Dockerfile
    for version in old new; do
        echo "$version" >context/code
        CONTAINERS_HELPER_BINARY_DIR=$workdir unshare --mount env/bin/buildah --root "$workdir/store" \
            --runroot "$workdir/run" --storage-driver overlay build --quiet --layers --isolation chroot --network host \
            --signature-policy env/etc/containers/policy.json --ulimit nofile=1024:1024 --ulimit nproc=4096:4096 \
            --file "$workdir/Dockerfile" --output "$workdir/result" context >/dev/null
    done
    echo "$mount: $(cat result/code)" | tee -a observed
done
[ "$(xargs <observed)" = "type=bind,target=/src: new target=/src: old" ] || { echo "the behavior no longer reproduces" >&2; exit 1; }
