"""Translate `app.json` into the setup of a new app, and into what every deploy applies.

The format is that of Heroku's "app.json Schema", with the keys that Dokku adds (its `docs/appendices/file-formats`).
A value of the wrong type is an error. A key without an equivalent is reported, unless the file has no key that we
know, because unrelated tools such as Expo use the same file name.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal

import msgspec

from buildpack.errors import PushRefused
from controller.model.apps import DEFAULT_DEPLOY_TIMEOUT_S, SETUP_COUNT_MAX, App, AppSetup
from controller.model.builds import DeclaredSchedule
from controller.model.cron import SCHEDULES_MAX
from controller.model.deployments import DEPLOY_TIMEOUT_MAX_S
from controller.model.forks import ForkKind
from controller.model.names import is_web
from controller.model.releases import RELEASE_PROCESS
from hostd.types.health import HealthCheck

_ADDONS = {
    "heroku-postgresql": ("postgres", "DATABASE_URL"),
    "dokku-postgres": ("postgres", "DATABASE_URL"),
    "postgresql": ("postgres", "DATABASE_URL"),
    "postgres": ("postgres", "DATABASE_URL"),
    "heroku-redis": ("redis", "REDIS_URL"),
    "dokku-redis": ("redis", "REDIS_URL"),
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
_DESCRIPTIVE_KEYS = frozenset(
    "$schema description environments keywords logo name repository success_url version website".split()
)
"""Keys that have no effect on an app. `environments.review` is merged into the document."""
_ADVICE_BY_KEY = {
    "addons.options": "flynn resource add",
    "cron.concurrency_policy": "runs never overlap",
    "env.sync": "flynn env set",
    "formation.autoscaling": "flynn autoscale",
    "formation.service": "flynn port add",
    "formation.size": "flynn limit set",
    "healthchecks.port": "the check uses $PORT",
    "scripts.release": "use `release` in the Procfile",
}
_STRING = rb'("(?:[^"\\]|\\.)*+"?)'  # An optional end keeps the search linear.
_COMMENT = re.compile(_STRING + rb"|//[^\n]*|/\*.*?(?:\*/|\Z)", re.DOTALL)
_TRAILING_COMMA = re.compile(_STRING + rb"|,(?=\s*+[]}])", re.DOTALL)
_DOKKU_PORT = 5000
FIX_HINT = "fix the file, or ignore it with: flynn env set APP_JSON_PATH="

_DurationSeconds = Annotated[int, msgspec.Meta(ge=0, le=3600)]
_CommandLine = Annotated[str, msgspec.Meta(max_length=4096)]
_ScriptText = Annotated[str, msgspec.Meta(max_length=128 * 1024)]
_BuildpackUrl = Annotated[str, msgspec.Meta(max_length=255)]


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
    command: _ScriptText


class _DokkuScripts(msgspec.Struct, frozen=True):
    predeploy: _CommandLine | None = None
    postdeploy: _CommandLine | None = None


class _AppJsonScripts(msgspec.Struct, frozen=True):
    postdeploy: _ScriptText | _AppJsonScript | None = None
    dokku: _DokkuScripts = _DokkuScripts()


class _AppJsonBuildpack(msgspec.Struct, frozen=True):
    url: _BuildpackUrl


class _DokkuTask(msgspec.Struct, frozen=True):
    command: Annotated[_CommandLine, msgspec.Meta(pattern=r"\S")]
    schedule: Annotated[str, msgspec.Meta(max_length=255)]
    maintenance: bool = False
    concurrency_policy: str = ""


class _DokkuHeader(msgspec.Struct, frozen=True):
    name: str
    value: str


class _DokkuCheck(msgspec.Struct, frozen=True, rename="camel"):
    """As in Dokku, a number of 0 selects the default. Every hostd check also requires that the job listens."""

    type: str = ""
    path: str = ""
    command: tuple[str, ...] = ()
    scheme: Literal["http", "https"] = "http"
    http_headers: tuple[_DokkuHeader, ...] = ()
    port: int = 0
    attempts: Annotated[int, msgspec.Meta(ge=0, le=1000)] = 0
    initial_delay: _DurationSeconds = 0
    timeout: _DurationSeconds = 0
    wait: _DurationSeconds = 0
    listening: bool = False
    warn: bool = False


class _AppJsonDocument(msgspec.Struct, frozen=True):
    env: dict[str, _AppJsonVariable | str | int | float | bool | None] = {}
    addons: list[_AppJsonAddon | str] | str = []
    formation: dict[str, _AppJsonProcess] | list[_AppJsonProcess] = {}
    scripts: _AppJsonScripts = _AppJsonScripts()
    buildpacks: Annotated[list[_AppJsonBuildpack | _BuildpackUrl], msgspec.Meta(max_length=16)] = []
    cron: Annotated[list[_DokkuTask], msgspec.Meta(max_length=SCHEDULES_MAX)] = []
    healthchecks: Annotated[dict[str, list[_DokkuCheck]], msgspec.Meta(max_length=64)] = {}
    stack: str = ""


@dataclass(frozen=True, kw_only=True)
class AppJson:
    """What a file asks for. The scripts are shell commands.

    Attributes:
        postdeploy: Heroku's script, which runs once.
        schedules: None leaves those of the app as they are.
        checks: By process type.
        warnings: Sentences on the parts of `setup` that cannot be provided.
        ignored: The keys without an effect, each with its alternative if there is one.
        digest: Identifies the file's content, if there is a file.
    """

    setup: AppSetup = field(default_factory=AppSetup)
    postdeploy: str = ""
    dokku_predeploy: str = ""
    dokku_postdeploy: str = ""
    buildpacks: tuple[str, ...] = ()
    schedules: tuple[DeclaredSchedule, ...] | None = None
    checks: dict[str, HealthCheck] = field(default_factory=dict)
    warnings: tuple[str, ...] = ()
    ignored: tuple[str, ...] = ()
    digest: str = ""


def parse_app_json(content: bytes, app: App) -> AppJson:
    """Parse the file for an app. A review app gets the keys of `environments.review`. Raises `PushRefused`."""
    sections, document = _decode(content, is_review=app.fork_kind is ForkKind.REVIEW)
    setup, warnings = _setup(document, app)
    checks, ignored = _health_checks(document)
    if document != _AppJsonDocument():
        ignored += _unknown_keys(sections, document)
    if any(task.concurrency_policy not in ("", "forbid") for task in document.cron):
        ignored.append("cron.concurrency_policy")
    variables = (entry for entry in document.env.values() if isinstance(entry, _AppJsonVariable))
    if any(variable.generator not in (None, "", "secret") for variable in variables):
        ignored.append("env.generator")
    if document.stack not in ("", "container", "heroku-24"):
        ignored.append("stack")
    script, dokku = document.scripts.postdeploy or "", document.scripts.dokku
    if not (predeploy := (dokku.predeploy or "").strip()).replace("\t", " ").isprintable():
        raise PushRefused("app.json is invalid: scripts.dokku.predeploy must be one line", hint=FIX_HINT)
    buildpacks = (entry if isinstance(entry, str) else entry.url for entry in document.buildpacks)
    return AppJson(
        setup=setup,
        postdeploy=script if isinstance(script, str) else script.command,
        dokku_predeploy=predeploy,
        dokku_postdeploy=dokku.postdeploy or "",
        buildpacks=() if document.stack == "container" else tuple(buildpacks),  # Heroku then builds a Dockerfile.
        schedules=tuple(
            DeclaredSchedule(cron_expression=task.schedule.strip(), command=task.command.strip())
            for task in document.cron
            if not task.maintenance
        ),
        checks=checks,
        warnings=tuple(warnings),
        ignored=tuple(
            f"{key} ({_ADVICE_BY_KEY[key]})" if key in _ADVICE_BY_KEY else key for key in dict.fromkeys(ignored)
        ),
    )


def _decode(content: bytes, *, is_review: bool) -> tuple[dict[str, Any], _AppJsonDocument]:
    """Return the file's sections as they are written, and decoded."""
    for pattern in (_COMMENT, _TRAILING_COMMA):  # Dokku allows both. Spaces keep the positions of errors.
        content = pattern.sub(lambda match: match[1] or re.sub(rb"[^\n]", b" ", match[0]), content)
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
    return sections, document


def _unknown_keys(written: Any, decoded: object, section: str = "") -> Iterator[str]:
    """Yield `KEY` or `SECTION.KEY` for each key that has a value, and for which the decoded type has no field."""
    if isinstance(decoded, msgspec.Struct):
        values = dict(zip(decoded.__struct_encode_fields__, msgspec.structs.astuple(decoded), strict=True))
        for key, value in written.items():
            if key in values:
                yield from _unknown_keys(value, values[key], section or key)
            elif value and key not in _DESCRIPTIVE_KEYS:
                yield f"{section}.{_printable(key)}".removeprefix(".")
    elif isinstance(decoded, dict | list) and decoded is not written:
        for key in decoded if isinstance(decoded, dict) else range(len(decoded)):
            yield from _unknown_keys(written[key], decoded[key], section)


def _printable(name: str) -> str:
    return "".join(filter(str.isprintable, name[:40]))


def _health_checks(document: _AppJsonDocument) -> tuple[dict[str, HealthCheck], list[str]]:
    """Return the first check with a path or a command of each web type, and the keys that this leaves out."""
    checks, ignored = {}, []
    for type, entries in document.healthchecks.items():
        key = f"healthchecks.{_printable(type)}"
        if not is_web(type):
            ignored.append(f"{key} (not a web process)")
            continue
        usable = [entry for entry in entries if (entry.path or entry.command) and not entry.warn]
        if any(entry.warn for entry in entries):
            ignored.append(f"{key} with warn")
        if not usable:
            continue
        first = usable[0]
        checks[type] = check = _health_check(first)
        if re.search(r"[\0- ]", check.path) or not re.fullmatch(r"[A-Za-z0-9.-]{0,253}", check.host or ""):
            raise PushRefused(f"app.json is invalid: {key} has a malformed path or Host", hint=FIX_HINT)
        if any((entry.path, entry.command) != (first.path, first.command) for entry in usable):
            ignored.append(f"{key} after its first path or command")
        if first.port not in (0, _DOKKU_PORT):
            ignored.append("healthchecks.port")
        if any(header.name.lower() not in ("host", "x-forwarded-proto") for header in first.http_headers):
            ignored.append("healthchecks.httpHeaders other than Host")
    return checks, ignored


def _health_check(entry: _DokkuCheck) -> HealthCheck:
    attempts, timeout_s, wait_s = entry.attempts or 3, entry.timeout or 5, entry.wait or 5
    start_timeout_s = min(entry.initial_delay + attempts * (timeout_s + wait_s), DEPLOY_TIMEOUT_MAX_S)
    timing = HealthCheck(
        interval_s=wait_s,
        timeout_s=timeout_s,
        failures_until_down=attempts,
        start_timeout_s=start_timeout_s if start_timeout_s > DEFAULT_DEPLOY_TIMEOUT_S else msgspec.UNSET,
    )
    if entry.command:
        return msgspec.structs.replace(timing, kind="command", command=entry.command, requires_connection=True)
    host = next((header.value for header in entry.http_headers if header.name.lower() == "host"), "")
    path = "/" + entry.path.removeprefix("/")
    return msgspec.structs.replace(timing, kind=entry.scheme, path=path, host=host.partition(":")[0] or msgspec.UNSET)


def _setup(document: _AppJsonDocument, app: App) -> tuple[AppSetup, list[str]]:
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
    return msgspec.structs.replace(_variable_setup(document, app), resources=resources, counts=counts), warnings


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
