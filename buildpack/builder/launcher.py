"""Puts the runner into a slug: `/app/.hostd/start`, which starts every process of the app.

The runner reads the buildpack's `.profile.d`, then becomes the command of a process type (`start web`) or any command
(`start -- node -e 1`). Called by `compile`; standard library only.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from pathlib import Path

from buildpack.builder import context as contract

RUNNER = """\
#!/bin/sh
# Becomes a process of this app, with the environment that its buildpack prepared.
# usage: start TYPE | start -- COMMAND [ARGUMENT...]
[ -n "${BASH_VERSION-}" ] && [ -z "${POSIXLY_CORRECT-}" ] || {
    unset POSIXLY_CORRECT
    exec /bin/bash "$0" "$@"
}
app=$(cd "${0%/*}/.."@PLACE@ && pwd) || exit 1
export HOME=$app
cd "$app" || exit 1
wanted=("$@")
[ "$1" = -- ] && type=run || type=$1
export DYNO=${DYNO:-$type.1} # by which frameworks know that they are on a platform of this kind
shopt -s nullglob
for profile in "$app"/.profile.d/*.sh "$app"/.profile; do
    [ ! -f "$profile" ] || . "$profile"
done
shopt -u nullglob
cd "$app" || exit 1
if [ "${wanted[0]-}" = -- ]; then
    [ "${#wanted[@]}" -gt 1 ] || { echo "usage: start -- COMMAND [ARGUMENT...]" >&2; exit 64; }
    exec "${wanted[@]:1}"
fi
file=$app/.hostd/processes/${wanted[0]-}
if [ "${#wanted[@]}" -ne 1 ] || [[ ${wanted[0]} == */* ]] || [ ! -f "$file" ]; then
    echo "hostd: this release has no process type '${wanted[0]-}'; it has:" $(ls "$app/.hostd/processes") >&2
    exit 127
fi
exec /bin/bash -c "$(<"$file")"
"""


def install(app: Path, processes: Mapping[str, str], place: str = "") -> None:
    """Write the runner and the command of each process type into `.hostd`; they run at a place below `app`."""
    folder = app / ".hostd" / "processes"
    folder.mkdir(parents=True, exist_ok=True)
    for name, command in processes.items():
        (folder / name).write_text(command + "\n", encoding="utf-8")
    inside = shlex.quote(f"/{place}") if place else ""
    contract.write(app / ".hostd" / "start", RUNNER.replace("@PLACE@", inside))
