#!/usr/bin/env bash
# Yarn 4 ignores HTTPS_PROXY and connects directly to the registry, while npm on the same machine uses the proxy.
#
# Observed with Yarn 4.18.1 and npm 11.19.1. Behind a corporate proxy, `npm ci` works but `yarn install` hangs on its
# first package. If direct connections are allowed, Yarn's requests are missing from the proxy's log.
#
# Workaround: Yarn has its own httpProxy and httpsProxy settings, so copy HTTPS_PROXY to YARN_HTTPS_PROXY.
#
# Requires node, npm, python3, and a registry that npm's configuration can reach without a proxy.
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d)
trap 'rm -rf "$workdir"; kill %1 2>/dev/null || true' EXIT
npm install --silent --no-audit --no-fund --prefix "$workdir/tools" "@yarnpkg/cli-dist@4.18.1"
mkdir "$workdir/app"
cd "$workdir/app"
echo '{"name": "app"}' >package.json
touch yarn.lock

# A proxy that logs each request and rejects it.
cat >"$workdir/proxy.py" <<'END'
import socket

listener = socket.create_server(("127.0.0.1", 0))
print(listener.getsockname()[1], flush=True)
while True:
    client, _ = listener.accept()
    print(client.recv(4096).split()[0].decode(), flush=True)
    client.sendall(b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\n\r\n")
    client.close()
END
python3 "$workdir/proxy.py" >"$workdir/requests.log" &
until [ -s "$workdir/requests.log" ]; do sleep 0.1; done
HTTPS_PROXY="http://127.0.0.1:$(head -1 "$workdir/requests.log")"
export HTTPS_PROXY https_proxy="$HTTPS_PROXY" YARN_HTTP_RETRY=0

count_requests() { # print the number of proxy requests that a command sends
    local before
    before=$(wc -l <"$workdir/requests.log")
    "$@" >/dev/null 2>&1 || true
    echo $(($(wc -l <"$workdir/requests.log") - before))
}
yarn=(node "$workdir/tools/node_modules/@yarnpkg/cli-dist/bin/yarn.js" npm info left-pad)
npm_requests=$(count_requests npm view left-pad version --fetch-retries=0)
yarn_requests=$(count_requests "${yarn[@]}")
workaround_requests=$(YARN_HTTPS_PROXY=$HTTPS_PROXY count_requests "${yarn[@]}")
echo "proxy requests from npm: $npm_requests, from Yarn: $yarn_requests, from Yarn with YARN_HTTPS_PROXY: $workaround_requests"
[ "$npm_requests" -gt 0 ] && [ "$yarn_requests" = 0 ] && [ "$workaround_requests" -gt 0 ] || { echo "the behavior no longer reproduces" >&2; exit 1; }
