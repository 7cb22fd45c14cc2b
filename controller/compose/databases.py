"""Replace PostgreSQL, Redis and MariaDB services with resources. All functions are pure.

A resource has its own generated user, password and database name. A service is therefore replaced only if each client
sets all of them in variables that can be rewritten. In any doubt the service keeps its image, which is always correct.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from controller.compose import names
from controller.compose.mounts import bind_volume_name, volume_name
from controller.compose.network import is_public
from controller.compose.types import ComposeProject, ComposeService, ProjectState, Remarks
from controller.model.app_config import ResourceConfig


@dataclass(frozen=True)
class ResourceEngine:
    """A provider, and patterns for the official image's settings.

    `variables` matches all that the image reads, and `plain_variables` (as `NAME=VALUE`) and `plain_command` the
    settings that a resource satisfies, or that only tune the server. `benefits` are what only a resource has.
    """

    provider: str
    title: str
    port: int
    data_path: str
    variables: str
    plain_variables: str
    plain_command: str
    benefits: str


@dataclass(frozen=True)
class DatabaseReplacement:
    """The resource that replaces a service, and the services that it is attached to as `variable`."""

    service: str
    variable: str
    port: int
    resource: ResourceConfig
    clients: frozenset[str]


class _NotReplaceable(Exception):
    """The reason why a service must keep its image."""


_POSTGRES_VERSION, _MARIADB_VERSION, _VALKEY_VERSION = 17, 11, 8
_POSTGRES_SCRAM_VERSION = 14
"""The first version that uses SCRAM by default. A resource allows nothing else, and older clients lack it."""
_POSTGRES = ResourceEngine(
    "postgres",
    f"PostgreSQL {_POSTGRES_VERSION}, no superuser, at most 50 connections",
    5432,
    "/var/lib/postgresql",
    "POSTGRES_.*|PGPORT",
    "POSTGRES_(USER|PASSWORD|DB|DATABASE|HOST|PORT|HOST_AUTH_METHOD)=.*|PGPORT=5432"
    r"|POSTGRES_INITDB_ARGS=( *(--data-checksums|--auth(-host|-local)?=\S+|(--encoding=|-E )(?i:UTF-?8)))* *",
    r"(postgres)?( ?-c (shared_buffers|effective_cache_size|(maintenance_)?work_mem|m(in|ax)_wal_size|log_\w+)=\S+)*",
    "point-in-time restore, rollback with data, tested restores, and failover on several nodes",
)
_MYSQL = ResourceEngine(
    "mysql",
    f"MariaDB {_MARIADB_VERSION}, no root login",
    3306,
    "/var/lib/mysql",
    "(MYSQL|MARIADB)_.*",
    "[A-Z]+_(USER|.*PASSWORD|DATABASE|HOST|PORT|AUTO_UPGRADE|DISABLE_UPGRADE_BACKUP|INITDB_SKIP_TZINFO|LOG_CONSOLE)=.*",
    "(mysqld|mariadbd)?( ?--(default-authentication-plugin=mysql_native_password|character-set-server=utf8mb4"
    r"|innodb[-_](buffer.pool.size|log.file.size|flush.method|flush.log.at.trx.commit)=\S+))*",
    "point-in-time restore and tested restores",
)
_REDIS = ResourceEngine(
    "redis",
    f"Valkey {_VALKEY_VERSION}, no modules",
    6379,
    "/data",
    "REDIS_ARGS|VALKEY_EXTRA_FLAGS",
    "",
    r"(redis-server|valkey-server)?"
    r"( ?--(save( \d*)+|(appendonly|appendfsync|loglevel|requirepass) \S+|maxmemory-policy noeviction"
    r"|port 6379|bind 0\.0\.0\.0|databases (\d|1[0-6])|(protected-mode|replica-read-only) (yes|no)))*",
    "failover on three or more nodes and tested restores",
)
_ENGINES_BY_REPOSITORY = {
    "postgres": _POSTGRES,
    "pgvector/pgvector": _POSTGRES,
    "mysql": _MYSQL,
    "mariadb": _MYSQL,
    "redis": _REDIS,
    "valkey/valkey": _REDIS,
}
_NO_ADDRESS = re.compile(
    r"(?i)[^=]*(TYPE|DRIVER|ENGINE|CLIENT|ADAPTER|DIALECT|VENDOR|PROVIDER|BACKEND|CONNECTION|STORE|USER|NAME|PASS"
    r"|PASSWORD|DB|DATABASE|HANDLER)=[\w-]+"
)
"""An assignment whose value equals a service's name by coincidence, such as `DB_TYPE=postgres`."""
_SUPERUSER_CLIENT = re.compile(r"(.*/)?(logto|notifuse|odoo|zitadel)|temporalio/auto-setup")
"""Images that create databases or roles."""
_URL_SUFFIX = re.compile("(?i)(JDBC_?)?UR[LI]$")
_PART_SUFFIXES = {
    "user": "USER(_?NAME)?",
    "password": "PASS(WORD|WD)?|PWD",
    "database": "(DB|DATABASE)(_?NAME)?|NAME",
}


def replace_databases(
    project: ComposeProject,
    state: ProjectState,
    kept_images: Collection[str],
    resource_services: Collection[str],
    remarks: Remarks,
) -> tuple[ComposeProject, list[DatabaseReplacement]]:
    """Return the project with its clients' credentials rewritten, and the replacements.

    A deployed database never changes between an image and a resource, because its data would be left behind.
    """
    attached = {variable: item for app in state.apps.values() for variable, item in app.config.resources.items()}
    replacements = []
    for name, service in project.services.items():
        variable = f"COMPOSE_{names.to_label(name, 40).upper().replace('-', '_')}_URL"
        engine, existing = _ENGINES_BY_REPOSITORY.get(service.repository), attached.get(variable)
        is_requested, is_image = name in resource_services, not existing and _runs_image(project, state, name)
        if not existing and not is_requested and (not engine or is_image):
            continue
        try:
            if not engine or name in kept_images:
                raise _NotReplaceable("--keep-image names it" if engine else "no resource matches its image")
            if is_image:
                raise _NotReplaceable("it is deployed with its image, and its data would be left behind")
            _check_server(project, name, engine)
            clients = _rewrite_clients(project, name, engine, variable)
            doubts = () if existing else _login_doubts(clients, engine, variable)
            differences = ", and ".join((*_differences(service, engine, is_deployed=bool(existing)), *doubts))
            if differences and not is_requested:
                raise _NotReplaceable(f"{differences} (--use-resource {name} accepts that)")
        except _NotReplaceable as reason:
            if existing:
                advice = "undo that, or dump the data and remove the resource from each app"
                remarks.refuse(name, f"its data is in the resource {existing.name}, but now {reason}; {advice}")
            elif is_requested:
                remarks.refuse(name, f"cannot become a resource, because {reason}; omit --use-resource {name}")
            remarks.note(name, f"runs its image instead of a resource: {reason}")
            if engine:
                remarks.note(name, f"as an image, it has only backups of its volumes, and lacks {engine.benefits}")
            continue
        resource_name = existing.name if existing else _unused_name(f"{project.name}-{name}", state)
        if differences:
            remarks.note(name, f"is a resource as requested, although {differences}")
        if not existing:
            _note_replacement(project, name, resource_name, clients, remarks)
        project = replace(project, services=project.services | clients)
        resource = ResourceConfig(provider=engine.provider, name=resource_name)
        replacements.append(DatabaseReplacement(name, variable, engine.port, resource, frozenset(clients)))
        _check_same_resource(state, name, variable, remarks)
    return project, replacements


def _check_same_resource(state: ProjectState, name: str, variable: str, remarks: Remarks) -> None:
    """Refuse a service whose clients have different resources, as after the restore of one app."""
    configs = [app.config for app in state.apps.values() if variable in app.config.resources]
    used = {config.name: config.resources[variable].name for config in configs}
    if len(set(used.values())) > 1:
        uses = ", ".join(f"{app} uses {resource}" for app, resource in sorted(used.items()))
        advice = f"choose one, and run `flynn -a APP resource attach RESOURCE --as {variable} --force` for the others"
        remarks.refuse(name, f"its clients have different databases: {uses}; {advice}")


def _runs_image(project: ComposeProject, state: ProjectState, name: str) -> bool:
    """Return whether a service has an app, or data in another service's app."""
    volumes = {
        bind_volume_name(project, mount.source) if mount.type == "bind" else volume_name(mount.source)
        for mount in project.services[name].volumes
    }
    type = names.to_label(name, 24)
    return name in state.apps or any(
        volumes & app.volumes or type in app.config.processes for app in state.apps.values()
    )


def _note_replacement(
    project: ComposeProject, name: str, resource_name: str, clients: Mapping[str, ComposeService], remarks: Remarks
) -> None:
    service = project.services[name]
    offer = f"becomes the resource {resource_name} ({_ENGINES_BY_REPOSITORY[service.repository].title}), with backups"
    remarks.note(name, f"{offer}; to run {service.image} instead, pass --keep-image {name}")
    remarks.note(
        name, "its container's settings, such as ports, limits, tuning and volumes, do not apply to a resource"
    )
    if _ENGINES_BY_REPOSITORY[service.repository] is not _REDIS:
        remarks.note(name, "an app that creates databases, users or unusual extensions needs --keep-image")
    remarks.note(name, "its original login does not work; if an installer asks, a client's `flynn env` has the new URL")
    for client, new in clients.items():
        changed = [key for key, value in new.env.items() if value != project.services[client].env[key]]
        remarks.note(client, f"gets the credentials of {resource_name} in {', '.join(changed)}")
    password = _server_credentials(service, _ENGINES_BY_REPOSITORY[service.repository])["password"]
    for client, new in clients.items():
        if kept := [key for key, value in new.env.items() if password and value == password and "PASS" in key.upper()]:
            advice = f"if it connects with that, pass --keep-image {name}"
            remarks.note(client, f"keeps the original password of {name} in {', '.join(kept)}; {advice}")


def _unused_name(text: str, state: ProjectState) -> str:
    base = names.to_label(text, 36)
    candidates = itertools.chain([base], (f"{base}-{number}" for number in itertools.count(2)))
    return next(name for name in candidates if name not in state.resource_names)


def _differences(service: ComposeService, engine: ResourceEngine, *, is_deployed: bool) -> Iterator[str]:
    """Yield the differences from a resource that many apps tolerate, so that the user may accept them."""
    if service.repository == "mysql" and not is_deployed:
        yield "it asks for MySQL, and resources have MariaDB"
    version = re.search(r":(?:.*pg)?(\d+)[^/]*$", service.image.partition("@")[0])
    # Release 0.3.0 made resources of any version of these two, and such a project must stay deployable.
    versions = {} if is_deployed else {"mariadb": _MARIADB_VERSION, "valkey/valkey": _VALKEY_VERSION}
    offered = _POSTGRES_VERSION if engine is _POSTGRES else versions.get(service.repository)
    if offered and version and int(version[1]) > offered:
        yield f"it asks for version {version[1]}, and resources have {offered}"
    if engine is _POSTGRES and not is_deployed and version and int(version[1]) < _POSTGRES_SCRAM_VERSION:
        yield f"it asks for version {version[1]}, whose clients may lack the SCRAM login that resources require"
    if not re.fullmatch(engine.plain_command, " ".join(service.command or ())):
        yield "it has its own command or server options"
    for key, value in service.env.items():
        is_plain = re.fullmatch(engine.plain_variables, f"{key}={value}", re.DOTALL)
        if value and re.fullmatch(engine.variables, key) and not is_plain:
            yield f"it sets {key}"


def _login_doubts(clients: Mapping[str, ComposeService], engine: ResourceEngine, variable: str) -> Iterator[str]:
    """Yield a doubt for each client that may need another login than the resource's."""
    prefix = f"{engine.provider}_"
    for name, client in clients.items():
        rewritten = {key: value for key, value in client.env.items() if variable in value}
        passwords, users = (_related_keys(rewritten, prefix, _PART_SUFFIXES[part]) for part in ("password", "user"))
        has_url = any("://" in value for value in rewritten.values())
        if passwords and not users and not has_url and engine is not _REDIS:
            yield f"{name} may use {passwords[0]} with a built-in user name"
        if engine is _POSTGRES and _SUPERUSER_CLIENT.fullmatch(client.repository):
            yield f"{name} creates databases or roles"


def _check_server(project: ComposeProject, name: str, engine: ResourceEngine) -> None:
    service = project.services[name]
    if service.build or service.entrypoint:
        raise _NotReplaceable("it has its own build or entrypoint")
    if service.count != 1:
        raise _NotReplaceable(f"it has {service.count} replicas")
    if any(map(is_public, service.ports)):
        raise _NotReplaceable("it publishes a port, and resources are reachable only inside the cluster")
    if service.configs or service.secrets:
        raise _NotReplaceable("it mounts secrets or configs")
    other_sources = {mount.source for key, other in project.services.items() if key != name for mount in other.volumes}
    for mount in service.volumes:
        local = project.paths.get(mount.source)
        is_in_use = (local and (local.files or local.problem)) or mount.source in other_sources - {""}
        if is_in_use or not mount.target.startswith(engine.data_path):
            raise _NotReplaceable(f"it mounts files at {mount.target}")


def _server_credentials(service: ComposeService, engine: ResourceEngine) -> dict[str, str]:
    """Return the login and database that the official image creates, by the parts of `RESOURCE_REFERENCE`."""
    env = {key.replace("MARIADB_", "MYSQL_"): value for key, value in service.env.items() if value}
    if engine is _POSTGRES:
        user = env.get("POSTGRES_USER", "postgres")
        return {"user": user, "password": env.get("POSTGRES_PASSWORD", ""), "database": env.get("POSTGRES_DB", user)}
    if engine is _MYSQL:
        password = env.get("MYSQL_PASSWORD" if "MYSQL_USER" in env else "MYSQL_ROOT_PASSWORD", "")
        return {"user": env.get("MYSQL_USER", "root"), "password": password, "database": env.get("MYSQL_DATABASE", "")}
    return {"password": dict(itertools.pairwise(service.command or ())).get("--requirepass", "")}


def _rewrite_clients(
    project: ComposeProject, name: str, engine: ResourceEngine, variable: str
) -> dict[str, ComposeService]:
    credentials = _server_credentials(project.services[name], engine)
    references = {part: "${{" + f"{variable}.{part}" + "}}" for part in credentials}
    clients = {}
    for client, service in project.services.items():
        if client == name:
            continue
        host = names.host_pattern(names.hostnames(project, name, client))
        if re.search(host, names.settings_text(project, client)):
            raise _NotReplaceable(f"{client} names it in a command or a file, where credentials cannot be rewritten")
        if service.repository in _ENGINES_BY_REPOSITORY and name not in service.depends_on:
            continue  # another server that shares an env_file
        try:
            changes = _rewrite_env(service.env, rf"{host}(?::{engine.port})?", credentials, references)
        except _NotReplaceable as reason:
            raise _NotReplaceable(f"{client} {reason}") from None
        if changes:
            changes |= _rewrite_copies(service.env, f"{engine.provider}_", credentials, references)
            clients[client] = replace(service, environment={**service.env, **changes})
        elif name in service.depends_on:
            raise _NotReplaceable(f"{client} depends on it, but has no variable with its address and credentials")
    if not clients:
        raise _NotReplaceable("no service has a variable with its address and credentials")
    return clients


def _rewrite_env(
    env: Mapping[str, str], address: str, credentials: Mapping[str, str], references: Mapping[str, str]
) -> dict[str, str]:
    """Return the changed variables of a client. `address` is a pattern for the server's host and port."""
    url_pattern = rf"(?P<scheme>[\w+]+)://(?:[^/]*@)?(?P<address>{address})(?P<path>/[^?\s]*)?(?P<query>\?\S*)?"
    jdbc_pattern = rf"(?P<server>jdbc:\w+://{address})/(?P<database>[\w-]+)(?P<query>\?(?!.*(user|password)=)\S*)?"
    changes: dict[str, str] = {}
    for key, value in env.items():
        if url := re.fullmatch(url_pattern, value):
            path, query = url["path"] or "", url["query"] or ""
            if re.search("[?&](user|password|dbname)", query) or not re.search(
                "postgres|sql|maria|redis|valkey", url["scheme"]
            ):
                raise _NotReplaceable(f"sets {key} in a form that cannot be rewritten")
            if "database" in credentials:
                if path != "/" + credentials["database"]:
                    raise _NotReplaceable(f"does not name the server's initial database in {key}")
                path = "/" + references["database"]
            copies = _rewrite_copies(env, _URL_SUFFIX.sub("", key), credentials, references)
            # Such a client may pass the URL to JDBC, which accepts no login in it.
            has_separate_login = "@" not in value and references.get("user") in copies.values()
            login = "" if has_separate_login else f"{references.get('user', '')}:{references['password']}@"
            changes |= copies | {key: f"{url['scheme']}://{login}{url['address']}{path}{query}"}
        elif re.fullmatch(address, value) and (host_variable := names.HOST_VARIABLE.fullmatch(key)):
            changes |= _rewrite_related(env, key, host_variable[1], credentials, references)
        elif (jdbc := re.fullmatch(jdbc_pattern, value)) and jdbc["database"] == credentials.get("database"):
            login_parts = {part: credentials[part] for part in ("user", "password")}
            changes |= _rewrite_related(env, key, _URL_SUFFIX.sub("", key), login_parts, references)
            changes[key] = f"{jdbc['server']}/{references['database']}{jdbc['query'] or ''}"
        elif re.search(address, value) and not _NO_ADDRESS.fullmatch(f"{key}={value}"):
            raise _NotReplaceable(f"sets {key} in a form that cannot be rewritten")
    return changes


def _rewrite_related(
    env: Mapping[str, str], key: str, prefix: str, credentials: Mapping[str, str], references: Mapping[str, str]
) -> dict[str, str]:
    """Rewrite the variables that hold the `credentials` for the address in `key`. Their names share its `prefix`."""
    changes: dict[str, str] = {}
    for part, old_value in credentials.items():
        related = _related_keys(env, prefix, _PART_SUFFIXES[part])
        if {env[other] for other in related} != {old_value}:
            raise _NotReplaceable(f"sets {key}, but no variable beside it has the {part}")
        changes |= dict.fromkeys(related, references[part])
    return changes


def _rewrite_copies(
    env: Mapping[str, str], prefix: str, credentials: Mapping[str, str], references: Mapping[str, str]
) -> dict[str, str]:
    """Rewrite further copies of the password and its login, which a client may prefer to those in its URL."""
    changes = {
        key: references[part]
        for part, old_value in credentials.items()
        for key in _related_keys(env, prefix, _PART_SUFFIXES[part])
        if old_value and env[key] == old_value
    }
    has_own_host = bool(_related_keys(env, prefix, "HOST(_?NAME)?|SERVER"))  # That variable decides whose they are.
    return changes if references["password"] in changes.values() and not has_own_host else {}


def _related_keys(env: Mapping[str, str], prefix: str, suffix_pattern: str) -> list[str]:
    return [key for key in env if re.fullmatch(f"{re.escape(prefix)}({suffix_pattern})", key, re.IGNORECASE)]
