#!/usr/bin/env bash
# Valkey's Sentinel does not know QUIT, although the same binary does as a server.
#
# A probe that ends with QUIT and reads until the connection closes therefore waits for its timeout.
# Observed with Valkey 9.1.0: the server replies "OK", and Sentinel "ERR unknown command 'QUIT'".
# Requires micromamba.
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$workdir"' EXIT
cd "$workdir"
micromamba create -q -y -r "$workdir/root" -p "$workdir/env" -c conda-forge valkey-server=9.1.0
export PATH=$workdir/env/bin:$PATH

quit() {
    timeout 30 sh -c "until valkey-cli -s $1 PING >/dev/null 2>&1; do sleep 0.1; done"
    valkey-cli -s "$1" QUIT
}
touch sentinel.conf
valkey-server --version
valkey-server --port 0 --save '' --unixsocket server.sock >/dev/null &
valkey-server sentinel.conf --sentinel --port 0 --unixsocket sentinel.sock >/dev/null &
if ! quit server.sock | grep -x OK || ! quit sentinel.sock | grep "ERR unknown command 'QUIT'"; then
    echo "the behavior no longer reproduces" >&2
    exit 1
fi
