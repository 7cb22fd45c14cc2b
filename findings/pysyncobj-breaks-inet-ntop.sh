#!/usr/bin/env bash
# pysyncobj: importing it on Linux breaks socket.inet_ntop for the whole process.
#
# The package has a Windows fallback for inet_pton and inet_ntop. It replaces inet_pton only on Windows, but replaces
# inet_ntop on every platform. Observed with pysyncobj 0.3.17. After the import, socket.inet_ntop raises "TypeError:
# not_windows() takes 0 positional arguments but 5 were given" for a valid address. Any other library in the process
# that calls the function fails in the same way.
#
# Workaround: save socket.inet_ntop before the import and restore it afterwards.
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d)
trap 'rm -rf "$workdir"' EXIT
python3 -m venv "$workdir"
"$workdir/bin/pip" install -q pysyncobj==0.3.17
"$workdir/bin/python" - <<'PYTHON'
import socket

packed = socket.inet_pton(socket.AF_INET, "192.0.2.1")
print("before the import:", socket.inet_ntop(socket.AF_INET, packed))

import pysyncobj

try:
    socket.inet_ntop(socket.AF_INET, packed)
except TypeError as error:
    print("after the import: TypeError:", error)
    assert "not_windows" in str(error), "the error has changed"
else:
    raise SystemExit("the behavior no longer reproduces")
PYTHON
