#!/usr/bin/env bash
# pipx: if its first install cannot fetch pip, later installs fail too, although the index is reachable.
#
# On first use, pipx creates a shared environment with the pip that Python bundles, and then upgrades that pip. If the
# upgrade fails, for example under --no-index, the environment stays. The next install does not repeat the upgrade, but
# reports that the shared pip "must be at least version 26.2.2". Observed with pipx 1.21.8 on Python 3.11.
#
# Workaround: offer a current wheel of pip with --find-links whenever --no-index is passed.
set -euo pipefail

workdir=$(mktemp -d)
trap 'rm -rf "$workdir"' EXIT
python3 -m venv "$workdir"
"$workdir/bin/pip" install -q pipx==1.21.8
export PIPX_HOME=$workdir/pipx PIPX_BIN_DIR=$workdir/apps PIPX_MAN_DIR=$workdir/man PIPX_DEFAULT_BACKEND=pip
"$workdir/bin/pipx" install --pip-args=--no-index pyflakes >/dev/null 2>&1 || true
if output=$("$workdir/bin/pipx" install pyflakes 2>&1); then
    echo "the behavior no longer reproduces" >&2
    exit 1
fi
tr '\n' ' ' <<<"$output" | grep 'must be at least'
