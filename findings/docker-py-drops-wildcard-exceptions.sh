#!/usr/bin/env bash
# Docker's Python library leaves out files that a .dockerignore exception with a wildcard keeps in `docker build`.
#
# With `apps` and `!apps/*/package.json`, the usual way to copy a workspace's manifests, it never enters the ignored
# directory. The same exception without a wildcard works. The CLI of Docker 28.5.2 keeps the file in both cases.
# Observed with docker 7.2.0: "literal: True" and "wildcard: False".
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d)
trap 'rm -rf "$workdir"' EXIT
cd "$workdir"
python3 -m venv env
env/bin/pip install -q docker==7.2.0
mkdir -p context/apps/web
touch context/apps/web/package.json

env/bin/python - <<'END' | tee observed
from docker.utils import exclude_paths

for name, exception in (("literal", "!apps/web/package.json"), ("wildcard", "!apps/*/package.json")):
    print(f"{name}:", "apps/web/package.json" in exclude_paths("context", ["apps", exception]))
END
[ "$(xargs <observed)" = "literal: True wildcard: False" ] || { echo "the behavior no longer reproduces" >&2; exit 1; }
