"""Recognize why a release does not serve, and name the remedy. All functions are pure.

Apps have no error codes, so the rules match their output. That output is untrusted and the user pastes the resulting
command, so a rule takes only variable names and numbers from it.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from controller.model.deployments import ComposeFix, ReleaseDiagnosis
from controller.model.extensions import OPTIONAL_EXTENSIONS, enable_hint
from controller.model.names import USUAL_HTTP_PORTS, is_port
from controller.model.releases import PENDING_PORT_VARIABLE
from controller.model.survey import CodeSurvey
from controller.server.diagnosis.pages import PageFindings
from controller.server.job_files import is_below
from hostd.types.limits import MIB
from hostd.types.network import INTERNAL_ROUTER_HOST

_NAME = r"\b([A-Z][A-Z0-9]{0,30}(?:_[A-Z0-9]{1,30}){1,6}|SECRET|DB[A-Z]{4,8})\b"
_MISSING_VARIABLE = re.compile(
    rf"(?:KeyError: |key not found: |Set the |(?i:variable not found|missing[ a-z]{{0,40}}):? )\W?{_NAME}"
    rf"|{_NAME}\W? (?:(?:environment|env|variable|var|setting|is) ){{0,3}}"
    r"(?:not (?:found|set|defined)|required|missing|must (?:be set|be defined|not be empty))"
    rf"|(?m:^){_NAME}\n +[Ff]ield required"
)
_MISSING_SECRET = re.compile(r"no secret key was set|secret key is required|secret option required|requires a secret")
_OWN_SECRET = re.compile(
    r"(?:(?:DJANGO|FLASK|APP|SESSION|COOKIE|JWT|TOKEN|AUTH|NEXTAUTH|CSRF)_)?SECRET(?:_KEY(?:_BASE)?)?"
)
"""A secret that the app only has to agree on with itself, unlike STRIPE_SECRET_KEY."""
_RANDOM_VALUE = "$(openssl rand -hex 32)"
_MISSING_TABLE = re.compile(r"no such table|(?:relation|[Tt]able) \S{1,200} does(?: not|n't) exist|PendingMigration")
_MISSING_NODE_PACKAGE = re.compile(
    r"Cannot find (?:module|package) '[@a-z]|sh: .*not found\n.*(?:npm |ELIFEC|error)"
    r"|(?m:^)[>$] .*\n\n?\S{0,40}sh: .*not found"
    r"|unable to determine transport target|[Pp]lease install \S+ package|package has not been found installed"
    r"|Failed to load (?:plugin|preset)|Could not load the \S+ module|\bspawn [a-z][\w-]* ENOENT"
)
_MISSING_CHECK_PROGRAM = re.compile(
    r"hostd: port \d+: not up.*: exit status (?:127\b|\d+: \S{0,40}sh: .{1,200}: (?:command )?not found)"
)
_FAILED_CHECK_COMMAND = re.compile(r"hostd: port \d+: not up.{0,40}: exit status \d.{0,300}; the job listens on ")
_FAILED_UV_SYNC = re.compile(
    r"error: [Ff]ailed to (?:remove|create|open|write)\b.{0,300}venv/(?:.*\n)?.*Permission denied"
)
_MISSING_LIBRARY = re.compile(
    r"\b(lib[\w+.-]{1,60}?)(?:\.so[.\d]*)?: cannot open shared object file"
    r"|(?:failed to find|Unable to find|Could not find the) (libmagic|zbar|GDAL|GEOS)\b"
)
_PANGO_PACKAGES = "libpango-1.0-0 libpangoft2-1.0-0 libharfbuzz-subset0"
_DEBIAN_PACKAGES_BY_LIBRARY = {
    "cairo": "libcairo2",
    "egl": "libegl1",
    "gdal": "libgdal36",
    "geos": "libgeos-c1t64",
    "gl": "libgl1 libglib2.0-0t64",  # OpenCV needs both.
    "glib-2.0": "libglib2.0-0t64",
    "gobject-2.0": _PANGO_PACKAGES,  # WeasyPrint loads this one first.
    "gomp": "libgomp1",
    "gthread-2.0": "libglib2.0-0t64",
    "magic": "libmagic1t64",
    "mariadb": "libmariadb3",
    "odbc": "libodbc2",
    "pango-1.0": _PANGO_PACKAGES,
    "pangoft2-1.0": _PANGO_PACKAGES,
    "pq": "libpq5",
    "sndfile": "libsndfile1",
    "vips": "libvips42t64",
    "zbar": "libzbar0t64",
}
_REFUSED_HOST = re.compile(r"DisallowedHost|Invalid HTTP_HOST|Blocked hosts?:")
_SERVER_THAT_READS_HOST = re.compile(r"(?m)^[>$] .*\b(?:sirv|nuxt|server/entry\.mjs)\b")
_SETTINGS_FILE = re.compile(r"(?:\w[\w-]*/)*settings\.py")
_PYTHON_FILE = re.compile(r"(?:\w[\w-]*/)*\w+\.py")
_HOSTS_LINE = 'ALLOWED_HOSTS = ["*"]  # The router of hostd passes on only the routed host names.'
_MIGRATION_OUTPUT = re.compile(r"Running migrations|alembic\.runtime\.migration|migrations? found in prisma")
_VITE_HOST_VARIABLE = "__VITE_ADDITIONAL_SERVER_ALLOWED_HOSTS"
_FAILED_CONNECTION = re.compile(
    r"(?i)refused|ETIMEDOUT|connecting to|(?:can't|could not) (?:connect|translate)|connection to s"
)
_CLIENTS_BY_PROVIDER = {"postgres": r"\b5432\b|psycopg", "mysql": r"\b3306\b|MySQL server", "redis": r"\b6379\b"}
STANDARD_PORTS = {"postgres": 5432, "mysql": 3306, "redis": 6379}
_DATABASE_VARIABLE = re.compile(
    r"(?:DJANGO_|SQLALCHEMY_|CELERY_)?(?P<kind>DB|DATABASE|SQL|POSTGRES(?:QL)?|MYSQL|REDIS|BROKER)_?"
    r"(?P<part>UR[LI]|HOST(?:NAME)?|SERVER|PORT|USER(?:NAME)?|PASS(?:WORD)?|NAME|DB|DATABASE)"
)
_PARTS_BY_PREFIX = {"UR": "", "HO": ".host", "SE": ".host", "PO": ".port", "US": ".user", "PA": ".password"}
_PROVIDERS_BY_KIND = {
    "MYSQL": "mysql",
    "REDIS": "redis",
    "BROKER": "redis",
    "POSTGRES": "postgres",
    "POSTGRESQL": "postgres",
}
_CAUSES_BY_PATTERN = {
    **{
        rf'/{name}\.control"|create extension "{name}"': f"The app needs {name}. To add it, {enable_hint([name])}."
        for name in OPTIONAL_EXTENSIONS
    },
    r"Mongo\w{0,30}Error|:27017\b|openUri\(\)": "The app needs MongoDB, which is not available as a resource. "
    "Run it from a compose file, or set the URL of an external server.",
    r"dialects/postgresql/psycopg\.py.*import_dbapi": "SQLAlchemy needs psycopg 3, its default driver since 2.1. "
    "Add psycopg[binary] to the app's dependencies.",
    r"ModuleNotFoundError|Cannot find (?:module|package)": "The app imports a module that is not installed. "
    "Check its path, or add it to the dependencies that are not only for development.",
    r"(?m)command not found$|^\S{0,9}sh: .*: not found$": "The app's command is not installed. "
    "Add it to the dependencies that are not only for development.",
    r"(?m)\.env\b.{0,30}not found$|[Nn]o such file.{0,200}\.env\W?$": "The app needs a .env file. "
    "Commit an empty one, and set the variables with `flynn env set`.",
    r"site-packages/.*\n(?: {4}.*\n){0,3}(?:ImportError: cannot import name|AttributeError: module )": "Two installed "
    "packages do not fit together, probably because only one is pinned. "
    "Update the last package in the traceback, or pin the one in the error to an older version.",
    r"Missing staticfiles manifest entry": "A page needs a static file that collectstatic has not collected.",
}


@dataclass(frozen=True)
class PortlessHost:
    """A variable with the host of the resource in `url_variable`, whose port the app does not get or ignores."""

    variable: str
    url_variable: str
    provider: str

    @property
    def link_command(self) -> str:
        """The command that makes the resource reachable at the provider's name and standard port."""
        return f"link add {self.provider}:{STANDARD_PORTS[self.provider]} {self.url_variable}"


@dataclass(frozen=True, kw_only=True)
class FailureEvidence:
    """What is known about a release that does not serve.

    Attributes:
        output: The end of the failing job's log.
        variables: The names of the job's variables, including those of resources.
        status: The HTTP status of the failed request, or 0.
        is_running: Whether the release is current and the job is up.
        is_current: Whether the release is current. Otherwise a changed setting restarts the previous one.
        is_first: Whether the app has never run other code.
        pushed_branch: The release's branch, if it was pushed and the survey's paths are those of the repository.
        compose_service: The job's service in the compose file, if that is known.
        debian_packages: The words of APTFILE_PACKAGES, or None for an image, to which that variable does not apply.
        has_finished: Whether a job that should keep running has ended by itself with status 0.
        lacks_command: Whether the job ran only its image's ENTRYPOINT, because nothing gave that a command.
        is_pulled: Whether the image came from a registry, so that build settings do not apply.
        exhausted_memory_bytes: The job's limit, if it was killed for exceeding that.
        local_data: The databases and upload directories that the job has written outside its volumes.
        persistent_paths: The paths that its volumes keep.
        exception: The last one in its log, without secrets.
        has_schema: Whether its start command or a postdeploy script creates the tables.
    """

    app: str
    output: str
    process_type: str = "web"
    survey: CodeSurvey = field(default_factory=CodeSurvey)
    variables: frozenset[str] = frozenset()
    resource_variables: frozenset[str] = frozenset()
    portless_hosts: tuple[PortlessHost, ...] = ()
    host_names: tuple[str, ...] = ()
    status: int = 0
    is_running: bool = False
    is_current: bool = False
    is_loopback_only: bool = False
    is_first: bool = True
    is_compose_app: bool = False
    has_release_command: bool = False
    pushed_branch: str = ""
    compose_service: str = ""
    debian_packages: tuple[str, ...] | None = None
    has_finished: bool = False
    lacks_command: bool = False
    is_pulled: bool = False
    exhausted_memory_bytes: int = 0
    local_data: tuple[str, ...] = ()
    persistent_paths: tuple[str, ...] = ()
    pages: PageFindings = field(default_factory=PageFindings)
    exception: str = ""
    has_schema: bool = False


@dataclass(frozen=True)
class _SuggestedFix:
    """The `flynn` commands run first, then `env` is set, whose values are shell words, and then the migration runs.

    `edit` is a shell command that commits a change. It is followed by a push. `service_keys` belong in a compose file.
    `settings_file` is the file that must allow the host name.
    """

    cause: str
    commands: tuple[str, ...] = ()
    env: Mapping[str, str] = field(default_factory=dict)
    migrates: bool = False
    adds_database: bool = False
    edit: str = ""
    settings_file: str = ""
    service_keys: Mapping[str, object] = field(default_factory=dict)


def diagnose(evidence: FailureEvidence) -> ReleaseDiagnosis:
    """Return the likely cause and the command that fixes it. Both are empty if no rule matches.

    With a status below 400, return what is wrong although the home page works.
    """
    is_serving = 0 < evidence.status < 400 and not evidence.is_compose_app
    rules = _SERVING_RULES if is_serving else (_refused_host,) if 400 <= evidence.status < 500 else _RULES
    remedy = _with_dockerfile(next(filter(None, (rule(evidence) for rule in rules)), None), evidence)
    if remedy is None and rules != (_refused_host,):
        remedy = _SuggestedFix("")
    if remedy is None:
        return ReleaseDiagnosis()
    if evidence.is_compose_app and (remedy.commands or remedy.env or remedy.service_keys or remedy.settings_file):
        return _describe_for_compose(remedy, evidence)
    if evidence.is_first and not is_serving and (remedy.commands or remedy.env or remedy.edit):
        remedy = replace(_with_next_steps(remedy, evidence), edit=remedy.edit)
    return _describe(_with_observations(remedy, evidence), evidence)


def _with_observations(remedy: _SuggestedFix, evidence: FailureEvidence) -> _SuggestedFix:
    """Add what was seen of the job. Its data moves to a volume first, because other commands replace the job."""
    lines, pages, commands = [remedy.cause], evidence.pages, remedy.commands
    if evidence.exception and not 400 <= evidence.status < 500:
        lines.insert(0, f"The app has logged an error:\n> {evidence.exception}")  # It must not look like our advice.
    if pages.debug_setting:
        lines.append(f"Visitors can see the app's internals, because {pages.debug_setting} is on. Turn it off.")
    if pages.lacks_home_page and evidence.is_first and not remedy.cause:
        lines.append("The home page does not exist. If the app should have one, check its start command.")
    if pages.missing_asset:
        lines.append(f"The home page needs {pages.missing_asset[:200]!r}, which the app does not serve.")
    paths = dict.fromkeys([*evidence.local_data, *_planned_database(evidence)])
    if remedy.adds_database:  # The server replaces a file.
        paths = dict.fromkeys(path for path in paths if path.endswith("/"))
    if paths and not evidence.is_compose_app:
        lines.append(f"The app stores data in {', '.join(paths)}, which a restart loses unless a volume keeps it.")
        if evidence.is_running or commands or remedy.env or remedy.migrates:  # Otherwise it would pass for the fix.
            commands = (f"volume keep {shlex.join(paths)}", *commands)
    return replace(remedy, cause="\n".join(filter(None, lines)), commands=commands)


def _planned_database(evidence: FailureEvidence) -> list[str]:
    """Return the SQLite file of a new app's settings, which may not exist yet, unless a volume has it."""
    file = evidence.survey.sqlite_file
    is_used = file and evidence.is_first and _uses_file_database(evidence) and evidence.process_type == "web"
    return [file] if is_used and not is_below(file, evidence.persistent_paths) else []


def _with_dockerfile(remedy: _SuggestedFix | None, evidence: FailureEvidence) -> _SuggestedFix | None:
    """Offer the ignored Dockerfile of a new app that did not start, unless another command is known."""
    is_ignored = evidence.survey.has_unused_dockerfile and "BUILDPACK_URL" not in evidence.variables
    if not is_ignored or not evidence.is_first or evidence.is_running or evidence.is_compose_app:
        return remedy
    remedy = remedy or _SuggestedFix("")
    if remedy.commands or remedy.env or remedy.edit or remedy.migrates:
        return remedy
    cause = f"{remedy.cause}\nThe app's Dockerfile was not used, and may work instead.".lstrip()
    return replace(remedy, cause=cause, env={"BUILDPACK_URL": "dockerfile"})


def _describe_for_compose(remedy: _SuggestedFix, evidence: FailureEvidence) -> ReleaseDiagnosis:
    """Name a change of the file, because the next `compose up` would undo a command. No secret belongs in that file."""
    service, fix = evidence.compose_service, _compose_migration(evidence)
    if remedy.settings_file:
        line = _HOSTS_LINE
        fix = ComposeFix(service=service, file=remedy.settings_file, line=line, before=fix.before, after=fix.after)
        return ReleaseDiagnosis(hint=remedy.cause, compose_fix=fix)
    is_literal = all(re.fullmatch(r"[a-z0-9.-]+", value) for value in remedy.env.values())
    if remedy.commands or not (service and is_literal):
        return ReleaseDiagnosis(hint=f"{remedy.cause}\nChange the service in the compose file.")
    keys = remedy.service_keys or {"environment": dict(remedy.env)}
    edit = json.dumps({"services": {service: keys}})
    hint = f"{remedy.cause}\nMerge this into the compose file: {edit}"
    return ReleaseDiagnosis(hint=hint, compose_edit=edit, compose_fix=fix)


def _compose_migration(evidence: FailureEvidence) -> ComposeFix:
    """Migrate a new service whose log shows no migration. Its next deploy may need the tables, but replaces a file."""
    migration = evidence.survey.migration
    if not (migration and evidence.is_first and evidence.is_running) or _MIGRATION_OUTPUT.search(evidence.output):
        return ComposeFix()
    command = f"flynn -a {evidence.app} exec {evidence.process_type} -- {migration}"
    return ComposeFix(after=command) if _uses_file_database(evidence) else ComposeFix(before=command)


def _with_next_steps(remedy: _SuggestedFix, evidence: FailureEvidence) -> _SuggestedFix:
    """Add what a new app would fail on next, so that one command is enough."""
    if any(host.variable not in remedy.env for host in evidence.portless_hosts):
        links = _standard_ports(evidence)
        cause, commands = f"{remedy.cause}\n{links.cause}", remedy.commands + links.commands
        remedy = replace(remedy, cause=cause, commands=commands, env={**remedy.env, **links.env})
    env = _secret_env(evidence) | dict(remedy.env)
    if evidence.survey.hosts_variable not in evidence.variables:
        env |= _hosts_env(evidence)
    if added_names := sorted(env.keys() - remedy.env.keys()):
        remedy = replace(remedy, cause=f"{remedy.cause}\nThe code also reads {' and '.join(added_names)}.")
    if remedy.migrates or not evidence.survey.migration:
        return replace(remedy, env=env)
    tables = _migration("It also has migrations.", evidence)
    commands = remedy.commands + tables.commands
    return replace(tables, cause=f"{remedy.cause}\n{tables.cause}", commands=commands, env={**tables.env, **env})


def _describe(remedy: _SuggestedFix, evidence: FailureEvidence) -> ReleaseDiagnosis:
    lines, commands, env = [remedy.cause], list(remedy.commands), dict(remedy.env)
    is_pushed_again = bool(remedy.edit) or not evidence.is_running
    migration = evidence.survey.migration if remedy.migrates else ""
    if migration and evidence.is_compose_app:
        lines.append(f"To migrate at each deploy, add a service named migrate with `command: {migration}`.")
    elif migration and not evidence.has_release_command and _is_database_persistent(remedy, evidence):
        lines.append(f"To migrate at each deploy, add this line to the Procfile: `release: {migration}`")
        if is_pushed_again:
            env["PROCFILE_RELEASE"] = shlex.quote(migration)
    if env:
        commands.append("env set " + " ".join(f"{name}={value}" for name, value in env.items()))
    if migration and not is_pushed_again:  # Unlike `run`, this reaches a SQLite file and bypasses an ENTRYPOINT.
        commands.append(f"exec {evidence.process_type} -- {migration}")
    steps = [f"flynn -a {evidence.app} {arguments}" for arguments in commands]
    if remedy.edit:
        steps += [remedy.edit, shlex.join(["git", "push", "flynn", f"HEAD:{evidence.pushed_branch}"])]
    return ReleaseDiagnosis(hint="\n".join(lines), command=" && ".join(steps))


def _is_database_persistent(remedy: _SuggestedFix, evidence: FailureEvidence) -> bool:
    """Return whether a release command would reach the database, once the remedy has been applied."""
    has_volume = bool(evidence.persistent_paths or evidence.local_data or _planned_database(evidence))
    return remedy.adds_database or has_volume or not _uses_file_database(evidence)


def _secret_env(evidence: FailureEvidence) -> dict[str, str]:
    names = filter(_OWN_SECRET.fullmatch, evidence.survey.variables)
    return {name: _RANDOM_VALUE for name in names if name not in evidence.variables}


def _hosts_env(evidence: FailureEvidence) -> dict[str, str]:
    """The router passes on only the app's own names, so a list may allow all. That also covers later routes."""
    name = evidence.survey.hosts_variable
    if not (name and evidence.host_names):
        return {}
    is_list = "ALLOWED_HOST" in name and not evidence.is_compose_app
    return {name: shlex.quote("*" if is_list else evidence.host_names[0])}


def _uses_file_database(evidence: FailureEvidence) -> bool:
    has_server = any(_provider_of(name, "postgres") in ("postgres", "mysql") for name in evidence.variables)
    return "no such table" in evidence.output or not has_server


def _provider_of(variable: str, sql_provider: str) -> str:
    """Return the provider that a variable configures, or an empty string. A name like DB_HOST has `sql_provider`."""
    match = _DATABASE_VARIABLE.fullmatch(variable)
    return _PROVIDERS_BY_KIND.get(match["kind"], sql_provider) if match else ""


def _sqlalchemy_url(variable: str, survey: CodeSurvey) -> str:
    user, password, host, port, database = (
        "${{" + f"{variable}.{part}" + "}}" for part in ("user", "password", "host", "port", "database")
    )
    return f"{survey.postgres_scheme or 'postgresql'}://{user}:{password}@{host}:{port}/{database}"


def _database(cause: str, provider: str, evidence: FailureEvidence, missing: tuple[str, ...] = ()) -> _SuggestedFix:
    """Add a database unless the app has one, and refer to it in the unset variables that the code reads."""
    url_variable = "REDIS_URL" if provider == "redis" else "DATABASE_URL"
    names = [name for name in (*missing, *evidence.survey.variables) if _DATABASE_VARIABLE.fullmatch(name)]
    names = [name for name in names if _provider_of(name, "" if provider == "redis" else provider) == provider]
    if own_names := {url_variable, *names} & (evidence.variables - evidence.resource_variables):
        return _SuggestedFix(f"{cause} Check {', '.join(sorted(own_names))}.")
    needs_scheme = provider == "postgres" and evidence.survey.postgres_scheme
    commands: tuple[str, ...] = () if url_variable in evidence.variables else (f"resource add {provider}",)
    if commands and needs_scheme and url_variable in names:  # A resource's own variable cannot be set.
        url_variable, commands = "POSTGRES_URL", ("resource add postgres --as POSTGRES",)
    env = {}
    for match in filter(None, map(_DATABASE_VARIABLE.fullmatch, names)):
        part = _PARTS_BY_PREFIX.get(match["part"][:2], ".database")
        value = "${{" + url_variable + part + "}}"
        if needs_scheme and not part:
            value = _sqlalchemy_url(url_variable, evidence.survey)
        if match[0] not in (url_variable, "REDIS_DB", *evidence.variables):
            env[match[0]] = shlex.quote(value)
    host_variables = [name for name in env if name.endswith(("HOST", "HOSTNAME", "SERVER"))]
    # Most PostgreSQL drivers read PGPORT, and a link would not forward that port.
    has_port = provider == "postgres" or any(name.endswith(("PORT", "URL", "URI")) for name in names)
    if host_variables and not has_port:
        commands += (PortlessHost(host_variables[0], url_variable, provider).link_command,)
        env |= dict.fromkeys(host_variables, provider)
    if not names:
        cause += f" It must take the address from {url_variable}."
    is_new = provider != "redis" and bool(commands or env)
    return _SuggestedFix(cause, commands, env, migrates=is_new, adds_database=is_new)


def fails_at_standard_port(output: str, provider: str) -> bool:
    """Return whether a log has a failed connection to a provider's standard port, other than on localhost."""
    failures = filter(_FAILED_CONNECTION.search, output.splitlines())
    remote_failures = (line for line in failures if not re.search(r"localhost|127\.0\.0\.1|::1", line))
    return any(re.search(rf"\b{STANDARD_PORTS[provider]}\b", line) for line in remote_failures)


def _standard_ports(evidence: FailureEvidence) -> _SuggestedFix:
    env = {host.variable: host.provider for host in evidence.portless_hosts}
    cause = f"The app gets its database's host in {', '.join(env)}, but not the port, which is not the standard one."
    commands = tuple(dict.fromkeys(host.link_command for host in evidence.portless_hosts))
    if len(commands) > len(set(env.values())):  # Two databases would get the same name.
        advice = "Set the port in the compose file." if evidence.is_compose_app else "See `flynn link add --help`."
        return _SuggestedFix(f"{cause} {advice}")
    return _SuggestedFix(f"{cause} A link provides the standard port.", commands, env)


# The rules


def _memory(evidence: FailureEvidence) -> _SuggestedFix | None:
    if not (limit_mib := evidence.exhausted_memory_bytes // MIB):
        return None
    command = f"limit set {evidence.process_type} memory={2 * limit_mib}M"
    return _SuggestedFix(f"The app needs more than its {limit_mib} MiB of memory.", (command,))


def _url_scheme(evidence: FailureEvidence) -> _SuggestedFix | None:
    if not re.search(r"sqlalchemy\.dialects:postgres\b", evidence.output):
        return None
    cause = "SQLAlchemy needs a URL that starts with postgresql:// instead of postgres://."
    if "DATABASE_URL" not in evidence.resource_variables:
        return _SuggestedFix(cause)
    env = {"DATABASE_URL": shlex.quote(_sqlalchemy_url("POSTGRES_URL", evidence.survey))}
    return _SuggestedFix(cause, ("resource attach DATABASE_URL --as POSTGRES",), env)


def _variables(evidence: FailureEvidence) -> _SuggestedFix | None:
    found = dict.fromkeys("".join(groups) for groups in _MISSING_VARIABLE.findall(evidence.output))
    if "SQLALCHEMY_BINDS" in found or "settings.DATABASES is improperly configured" in evidence.output:
        return _database("The app has no database configured.", "postgres", evidence)
    if secrets := _secret_env(evidence):
        if "SECRET_KEY setting" in evidence.output or _MISSING_SECRET.search(evidence.output):
            found = dict.fromkeys(secrets)  # The message names a setting, which need not be the variable.
    names = tuple(name for name in found if name not in evidence.variables)[:10]
    if not names:
        return None
    remedy = _SuggestedFix(f"The app needs a value for {', '.join(names)}.")
    sql_provider = "mysql" if "mysql" in evidence.output.lower() else "postgres"
    if provider := next(filter(None, (_provider_of(name, sql_provider) for name in names)), ""):
        remedy = _database(remedy.cause, provider, evidence, names)
    known = {name: _RANDOM_VALUE for name in names if _OWN_SECRET.fullmatch(name)} | _hosts_env(evidence)
    env = {name: known.get(name, "VALUE") for name in names if not _DATABASE_VARIABLE.fullmatch(name)}
    advice = " Replace VALUE in the command." if "VALUE" in env.values() and not evidence.is_compose_app else ""
    return replace(remedy, cause=remedy.cause + advice, env={**remedy.env, **env})


def _connection(evidence: FailureEvidence) -> _SuggestedFix | None:
    failures = "\n".join(filter(_FAILED_CONNECTION.search, evidence.output.splitlines()))
    for host in evidence.portless_hosts:
        if INTERNAL_ROUTER_HOST in failures or re.search(_CLIENTS_BY_PROVIDER[host.provider], failures):
            return _standard_ports(evidence)
    for provider, pattern in _CLIENTS_BY_PROVIDER.items():
        if re.search(pattern, failures):
            return _database(f"The app cannot connect to its {provider} database.", provider, evidence)
    return None


def _tables(evidence: FailureEvidence) -> _SuggestedFix | None:
    return _migration("The database lacks a table.", evidence) if _MISSING_TABLE.search(evidence.output) else None


def _missing_port(evidence: FailureEvidence) -> _SuggestedFix | None:
    return _standard_ports(evidence) if evidence.portless_hosts else None


def _unmigrated(evidence: FailureEvidence) -> _SuggestedFix | None:
    """Rely on no error in the log, because libraries word it differently, and a home page may need no table."""
    survey = evidence.survey
    if not evidence.is_running or evidence.is_compose_app:
        return None
    is_migrated = evidence.has_release_command or evidence.has_schema or _MIGRATION_OUTPUT.search(evidence.output)
    if is_migrated or not evidence.is_first or not (survey.migration or survey.schema_arguments(evidence.process_type)):
        return None
    return _migration("Nothing has created the app's tables, unless it does that itself.", evidence)


def _silent_error(evidence: FailureEvidence) -> _SuggestedFix | None:
    """Django logs no exception unless DEBUG is set."""
    if evidence.status != 500 or not evidence.survey.migration or re.search(r"Traceback|\wError\b", evidence.output):
        return None
    if evidence.is_first and evidence.portless_hosts:
        return _standard_ports(evidence)
    if evidence.has_release_command and not _uses_file_database(evidence):
        return None
    return _migration("The log names no cause. The usual one is a database without tables.", evidence)


def _migration(cause: str, evidence: FailureEvidence) -> _SuggestedFix:
    keep_file = "add a volume in the compose file" if evidence.is_compose_app else "flynn volume keep PATH"
    if not evidence.survey.migration:
        arguments = evidence.survey.schema_arguments(evidence.process_type)
        can_load = evidence.is_running if evidence.survey.schema_script else bool(evidence.resource_variables)
        if arguments and can_load and evidence.is_first and not evidence.is_compose_app:  # It may drop tables.
            return _SuggestedFix(f"{cause} The command creates the app's schema. Run it only once.", (arguments,))
        if evidence.has_release_command:
            return _SuggestedFix(f"{cause} Check that the app's release command creates it.")
        if _uses_file_database(evidence) and not _is_database_persistent(_SuggestedFix(cause), evidence):
            return _SuggestedFix(f"{cause} Create it when the app starts, and keep its file: {keep_file}")
        place = "a service named migrate" if evidence.is_compose_app else "the Procfile: `release: COMMAND`"
        return _SuggestedFix(f"{cause} Run the app's migrations in {place}")
    if not _uses_file_database(evidence):
        return _SuggestedFix(cause, migrates=True)
    if evidence.is_first and "DATABASE_URL" in {*evidence.survey.variables} - evidence.variables:
        return _database(f"{cause} The app reads DATABASE_URL, which is not set.", "postgres", evidence)
    if "DATABASE_URL" in evidence.variables:
        cause += " The error is SQLite's, although DATABASE_URL is set. Check which configuration the app selects."
    remedy = _SuggestedFix(cause, migrates=True)
    if _is_database_persistent(remedy, evidence):
        return remedy
    return replace(remedy, cause=f"{cause}\nA SQLite file is lost at each restart, until: {keep_file}")


def _refused_host(evidence: FailureEvidence) -> _SuggestedFix | None:
    survey = evidence.survey
    refusals = "".join(filter(_REFUSED_HOST.search, evidence.output.splitlines()))  # Health checks use another name.
    is_vite = evidence.status == 403 and re.search(r"(?m)^[>$] vite\b|\bVITE v\d", evidence.output)
    is_likely = is_vite or (survey.hosts_file and evidence.status == 400)
    if not evidence.host_names or not (is_likely or evidence.host_names[0] in refusals):
        return None
    cause = f"The app probably refuses the host name {evidence.host_names[0]}."
    if is_vite:
        cause += " Vite's own server is not meant for production."
        return _SuggestedFix(cause, env={_VITE_HOST_VARIABLE: shlex.quote(evidence.host_names[0])})
    if survey.hosts_variable and (evidence.is_first or survey.hosts_variable not in evidence.variables):
        cause += f" It takes its names from {survey.hosts_variable}."
        if survey.hosts_variable in evidence.variables:
            cause += "\nThe fix replaces that variable's current value. Add any names that you still need."
        return _SuggestedFix(cause, env=_hosts_env(evidence))
    place = f"ALLOWED_HOSTS in {survey.hosts_file}" if survey.hosts_file else "the app's allowed hosts"
    cause += f" Add it to {survey.hosts_variable or place}."
    file = _settings_file(evidence)
    if not (file and evidence.pushed_branch) or evidence.is_compose_app:
        return _SuggestedFix(cause, settings_file=file)
    append = f"printf '\\n%s\\n' {shlex.quote(_HOSTS_LINE)} >> {file}"
    return _SuggestedFix(cause, edit=f"{append} && git commit -m 'Allow the host names' {file}")


def _settings_file(evidence: FailureEvidence) -> str:
    """Return the file that has the last word on a new app's ALLOWED_HOSTS, or an empty string."""
    survey = evidence.survey
    if not evidence.is_first:
        return ""
    if _PYTHON_FILE.fullmatch(survey.settings_file) and "DJANGO_SETTINGS_MODULE" not in evidence.variables:
        return survey.settings_file
    return survey.hosts_file if _SETTINGS_FILE.fullmatch(survey.hosts_file) else ""


def _address(evidence: FailureEvidence) -> _SuggestedFix | None:
    """Read the line that hostd adds to the log of a job whose port refuses connections."""
    reports = re.findall(r"refused; the job listens on ([\d.:a-f\[\], ]+)", evidence.output)
    if evidence.is_running or not (reports or evidence.is_loopback_only):
        return None
    addresses = [] if evidence.is_loopback_only else reports[-1].split(", ")
    public = [address for address in addresses if not address.startswith(("127.", "[::1]"))]
    if not public:
        cause = "The app listens only on localhost. It must listen on 0.0.0.0, at the port in $PORT."
        reads_host = "HOST" in evidence.survey.variables or _SERVER_THAT_READS_HOST.search(evidence.output)
        return _SuggestedFix(cause, env={"HOST": "0.0.0.0"} if reads_host else {})  # noqa: S104
    if evidence.is_compose_app and (expected := re.findall(r"hostd: port (\d{1,5}): not up", evidence.output)):
        cause = (
            f"The service does not listen on port {expected[-1]}. Correct its `ports`, or set the port that it uses."
        )
        return _SuggestedFix(cause, env={} if "PORT" in evidence.variables else {"PORT": expected[-1]})
    numbers = (address.rpartition(":")[2] for address in public)
    ports = sorted(set(filter(is_port, numbers)), key=lambda port: (int(port) not in USUAL_HTTP_PORTS, int(port)))
    if not ports:
        return None
    cause = f"The app listens on port {ports[0]}, and requests go to another one."
    if len(ports) > 1:
        cause = f"The app listens on the ports {', '.join(ports)}, but not on $PORT. Put the one for visitors below."
    has_previous_code = not evidence.is_first and not evidence.is_current
    return _SuggestedFix(cause, env={PENDING_PORT_VARIABLE if has_previous_code else "PORT": ports[0]})


def _packages(evidence: FailureEvidence) -> _SuggestedFix | None:
    is_pruned = evidence.survey.omits_dev_dependencies and "NPM_CONFIG_PRODUCTION" not in evidence.variables
    if not is_pruned or not _MISSING_NODE_PACKAGE.search(evidence.output):
        return None
    cause = "The app needs a package that is not installed, probably one of its devDependencies."
    advice = "Move it to dependencies, or install all of them from the next push on."
    return _build_setting(f"{cause}\n{advice}", {"NPM_CONFIG_PRODUCTION": "false"}, evidence)


def _build_setting(cause: str, env: Mapping[str, str], evidence: FailureEvidence) -> _SuggestedFix:
    """Set variables that only a build reads. The commit of a running release is stored, so a push needs a new one."""
    if not evidence.is_running:
        return _SuggestedFix(cause, env=env)
    if not evidence.pushed_branch:
        return _SuggestedFix(f"{cause}\nDeploy again after the command.", env=env)
    return _SuggestedFix(cause, env=env, edit="git commit --allow-empty --only -m Rebuild")


def _library(evidence: FailureEvidence) -> _SuggestedFix | None:
    """Loaders try several spellings, and may log a missing library that is optional. So prefer a known, late one."""
    names = ["".join(groups) for groups in _MISSING_LIBRARY.findall(evidence.output)]
    for name in reversed(names):
        if packages := _DEBIAN_PACKAGES_BY_LIBRARY.get(name.lower().removeprefix("lib").removesuffix("-0")):
            cause = f"The app needs the shared library {name}, which is not installed."
            if evidence.debian_packages is None:
                return _SuggestedFix(f"{cause} Install it in the image. On Debian 13: apt-get install {packages}")
            if added := [package for package in packages.split() if package not in evidence.debian_packages]:
                value = shlex.quote(" ".join([*evidence.debian_packages, *added]))
                return _build_setting(cause, {"APTFILE_PACKAGES": value}, evidence)
    if not names:
        return None
    place = "the image" if evidence.debian_packages is None else "an Aptfile"
    return _SuggestedFix(f"The app cannot load the shared library {names[-1]}. Add the package that has it to {place}.")


def _check_program(evidence: FailureEvidence) -> _SuggestedFix | None:
    if evidence.is_running or not _MISSING_CHECK_PROGRAM.search(evidence.output):
        return None
    cause = "The health check runs a program that the image lacks. Install that program, or remove the check."
    return _without_check_command(cause, evidence)


def _check_command(evidence: FailureEvidence) -> _SuggestedFix | None:
    """Docker serves an app whose HEALTHCHECK fails, so its author may never have noticed a mistake in that command."""
    if evidence.is_running or not _FAILED_CHECK_COMMAND.search(evidence.output):
        return None
    cause = "The app listens, but the command of its health check fails. If the app works, that command is wrong."
    return _without_check_command(cause, evidence)


def _without_check_command(cause: str, evidence: FailureEvidence) -> _SuggestedFix:
    if evidence.is_compose_app:
        return _SuggestedFix(cause, service_keys={"healthcheck": {"test": ["NONE"]}})
    command = f"healthcheck set {evidence.process_type} --path /"
    return _SuggestedFix(f"{cause}\nThe command replaces it with a request for the home page.", (command,))


def _uv_sync(evidence: FailureEvidence) -> _SuggestedFix | None:
    """A layer cannot store the ctime of pyproject.toml, so uv believes that the project has changed since the build."""
    if not _FAILED_UV_SYNC.search(evidence.output) or "UV_NO_SYNC" in evidence.variables:
        return None
    cause = "`uv run` tries to install the project again, which its user may not do. The image already has it."
    return _SuggestedFix(cause, env={"UV_NO_SYNC": "1"})


def _finished(evidence: FailureEvidence) -> _SuggestedFix | None:
    if not evidence.has_finished:
        return None
    if evidence.lacks_command and evidence.process_type == "web":
        cause = "The image has an ENTRYPOINT but no CMD, and ended without starting a server."
        if evidence.is_compose_app:
            return _SuggestedFix(f"{cause} Give the service a `command` in the compose file.")
        if evidence.is_pulled:
            return _SuggestedFix(f"{cause} Give it a `command` in a compose file, and run `flynn compose up`.")
        cause += "\nIf a compose file has the command, run `flynn compose up`. Otherwise replace COMMAND below."
        return _SuggestedFix(cause, env={"PROCFILE_WEB": "'COMMAND'"})
    if evidence.is_compose_app and evidence.process_type != "web":
        cause = "The service's command ended without an error. If it is meant to run only once, label it so."
        return _SuggestedFix(cause, service_keys={"labels": {"flynn.run-once": "true"}})
    goal = "starting a server" if evidence.process_type == "web" else "an error"
    return _SuggestedFix(f"The command ended without {goal}. It must keep running in the foreground.")


def _known_error(evidence: FailureEvidence) -> _SuggestedFix | None:
    causes = (cause for pattern, cause in _CAUSES_BY_PATTERN.items() if re.search(pattern, evidence.output))
    return next(map(_SuggestedFix, causes), None)


_SERVING_RULES = (_missing_port, _url_scheme, _connection, _tables, _unmigrated)
_RULES = (
    _memory,
    _check_program,
    _uv_sync,
    _url_scheme,
    _variables,
    _connection,
    _tables,
    _address,
    _library,
    _packages,
    _known_error,
    _silent_error,
    _unmigrated,
    _check_command,
    _finished,
)
