#!/usr/bin/env bash
# After an interrupted `restic init`, restic says that the repository does not exist, and also refuses to create it.
#
# `init` writes the key before the `config` file. With only the key, `snapshots` exits with 10, which scripts take as
# the signal to run `init`. Every `init` then fails, and `key remove` cannot open the repository. The key file must be
# deleted through the storage backend. This script creates that state by removing `config` from a new repository.
#
# Observed with restic 0.18.1: `snapshots` exits with 10, and `init` prints "repository already contains keys".
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d)
trap 'rm -rf "$workdir"' EXIT
micromamba create -q -y -r "$workdir/mamba" -p "$workdir/env" --override-channels -c conda-forge restic=0.18.1 >/dev/null
export PATH=$workdir/env/bin:$PATH RESTIC_REPOSITORY=$workdir/repository RESTIC_PASSWORD=example
export RESTIC_CACHE_DIR=$workdir/cache
changed() { echo "the behavior no longer reproduces: $1" >&2; exit 1; }

restic init -q >/dev/null
rm -f "$RESTIC_REPOSITORY/config"
status=0
restic snapshots 2>/dev/null || status=$?
[ $status = 10 ] || changed "snapshots exited with $status"
output=$(restic init 2>&1) && changed "init succeeded"
echo "$output"
[[ $output = *"repository already contains keys"* ]] || changed "init failed differently"
restic key remove "$(ls "$RESTIC_REPOSITORY/keys")" 2>/dev/null && changed "key remove succeeded"
rm -f "$RESTIC_REPOSITORY"/keys/*
restic init -q >/dev/null || changed "init fails without the key too"
