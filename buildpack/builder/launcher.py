"""Install the launcher script, `/app/.hostd/start`, which starts every process of the app.

The launcher sources `.profile.d`, then executes a process type (`start web`) or any command (`start -- node -e 1`).
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from pathlib import Path

from buildpack.builder import context

LAUNCHER_SCRIPT = """\
#!/bin/sh
# Run a process of this app in the environment that its buildpack prepared.
# usage: start TYPE | start -- COMMAND [ARGUMENT...]
[ -n "${BASH_VERSION-}" ] && [ -z "${POSIXLY_CORRECT-}" ] || {
    unset POSIXLY_CORRECT
    exec /bin/bash "$0" "$@"
}
app=$(cd "${0%/*}/.."@SUBDIRECTORY@ && pwd) || exit 1
export HOME=$app
cd "$app" || exit 1
args=("$@")
[ "$1" = -- ] && type=run || type=$1
export DYNO=${DYNO:-$type.1} # frameworks use this to detect a Heroku-like platform
shopt -s nullglob
for profile in "$app"/.profile.d/*.sh "$app"/.profile; do
    [ ! -f "$profile" ] || . "$profile"
done
shopt -u nullglob
cd "$app" || exit 1
if [ "${args[0]-}" = -- ]; then
    [ "${#args[@]}" -gt 1 ] || { echo "usage: start -- COMMAND [ARGUMENT...]" >&2; exit 64; }
    exec "${args[@]:1}"
fi
file=$app/.hostd/processes/${args[0]-}
if [ "${#args[@]}" -ne 1 ] || [[ ${args[0]} == */* ]] || [ ! -f "$file" ]; then
    echo "hostd: this release has no process type '${args[0]-}'; it has:" $(ls "$app/.hostd/processes") >&2
    exit 127
fi
exec /bin/bash -c "$(<"$file")"
"""


def install(app: Path, processes: Mapping[str, str], subdirectory: str = "") -> None:
    """Write the launcher and each process type's command to `.hostd`. Processes start in `subdirectory` of `app`."""
    directory = app / ".hostd" / "processes"
    directory.mkdir(parents=True, exist_ok=True)
    for name, command in processes.items():
        (directory / name).write_text(command + "\n", encoding="utf-8")
    suffix = shlex.quote(f"/{subdirectory}") if subdirectory else ""
    context.write(app / ".hostd" / "start", LAUNCHER_SCRIPT.replace("@SUBDIRECTORY@", suffix))
