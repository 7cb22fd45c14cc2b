#!/usr/bin/env bash
# npm 12 cannot write a lock file without installing, if a package from the registry has bundled dependencies.
#
# npm 12 refuses dependencies that are URLs by default (`allow-remote`). With `--package-lock-only`, it downloads a
# package with `bundleDependencies` to read them, and takes the registry's own tarball for such a URL. Observed with
# npm 12.2.3: the command fails with EALLOWREMOTE, while a plain `npm install` succeeds. Nuxt 4.7 and Tailwind CSS 4.3
# depend on such packages.
#
# Workaround: add `--allow-remote=all`, or install the packages.
#
# Requires node and npm.
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d)
trap 'rm -rf "$workdir"' EXIT
npm install --silent --no-audit --no-fund --prefix "$workdir/tools" node@26.15.1 npm@12.2.3
export PATH=$workdir/tools/node_modules/.bin:$PATH

install() { # print the outcome of `npm install` in a new project
    cd "$(mktemp -d -p "$workdir")"
    echo '{"dependencies": {"@parcel/watcher-wasm": "2.6.0"}}' >package.json
    npm install --no-audit --no-fund "$@" >log 2>&1 && echo succeeded || grep -om1 EALLOWREMOTE log || true
}
plain_result=$(install)
lock_only_result=$(install --package-lock-only)
echo "npm install: $plain_result; with --package-lock-only: $lock_only_result"
[ "$plain_result" = succeeded ] && [ "$lock_only_result" = EALLOWREMOTE ] || { echo "the behavior no longer reproduces" >&2; exit 1; }
