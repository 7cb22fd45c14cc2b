#!/usr/bin/env bash
# Gitea computes `state` and `total_count` of a commit's combined status from the requested page only.
#
# A client must therefore read pages until one is empty, and combine the states itself. Requires root and micromamba.
# Observed with conda-forge's Gitea 1.25.5, for one pending and two successful statuses:
# "pending 3" with limit=3, and "success 2" with limit=2.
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
END
chown nobody . app.ini
gitea=(setpriv --reuid nobody env HOME="$workdir" USER=nobody "$workdir/env/bin/gitea" -w "$workdir" -c "$workdir/app.ini")
"${gitea[@]}" migrate >/dev/null
"${gitea[@]}" admin user create --username ann --password example-password --email ann@example.test >/dev/null
"${gitea[@]}" web >log 2>&1 &

api() { curl -fs --noproxy '*' --unix-socket socket -u ann:example-password "http://localhost/api/v1/$1" "${@:2}"; }
api version --retry 60 --retry-delay 1 --retry-all-errors >/dev/null
api user/repos --json '{"name": "shop", "auto_init": true, "default_branch": "main"}' >/dev/null
for check in a:pending b:success c:success; do
    api repos/ann/shop/statuses/main --json "{\"context\": \"${check%:*}\", \"state\": \"${check#*:}\"}" >/dev/null
done
for limit in 3 2; do
    api "repos/ann/shop/commits/main/status?page=1&limit=$limit" |
        python3 -c 'import json, sys; page = json.load(sys.stdin); print(page["state"], page["total_count"])' | tee -a observed
done
[ "$(xargs <observed)" = "pending 3 success 2" ] || { echo "the behavior no longer reproduces" >&2; exit 1; }
