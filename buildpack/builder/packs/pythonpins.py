"""Find the newest Python that an app's pinned packages were published for, without compiling any of them."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from buildpack.builder import context, procfile
from buildpack.builder.packs import mkdocs, pythondeps, pythonweb

_NEWEST_PYTHONS = (
    ("django", "3.2", "3.9"),
    ("django", "4.1", "3.10"),
    ("django", "4.2", "3.11"),
    ("jinja2", "2.11", "3.9"),
    ("psycopg2", "2.9.10", "3.12"),
    ("pydantic", "1.10.17", "3.11"),
    ("pyyaml", "5", "3.8"),
    ("sqlalchemy", "2.0.31", "3.12"),
)
"""(package, version, Python): earlier versions may fail on a newer Python, and their wheels do not show that."""
_OTHER_INDEX = re.compile(r"(?m)^\s*(-i|-f|--(extra-)?index-url|--find-links|--no-index|--no-binary)\b")


def site_requirements(ctx: context.BuildContext) -> list[str]:
    """Return the requirements of a MkDocs site, unless the app has something else to run."""
    names = mkdocs.requirements_files(ctx.app)
    if not names or ctx.previous.has_own_commands:
        return []
    if procfile.has_processes(ctx.app) or pythonweb.commands_by_server(ctx.app):
        return []
    return [line for name in names for line in _requirement_lines(ctx, name)]


def read_pins(ctx: context.BuildContext) -> dict[str, Requirement]:
    """Return the requirements that have an upper bound, by name. Those of another package index are omitted."""
    pins: dict[str, Requirement] = {}
    source = next(iter(pythondeps.dependency_files(ctx.app)), "")
    for line in site_requirements(ctx) + _requirement_lines(ctx, source):
        with suppress(InvalidRequirement):
            pin = Requirement(re.sub(r"\s(#|--).*|\\$", "", line))
            if not pin.marker and any(part.operator in ("==", "~=", "<", "<=") for part in pin.specifier):
                pins[canonicalize_name(pin.name)] = pin
    return pins


def _requirement_lines(ctx: context.BuildContext, source: str) -> list[str]:
    with suppress(ValueError, LookupError, TypeError, AttributeError):  # The install reports a malformed file.
        if source == "poetry.lock":
            packages = pythondeps.read_toml(ctx.app / source)["package"]
            return [f"{package['name']}=={package['version']}" for package in packages if "source" not in package]
        if source == "Pipfile.lock":
            entries = json.loads((ctx.app / source).read_bytes())["default"].items()
            return [name + entry.get("version", "") for name, entry in entries if entry.get("index", "pypi") == "pypi"]
    files: list[Path] = pythondeps.requirement_paths(ctx.app, source, {}) if source.endswith(".txt") else []
    text = "\n".join(context.read_optional(file) for file in files if file.suffix == ".txt")
    return [] if _OTHER_INDEX.search(text) else text.splitlines()


def older_series(ctx: context.BuildContext, candidates: Sequence[str]) -> tuple[str, str] | None:
    """Return the first series that suits all pins, and the pin that needs it. None means the first candidate.

    `candidates` are series such as `3.12`, newest first. A package that has no wheel for any of them is ignored.
    """
    pins, default, cause = read_pins(ctx), candidates[0], ""
    for name, version, newest in _NEWEST_PYTHONS:
        if name in pins and _is_below(pins[name], version) and newest in candidates[1:]:
            candidates, cause = candidates[candidates.index(newest) :], str(pins[name])
    while pins and (error := pythondeps.wheel_error(ctx, "\n".join(map(str, pins.values())), candidates[0])):
        match = re.search(r"Wheels are required for `(\S+)`|(\w[\w.-]*)[=<>]\S+ has no wheels", " ".join(error.split()))
        if not match or (name := match[1] or match[2]) not in pins:
            return None
        pin = str(pins[name])
        if series := next((older for older in candidates[1:] if pythondeps.has_wheel(ctx, pin, older)), ""):
            candidates, cause = candidates[candidates.index(series) :], pin
        elif cause and pythondeps.has_wheel(ctx, pin, default):
            return None  # The app mixes old and new packages, so the old ones must be compiled.
        else:
            del pins[name]
    return (candidates[0], cause) if cause else None


def _is_below(pin: Requirement, version: str) -> bool:
    bounds = [Version(part.version.removesuffix(".*")) for part in pin.specifier if part.operator != "==="]
    return version not in pin.specifier and max(bounds) <= Version(version)
