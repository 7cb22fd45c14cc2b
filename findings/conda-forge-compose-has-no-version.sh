#!/usr/bin/env bash
# conda-forge's build of Docker Compose does not know its own version.
#
# A program that names or checks the version of Compose must therefore take it from the package.
# Observed with conda-forge's docker-compose 5.5.1: `docker-compose version --short` prints "dev".
# Requires micromamba.
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d)
trap 'rm -rf "$workdir"' EXIT
micromamba create -qy -r "$workdir/mamba" -p "$workdir/env" -c conda-forge --no-deps docker-compose=5.5.1 >/dev/null
if ! "$workdir/env/bin/docker-compose" version --short | grep -x dev; then
    echo "the behavior no longer reproduces" >&2
    exit 1
fi
