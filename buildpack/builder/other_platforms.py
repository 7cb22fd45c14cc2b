"""Name the configuration files of other platforms, which have no effect here."""

from __future__ import annotations

from pathlib import Path

from buildpack.builder import output

_COMMANDS = "Procfile, flynn env set"
_ALTERNATIVE_BY_FILE = {
    "CHECKS": "flynn healthcheck set",
    "DOKKU_SCALE": "flynn scale",
    "nginx.conf.sigil": "flynn route update",
    "heroku.yml": "Procfile, DOCKERFILE_PATH",
    "captain-definition": "DOCKERFILE_PATH",
    "static.json": "Staticfile",
    "cron.json": "flynn cron add",
    "nixpacks.toml": "Procfile, Aptfile",
    "railpack.json": "Procfile, Aptfile",
    "railway.json": _COMMANDS,
    "railway.toml": _COMMANDS,
    "fly.toml": f"{_COMMANDS}, flynn volume add",
    "render.yaml": f"{_COMMANDS}, flynn resource add",
    "netlify.toml": "Staticfile",
    "vercel.json": "Staticfile",
}


def warn_of_ignored_files(app: Path) -> None:
    """Print one line with each such file in the app's directory, and what takes its place."""
    if files := [f"{name} (use {other})" for name, other in _ALTERNATIVE_BY_FILE.items() if (app / name).is_file()]:
        output.warn(f"Ignoring {', '.join(files)}")
