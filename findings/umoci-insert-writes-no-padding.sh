#!/usr/bin/env bash
# `umoci insert` writes a layer that ends at the last byte of its last file, without padding or end-of-archive marker.
#
# umoci can unpack the layer, because Go's tar reader accepts it. Python's tarfile raises "unexpected end of data".
# Observed with Debian 12's umoci 0.4.7 and Python 3.11: a 6-byte file produces a 518-byte layer.
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d)
trap 'rm -rf "$workdir"' EXIT
cd "$workdir"
apt-get download -qq 'umoci=0.4.7+ds-3*' 2>/dev/null
dpkg -x umoci_*.deb .
PATH=$workdir/usr/bin:$PATH
echo hello >file
umoci init --layout image
umoci new --image image:one
umoci insert --rootless --image image:one file /file
umoci unpack --rootless --image image:one bundle
cmp file bundle/rootfs/file
python3 - <<'PYTHON'
import gzip, pathlib, tarfile

(layer,) = (blob for blob in pathlib.Path("image/blobs/sha256").iterdir() if blob.read_bytes()[:2] == b"\x1f\x8b")
size = len(gzip.decompress(layer.read_bytes()))
try:
    tarfile.open(layer).getnames()
except tarfile.ReadError as error:
    print(f"{size} bytes; tarfile: {error}")
    assert size == 518, "the behavior no longer reproduces"
else:
    raise SystemExit("the behavior no longer reproduces")
PYTHON
