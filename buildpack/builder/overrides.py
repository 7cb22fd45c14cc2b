"""Apply the app's variables that stand in for configuration files, so that an app can be fixed without a commit.

They are written into the build's copy of those files, where custom buildpacks and the dependency key also see them.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from pathlib import Path

from buildpack.builder import context, output, procfile, source

_FILE_BY_VARIABLE = {
    "STATICFILE_ROOT": ("Staticfile", "{old}\nroot: {value}\n"),
    "APTFILE_PACKAGES": ("Aptfile", "{old}\n{words}\n"),
    "BUILD_PYTHON_VERSION": (".python-version", "{value}\n"),
}


def process_types(app: Path, variables: Mapping[str, str], predeploy: str = "") -> dict[str, str]:
    """Return the Procfile's process types with `PROCFILE_WEB` and `PROCFILE_RELEASE` applied. Raises `BuildError`.

    `predeploy` is Dokku's script of that name. It becomes the first part of `release`.
    """
    types = procfile.read(app)
    if predeploy and (release := types.get("release")) != predeploy:
        script = f"set -e; {predeploy}"
        types["release"] = f"set -e; (eval {shlex.quote(predeploy)}); set +e; {release}" if release else script
    for type in ("web", "release"):
        name = f"PROCFILE_{type.upper()}"
        if command := variables.get(name, "").strip():
            types[type] = command if len(command.splitlines()) == 1 else f'eval "${name}"'
    for file in () if (app / "Procfile").exists() else app.iterdir():
        if file.name.lower() in ("procfile", "procfile.txt"):
            output.warn(f"Ignoring {file.name}. To use it: git mv {file.name} Procfile")
    return types


def write_files(app: Path, variables: Mapping[str, str], types: Mapping[str, str]) -> None:
    """Update the files that the variables stand in for. `types` is the result of `process_types`."""
    if types != procfile.read(app):
        _replace(app / "Procfile", "".join(f"{type}: {command}\n" for type, command in types.items()))
    for variable, (name, template) in _FILE_BY_VARIABLE.items():
        if value := variables.get(variable):
            output.detail(f"Applying {variable} to {name}")
            old = context.read_optional(app / name)
            _replace(app / name, template.format(old=old, value=value, words="\n".join(value.split())))


def _replace(file: Path, text: str) -> None:
    source.remove(file)  # It may be a link.
    context.write(file, text)
