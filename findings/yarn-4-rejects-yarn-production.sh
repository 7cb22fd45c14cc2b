#!/usr/bin/env bash
# With YARN_PRODUCTION=true, Yarn 1 skips development packages, but Yarn 4 rejects every command.
#
# Yarn 1 reads the variable, and Heroku documents it as an app setting. Yarn 2 and later treat every YARN_* variable as
# one of their own settings. Observed with Yarn 4.18.1: `install` and `run` fail with "Unrecognized or legacy
# configuration settings found: production". Only `--version` works. After an upgrade of Yarn, an app that sets the
# variable can neither be built nor started with `yarn start`.
#
# Workaround: unset the variable unless the app uses Yarn 1.
#
# Requires node and npm.
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d)
trap 'rm -rf "$workdir"' EXIT
npm install --silent --no-audit --no-fund --prefix "$workdir/tools" "yarn@1.22.22" "@yarnpkg/cli-dist@4.18.1"
mkdir "$workdir/app"
cd "$workdir/app"
echo '{"name": "app", "scripts": {"start": "echo started"}}' >package.json
touch yarn.lock

start() { # print the outcome of `yarn start`
    YARN_PRODUCTION=true node "$workdir/tools/node_modules/$1" run start 2>&1 | grep -o "^started\|legacy configuration" || true
}
yarn1_result=$(start yarn/bin/yarn.js)
yarn4_result=$(start @yarnpkg/cli-dist/bin/yarn.js)
echo "Yarn 1: $yarn1_result; Yarn 4: $yarn4_result"
[ "$yarn1_result" = started ] && [ "$yarn4_result" = "legacy configuration" ] || { echo "the behavior no longer reproduces" >&2; exit 1; }
