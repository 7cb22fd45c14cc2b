#!/usr/bin/env bash
# Gitea accepts a new secret in an update of a webhook, but keeps signing deliveries with the old one.
#
# A client must therefore delete the hook and create another. Requires root and micromamba.
# Observed with conda-forge's Gitea 1.25.5: PATCH answers 200 and applies the new URL from the same `config` object.
# The next delivery arrives at that URL, and the script prints "/new is signed with the secret first".
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d)
trap 'kill -9 $(jobs -p) 2>/dev/null; rm -rf "$workdir"' EXIT
cd "$workdir"
micromamba create -qy -r "$workdir/mamba" -p "$workdir/env" -c conda-forge --no-deps gitea=1.25.5 >/dev/null
cat >app.ini <<END
[server]
PROTOCOL = http+unix
HTTP_ADDR = $workdir/socket
DISABLE_SSH = true
[database]
DB_TYPE = sqlite3
[security]
INSTALL_LOCK = true
[webhook]
ALLOWED_HOST_LIST = loopback
END
cat >receiver.py <<'END'
import hmac
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        for secret in ("first", "second"):
            if hmac.new(secret.encode(), body, "sha256").hexdigest() == self.headers["X-Gitea-Signature"]:
                print(f"{self.path} is signed with the secret {secret}")
        self.send_response_only(204)
        self.end_headers()


server = HTTPServer(("127.0.0.1", 0), Receiver)
server.timeout = 120
Path("port").write_text(str(server.server_port))
server.handle_request()
END
python3 receiver.py >observed &
receiver_pid=$!
chown nobody . app.ini
gitea=(setpriv --reuid nobody env HOME="$workdir" USER=nobody "$workdir/env/bin/gitea" -w "$workdir" -c "$workdir/app.ini")
"${gitea[@]}" migrate >/dev/null
"${gitea[@]}" admin user create --username ann --password example-password --email ann@example.test >/dev/null
"${gitea[@]}" web >log 2>&1 &

api() { curl -fs --noproxy '*' --unix-socket socket -u ann:example-password "http://localhost/api/v1/$1" "${@:2}"; }
config() { echo "\"config\": {\"url\": \"http://127.0.0.1:$(cat port)/$1\", \"content_type\": \"json\", \"secret\": \"$2\"}"; }
api version --retry 60 --retry-delay 1 --retry-all-errors >/dev/null
api user/repos --json '{"name": "shop", "auto_init": true, "default_branch": "main"}' >/dev/null
sleep 5 # Gitea reports the first commit as a push, which must not reach the hook.
api repos/ann/shop/hooks --json "{\"type\": \"gitea\", \"active\": true, \"events\": [\"push\"], $(config old first)}" >/dev/null
api repos/ann/shop/hooks/1 -X PATCH --json "{$(config new second)}" >/dev/null
api repos/ann/shop/hooks/1/tests -X POST
wait "$receiver_pid"
cat observed
[ "$(cat observed)" = "/new is signed with the secret first" ] || { echo "the behavior no longer reproduces" >&2; exit 1; }
