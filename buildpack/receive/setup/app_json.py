"""Translate `app.json` into the setup of a new app.

The format is that of Heroku's "app.json Schema". Unknown keys are ignored, because other platforms extend it and
unrelated tools, such as Expo, use the same file name.
"""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from typing import Any

import msgspec

from buildpack.errors import PushRefused
from controller.model.apps import SETUP_COUNT_MAX, App, AppSetup
from controller.model.forks import ForkKind
from controller.model.releases import RELEASE_PROCESS

_ADDONS = {
    "heroku-postgresql": ("postgres", "DATABASE_URL"),
    "postgresql": ("postgres", "DATABASE_URL"),
    "postgres": ("postgres", "DATABASE_URL"),
    "heroku-redis": ("redis", "REDIS_URL"),
    "redis": ("redis", "REDIS_URL"),
    "rediscloud": ("redis", "REDISCLOUD_URL"),
    "redistogo": ("redis", "REDISTOGO_URL"),
    "openredis": ("redis", "OPENREDIS_URL"),
    "jawsdb": ("mysql", "JAWSDB_URL"),
    "jawsdb-maria": ("mysql", "JAWSDB_MARIA_URL"),
    "cleardb": ("mysql", "CLEARDB_DATABASE_URL"),
    "mysql": ("mysql", "DATABASE_URL"),
}
"""The provider that replaces each add-on, and the variable that the add-on sets."""
_INJECTED_VARIABLES = ("HEROKU_APP_NAME", "HEROKU_PARENT_APP_NAME", "HEROKU_BRANCH", "HEROKU_PR_NUMBER", "PORT")
"""Variables that apps declare as required although Heroku sets them."""
_HEROKU_BUILDPACK_URL = re.compile(r".*[/:]heroku/heroku-buildpack-(go|java|nodejs|php|python|ruby)(?:\.git)?/?")
"""Heroku's own language buildpacks. They are made for Heroku's stack, so the built-in ones replace them."""
FIX_HINT = "fix the file, or ignore it with: flynn env set APP_JSON_PATH="


class _AppJsonVariable(msgspec.Struct, frozen=True):
    value: Any = None
    description: str | None = None
    generator: str | None = None
    required: bool | None = None


class _AppJsonAddon(msgspec.Struct, frozen=True):
    plan: str
    alias: str = msgspec.field(name="as", default="")


class _AppJsonProcess(msgspec.Struct, frozen=True):
    process: str = ""
    quantity: int = 1


class _AppJsonScript(msgspec.Struct, frozen=True):
    command: str


class _AppJsonScripts(msgspec.Struct, frozen=True):
    postdeploy: str | _AppJsonScript | None = None


class _AppJsonDocument(msgspec.Struct, frozen=True):
    env: dict[str, _AppJsonVariable | str | int | float | bool | None] = {}
    addons: list[_AppJsonAddon | str] | str = []
    formation: dict[str, _AppJsonProcess] | list[_AppJsonProcess] = {}
    scripts: _AppJsonScripts = _AppJsonScripts()


@dataclass(frozen=True)
class AppJson:
    """The setup that a file asks for, its `postdeploy` shell command, and sentences on what cannot be provided."""

    setup: AppSetup
    postdeploy: str
    warnings: list[str]


def parse_app_json(content: bytes, app: App) -> AppJson:
    """Parse the file for an app. A review app gets the keys of `environments.review`. Raises `PushRefused`."""
    document = _decode(content, is_review=app.fork_kind is ForkKind.REVIEW)
    resources: dict[str, str] = {}
    counts, warnings = {}, []
    for entry in [document.addons] if isinstance(document.addons, str) else document.addons:
        addon = _AppJsonAddon(entry) if isinstance(entry, str) else entry
        provider, variable = _ADDONS.get(addon.plan.partition(":")[0], ("", ""))
        variable = addon.alias.upper().removesuffix("_URL") + "_URL" if addon.alias else variable
        if not provider:
            warnings.append(f"the add-on {addon.plan[:80]!r} is not available; set its variables with `flynn env set`")
        elif resources.setdefault(variable, provider) != provider:
            warnings.append(f"the add-on {addon.plan[:80]!r} is skipped, because another one sets its variable")
    formation = document.formation
    for type, process in formation.items() if isinstance(formation, dict) else ((p.process, p) for p in formation):
        if type != RELEASE_PROCESS:
            counts[type] = min(process.quantity, SETUP_COUNT_MAX)
        if process.quantity > SETUP_COUNT_MAX:
            warnings.append(f"{type[:40]!r} starts with {SETUP_COUNT_MAX} jobs; add more with `flynn scale`")
    script = document.scripts.postdeploy or ""
    setup = msgspec.structs.replace(_variable_setup(document, app), resources=resources, counts=counts)
    return AppJson(setup, script if isinstance(script, str) else script.command, warnings)


def _decode(content: bytes, *, is_review: bool) -> _AppJsonDocument:
    try:
        fields = json.loads(content.rstrip() or b"{}")
        match fields:
            case {"environments": {"review": dict(overrides)}} if is_review:
                fields |= overrides
        # Files in use write an empty section as null, [] or {}, and numbers and booleans as strings.
        sections = {key: value for key, value in fields.items() if value} if isinstance(fields, dict) else {}
        document = msgspec.convert(sections, _AppJsonDocument, strict=False)
        msgspec.json.encode(document)  # Rejects the unpaired surrogates that `json` accepts.
    except json.JSONDecodeError as error:
        raise PushRefused(f"app.json:{error.lineno}:{error.colno}: {error.msg}", hint=FIX_HINT) from error
    except (msgspec.ValidationError, ValueError, RecursionError) as error:
        raise PushRefused(f"app.json is invalid: {error}", hint=FIX_HINT) from error
    return document


def _variable_setup(document: _AppJsonDocument, app: App) -> AppSetup:
    defaults, generated, required = {}, [], {}
    for name, entry in document.env.items():
        variable = entry if isinstance(entry, _AppJsonVariable) else _AppJsonVariable(value=entry)
        if variable.generator == "secret":
            generated.append(name)
        elif variable.value not in (None, ""):
            defaults[name] = variable.value if isinstance(variable.value, str) else json.dumps(variable.value)
        elif name == "HEROKU_APP_NAME":
            defaults[name] = app.name
        elif name not in _INJECTED_VARIABLES and (
            variable.value is None if variable.required is None else variable.required
        ):
            required[name] = variable.description or ""
    if buildpack := _HEROKU_BUILDPACK_URL.fullmatch(defaults.get("BUILDPACK_URL", "")):
        defaults["BUILDPACK_URL"] = buildpack[1]
    return AppSetup(defaults=defaults, generated=tuple(generated), required=required)
