"""Read the routing rules in the labels for Traefik and for caddy-docker-proxy. All functions are pure.

A rule can protect a service, for example with a password. So every setting counts as a restriction unless it is known
to be harmless. Sources: "Docker provider" in Traefik's documentation, and the README of caddy-docker-proxy.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from controller.compose.types import ComposeProject, ComposeService
from controller.model.names import is_port

PROXY_LABEL = re.compile(r"(?i)(coolify\.)?traefik\..*|caddy(_\w+)?(\..*)?")
ANY_HOST = "*"
_HARMLESS_ROUTER_SETTING = re.compile(
    r"(rule|middlewares|service|priority|tls|tls\.certresolver|tls\.domains.*)=.*"
    r"|entrypoints=( *(web|websecure|https?) *,?)*",
    re.DOTALL,
)
_HARMLESS_MIDDLEWARE_SETTING = re.compile(
    r"(redirectscheme|compress|retry|buffering|stripprefix)(\..*)?"
    r"|headers\.(?!customrequestheaders).*|headers\.customrequestheaders\.x-forwarded-(proto|port|ssl)"
)
"""A proxy may clear a request header because the service trusts it, so most request headers are not harmless."""
_PLATFORM_MIDDLEWARES = ("redirect-to-https", "gzip")
"""Coolify and Dokploy define these outside the compose file."""
_CADDY_UPSTREAM = re.compile(r"(?:(?P<path>/\S*) +)?\{\{ *upstreams(?: +http)?(?: +(?P<port>\d+))? *\}\}")
_CADDY_PATH = re.compile(r"(/[^*\s]*)?\*|")
_HARMLESS_CADDY_DIRECTIVES = ("encode", "header", "try_files")


@dataclass(frozen=True)
class ProxyRule:
    """An address that a proxy forwards to a service. The `port` 0 is unknown.

    `restriction` names a setting that may keep some requests from the service.
    """

    host: str = ANY_HOST
    path: str = "/"
    port: int = 0
    restriction: str = ""


def read_rules(project: ComposeProject, name: str) -> list[ProxyRule]:
    """Return the rules in a service's labels."""
    service = project.services[name]
    # A router can use a middleware that another service defines.
    project_labels = {key: value for other in project.services.values() for key, value in _labels(other).items()}
    rules = list(_traefik_rules(_labels(service), project_labels))
    if _labels(service).get("traefik.enable", "").lower() != "true":
        rules = [rule for rule in rules if rule.restriction]
    return [*rules, *_caddy_rules(_labels(service))]


def find_restriction(project: ComposeProject, name: str) -> str:
    """Return one restriction of a service, if it has any."""
    labels = _labels(project.services[name])
    restrictions = [rule.restriction for rule in read_rules(project, name)]
    # Coolify applies the middlewares that a service defines or lists to the routers that it generates.
    middlewares = [*_sections(labels, "traefik.http.middlewares."), *_names(labels.get("coolify.traefik.middlewares"))]
    restrictions += [_middleware_restriction(middleware, labels) for middleware in middlewares]
    return next(filter(None, restrictions), "")


def is_disabled(service: ComposeService) -> bool:
    """Return whether a label tells the proxy not to publish a service."""
    return _labels(service).get("traefik.enable", "").lower() == "false"


def _labels(service: ComposeService) -> dict[str, str]:
    labels = (service.deploy.labels or {}) | service.labels
    return {key.lower(): value.strip() for key, value in labels.items()}


def _sections(labels: Mapping[str, str], prefix: str) -> dict[str, dict[str, str]]:
    """Return the labels of the form `PREFIX.NAME.SETTING`, by name and setting."""
    sections: dict[str, dict[str, str]] = {}
    for key, value in labels.items():
        if key.startswith(prefix):
            name, _, setting = key.removeprefix(prefix).partition(".")
            sections.setdefault(name, {})[setting] = value
    return sections


def _names(text: str | None) -> list[str]:
    return re.findall(r"[^\s,]+", (text or "").lower())


# Traefik


def _traefik_rules(labels: Mapping[str, str], project_labels: Mapping[str, str]) -> Iterator[ProxyRule]:
    backends = _sections(labels, "traefik.http.services.")
    for router in _sections(labels, "traefik.http.routers.").values():
        restrictions = [
            f"the router setting {key}"
            for key, value in router.items()
            if not _HARMLESS_ROUTER_SETTING.fullmatch(f"{key}={value}")
        ]
        restrictions += [_middleware_restriction(name, project_labels) for name in _names(router.get("middlewares"))]
        # As in Traefik, a router must name its backend if there are several.
        backend_name = router.get("service", ", ".join(backends)).lower().removesuffix("@docker")
        if backend_name and backend_name not in backends:
            restrictions.append(f"a router with an unknown or ambiguous backend ({backend_name})")
        port = backends.get(backend_name, {}).get("loadbalancer.server.port", "")
        for rule in _parse_rule(router.get("rule", "")):
            restriction = next(filter(None, restrictions), rule.restriction)
            yield replace(rule, port=int(port) if is_port(port) else 0, restriction=restriction)


def _middleware_restriction(reference: str, labels: Mapping[str, str]) -> str:
    name, _, provider = reference.partition("@")
    settings = _sections(labels, "traefik.http.middlewares.").get(name) if provider in ("", "docker") else None
    if settings:
        is_harmless = all(map(_HARMLESS_MIDDLEWARE_SETTING.fullmatch, settings))
    else:
        is_harmless = name in _PLATFORM_MIDDLEWARES
    return "" if is_harmless else f"the middleware {reference}"


def _parse_rule(text: str) -> list[ProxyRule]:
    """Return the alternatives of a rule. With other operators and quotes, a rule is a Python expression."""
    expression = " ".join(text.split()).replace("`", '"').replace("&&", " and ").replace("||", " or ")
    expression = re.sub(r"!(?=[A-Z(])", "~", expression).replace("\\", "\\\\")
    try:
        return _alternatives(ast.parse(expression, mode="eval").body)
    except (SyntaxError, ValueError, RecursionError):
        return [ProxyRule(restriction="a router without a valid rule")]


def _alternatives(node: ast.expr) -> list[ProxyRule]:
    match node:
        case ast.BoolOp(ast.Or(), operands):
            return [rule for operand in operands for rule in _alternatives(operand)]
        case ast.BoolOp(ast.And(), operands):
            rules = [ProxyRule()]
            for operand in operands:
                rules = [_combine(first, second) for first in rules for second in _alternatives(operand)]
            return rules
        case ast.Call(ast.Name("Host"), arguments):
            return [ProxyRule(host=str(ast.literal_eval(argument)).lower()) for argument in arguments]
        case ast.Call(ast.Name("PathPrefix"), arguments):
            return [ProxyRule(path=str(ast.literal_eval(argument))) for argument in arguments]
    return [ProxyRule(restriction="a matcher other than Host and PathPrefix")]


def _combine(first: ProxyRule, second: ProxyRule) -> ProxyRule:
    """Return the rule for the requests that match both."""
    hosts = {first.host, second.host} - {ANY_HOST}
    paths = {first.path, second.path} - {"/"}
    if len(hosts) > 1 or len(paths) > 1:
        return ProxyRule(restriction="a rule that requires several hosts or paths")
    restriction = first.restriction or second.restriction
    return ProxyRule(min(hosts, default=ANY_HOST), min(paths, default="/"), restriction=restriction)


# Caddy


def _caddy_rules(labels: Mapping[str, str]) -> Iterator[ProxyRule]:
    sites = {match[1] for key in labels if (match := re.fullmatch(r"(caddy(_\d+)?)(\..*)?", key))}
    for site in sorted(sites):
        directives = {key.removeprefix(f"{site}."): labels[key] for key in labels if key.startswith(f"{site}.")}
        rules = [rule for key in directives for rule in _caddy_directive(key, directives)]
        for address in _names(labels.get(site)) or [ANY_HOST]:
            # A site can also have a port or a path. It is then a different site from that of the plain host.
            host = re.sub(r"^https?://|:(80|443)$", "", address)
            yield from (replace(rule, host=host) for rule in rules)


def _caddy_directive(key: str, directives: Mapping[str, str]) -> list[ProxyRule]:
    """Return what one directive forwards or restricts. Numbers in its key only order and separate directives."""
    names = [re.sub(r"^\d+_|_\d+$", "", part) for part in key.split(".")]
    upstream = _CADDY_UPSTREAM.fullmatch(directives[key])
    path = None
    match names:
        case [name, *_] if name in _HARMLESS_CADDY_DIRECTIVES:
            return []
        case ["handle" | "handle_path"]:
            return []
        case ["reverse_proxy"] if upstream:
            path = upstream["path"] or ""
        case ["handle" | "handle_path", "reverse_proxy"] if upstream and not upstream["path"]:
            path = directives.get(key.partition(".")[0], "")
    if upstream and path is not None and _CADDY_PATH.fullmatch(path):
        return [ProxyRule(path=path.removesuffix("*") or "/", port=int(upstream["port"] or 0))]
    return [ProxyRule(restriction=f"the Caddy directive {key}")]
