"""Point out the mistakes that published templates commonly have. Nothing is changed, because each is only likely."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from typing import Any

from controller.compose.catalog.document import TemplateDocument
from controller.compose.catalog.types import PROJECT_DIRECTORY
from controller.compose.network import ROUTES_LABEL
from controller.compose.types import Remarks
from controller.model.compose import is_system_path

_URL_HOST = re.compile(
    r"\b(?:https?|wss?|amqp|mongodb|mysql|postgres\w*|redis)://(?:[^\s/]*@)?([\w-]+)(?::\d+)?(?:/|$)"
)
_BROWSER_VARIABLE = re.compile(r"(NEXT_PUBLIC|NUXT_PUBLIC|REACT_APP|VITE|VUE_APP)_\w+")
_ACCESS_VARIABLE = re.compile(
    r"(?i)(.*_)?(ADMIN|AUTH|INSTANCE|JWT|ROOT|SESSION)_(\w+_)?(PASS|PASSWORD|SECRET|TOKEN)|API_KEYS"
)
_OUTSIDE_LOGIN = re.compile(r"(?i)SMTP|MAIL|CLIENT|AWS|TWILIO|GOOGLE|GITHUB")
_FILE_TARGET = re.compile(r".*\w\.(conf|db|ini|json|sock|sqlite3?|toml|xml|ya?ml)")
_EXAMPLE_SETTING = re.compile(
    r"(?i)\w+=(\w+://)?(<?your(?!ls)[\w .:>-]+|change.?me.*|fill"
    r"|((smtp|mail|www)\.)?(example|(my|your-?)?domain)\.(com|org)/?)"
)
_LOOPBACK_URL = re.compile(r"http://(?:localhost|127\.0\.0\.1):(\d+)(/.*)?")
_RELATIVE_DATA_PATH = re.compile(r".*(CONFIG|DATA|DATABASE|DB|STORAGE|UPLOADS?)_(DIR|PATH)=[\w.]+/.*")
_DATA_DIRECTORIES = {"postgres|pgvector/pgvector": "/var/lib/postgresql", "mysql|mariadb": "/var/lib/mysql"}
_POSTGRES_18 = re.compile(r"(docker\.io/)?(library/)?postgres(:(latest|alpine|1[89]\b.*))?")
_OPEN_SETTINGS = (
    r"(?i)(?!.*(SMTP|MAIL|LDAP|OIDC))((.*[_.])?"
    r"((ENABLE|REQUIRE|USE)_?(AUTH|LOGIN|SECURITY)|(AUTH|AUTHENTICATION|SECURITY)([_.](ENABLED|MODE|POLICY|TYPE))?"
    r"|RANDOM_?PASSWORD)=(false|0|no|off|none|disabled)"
    r"|(.*_)?(ALLOW_(ANONYMOUS|UNAUTHENTICATED)|AUTO_LOGIN|(DISABLE|NO)_AUTH)=(true|1|yes))"
)
_DOUBTFUL_SETTINGS = {
    _OPEN_SETTINGS: "may leave it without a login, or with a known password",
    r"((APP|DJANGO|FLASK)_)?DEBUG=(?i:true|1)": "may show its settings to visitors",
    r"(?!.*INTERNAL)(.*(ORIGINS?|DOMAIN|(APP|AUTH|BASE|PUBLIC|ROOT|SITE)_?URL)|URL|HOST)=(https?://)?localhost\b.*": (
        "names localhost, but may need the public address"
    ),
    r".*((APP|BASE|PUBLIC|SERVER|SITE)_URL|URL_ROOT)=[\w-]+(\.[\w-]+)+": "has no scheme, but may need one",
    r"(HOST|.*(SERVER_HOST|ALLOWED_HOSTS|(APP|COOKIE)_DOMAIN))=https?://.*": "is a URL, but may need to be a host name",
    r".*(TRUSTED_PROX|REAL_IP)\w*=.*\b(172\.|private).*": "trusts Docker's addresses, and the router may have others",
}
"""Patterns for `NAME=VALUE` in a public service."""


def note_defects(document: TemplateDocument, generated: Collection[str], remarks: Remarks) -> None:
    """Record a warning for each likely mistake. The services must already have their routes."""
    for name in document.services:
        for text in (
            *_unknown_hosts(document, name),
            *_missing_route(document, name),
            *_doubtful_settings(document, name),
            *_loopback_urls(document, name),
            *_weak_secrets(document, name, generated),
            *_misplaced_volumes(document, name),
        ):
            remarks.note(name, f"WARNING: {text}")


def _is_public(service: dict[str, Any]) -> bool:
    return ROUTES_LABEL in service["labels"] or bool(service.get("ports"))


def _unknown_hosts(document: TemplateDocument, name: str) -> Iterator[str]:
    known = {host for other in document.services for host in document.hostnames(other)}
    known |= {"localhost", *(link.rpartition(":")[2] for link in document.services[name].get("links", ()))}
    for key, value in document.env(name).items():
        hosts = _URL_HOST.findall(value)
        if key.upper().endswith("_HOST") and re.fullmatch(r"(?!true$|false$)[a-z][\w-]+", value):
            hosts.append(value)
        if any(host.lower() not in known for host in hosts):
            yield f"{key} names a host that is no service here; if the app needs it, use --set or --override"
        server = document.services.get(value.removeprefix("http://").rstrip("/")) if "//" in value else None
        if server and not re.search(r"\b80\b", server["labels"].get(ROUTES_LABEL, "80")):
            yield f"{key} leads to port 80 of a service whose URL has another port; --set or --override changes it"


def _missing_route(document: TemplateDocument, name: str) -> Iterator[str]:
    """Find an HTTP server to which nothing leads. One that only depends on others is probably a worker."""
    service, others = document.services[name], {key: item for key, item in document.services.items() if key != name}
    check = " ".join(service.get("healthcheck", {}).get("test", ()))
    is_http = "http://" in check or re.search("(api|backend|server)$", name)
    is_needed = any(ROUTES_LABEL in item["labels"] and name in item.get("depends_on", ()) for item in others.values())
    is_isolated = others and not service.get("depends_on") and not service.get("ports")
    is_reached = ROUTES_LABEL in service["labels"] or document.is_named_by_others(name)
    if is_http and (is_needed or is_isolated) and not is_reached:
        advice = f"if browsers need it, --override can add a label such as {ROUTES_LABEL}=PORT=HOST/api"
        yield f"it seems to serve HTTP, but has no URL, and no service is given its address; {advice}"


def _doubtful_settings(document: TemplateDocument, name: str) -> Iterator[str]:
    service, env = document.services[name], document.env(name)
    if examples := [key for key in env if _EXAMPLE_SETTING.fullmatch(f"{key}={env[key]}")]:
        yield f"it has only an example for {', '.join(examples)}; if the app needs it, use --set or --override"
    if not _is_public(service):
        return
    if any(port["target"] == 25 for port in service.get("ports", ())):
        yield "all mail on port 25 comes from the router's address, so SPF fails, and trusting it makes an open relay"
    if {"-dev", "start-dev"} & set(service.get("command") or ()):
        yield "it runs in development mode, which may keep data only in memory; --override can change its command"
    for pattern, problem in _DOUBTFUL_SETTINGS.items():
        for key in (key for key in env if re.fullmatch(pattern, f"{key}={env[key]}")):
            yield f"{key} {problem}; --set or --override changes it"


def _loopback_urls(document: TemplateDocument, name: str) -> Iterator[str]:
    env, routed = document.env(name), re.findall(r"(\d+)=", document.services[name]["labels"].get(ROUTES_LABEL, ""))
    for key, value in env.items():
        if routed and (url := _LOOPBACK_URL.fullmatch(value)) and url[1] not in routed:
            yield f"{key} names port {url[1]} of the job itself, which browsers cannot reach"


def _weak_secrets(document: TemplateDocument, name: str, generated: Collection[str]) -> Iterator[str]:
    service = document.services[name]
    if not _is_public(service):
        return
    env = service.get("environment", {})
    empty = [key for key in env if not env[key] and _ACCESS_VARIABLE.fullmatch(key) and not _OUTSIDE_LOGIN.search(key)]
    if empty:
        yield f"without a value for {', '.join(empty)}, it may be open or use a known default; use --set or --override"
    if shown := [key for key in env if _BROWSER_VARIABLE.fullmatch(key) and env[key] in generated]:
        advice = f"`flynn route update` can protect it, and --drop {name} leaves it out"
        yield f"every visitor may be able to read {', '.join(shown)}; {advice}"


def _misplaced_volumes(document: TemplateDocument, name: str) -> Iterator[str]:
    service = document.services[name]
    is_postgres_18 = _POSTGRES_18.fullmatch(service["image"]) and "PGDATA" not in document.env(name)
    mounts = [mount for other in document.services.values() for mount in other.get("volumes", ())]
    written = {mount.get("source", "") for mount in mounts if not mount.get("read_only")}
    for mount in service.get("volumes", ()):
        source, target = mount.get("source", ""), mount["target"].rstrip("/")
        is_provided = source in document.files or source.endswith((".sock", "/resolv.conf"))
        if _FILE_TARGET.fullmatch(target) and not is_provided:
            yield f"{target} looks like a file, but gets a directory; --drop {name}:{target} leaves it out"
        is_system = target.startswith(("/etc/", "/dev/")) or is_system_path(source, PROJECT_DIRECTORY)
        if source not in written and not is_system and not document.local_path(source.rstrip("/")):
            yield f"{target} is read-only, and nothing fills it; --override can make it writable for `flynn cp`"
        if is_postgres_18 and target == "/var/lib/postgresql/data":
            advice = f"unless it becomes a resource, pass --image {name}=postgres:17"
            yield f"since version 18, the image does not keep its data at {target}, and may not start; {advice}"
    targets = [f"{mount['target']}/" for mount in service.get("volumes", ())]
    for image, directory in _DATA_DIRECTORIES.items():
        if re.match(f"({image})(:|$)", service["image"]) and not any(t.startswith(f"{directory}/") for t in targets):
            yield f"the template mounts nothing at {directory}, so only the image's own volume keeps the data"
    for key, value in document.env(name).items():
        if _RELATIVE_DATA_PATH.fullmatch(f"{key}={value}"):
            yield f"{key} is a relative path; unless it leads into a volume, its files are lost at every restart"
