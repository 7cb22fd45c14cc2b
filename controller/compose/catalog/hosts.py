"""Give a template's routes their host names. Only the user can choose a name outside `PROJECT-NAME.DOMAIN`."""

from __future__ import annotations

import re
from dataclasses import replace

import msgspec

from controller.compose.catalog.document import TemplateDocument
from controller.compose.catalog.types import ConvertedTemplate, RenderOrder, TemplateRoute
from controller.compose.names import host_label, to_label
from controller.compose.network import ROUTES_LABEL, named_ports
from controller.compose.types import ComposeService, Remarks
from discovery.wire.errors import Invalid

_OWN_URL = re.compile(r"(https?)://([a-z0-9-]+(?:\.[a-z0-9-]+)+)/?")
_PATH = re.compile(r"(/[\w.~-]+)*", re.ASCII)
_SCHEME_VARIABLE = re.compile(
    r"(?i)(?!.*(SMTP|MAIL|IMAP|LDAP|DB_|PG_|SQL|POSTGRES|DATABASE|REDIS|CLICKHOUSE|S3|MINIO|STORAGE|DISABLE|VERIF|NOT?_))"
    r".*(HTTPS|SSL|SCHEME|PROTO|(?<![IU]N)SECURE|(PUBLIC|EXTERNAL)_?PORT).*"
)
_CONTRARY_VALUES = {
    "https": ("false", "0", "off", "no", "http", "80"),
    "http": ("true", "1", "on", "yes", "https", "443"),
}


def publish_routes(
    document: TemplateDocument, converted: ConvertedTemplate, order: RenderOrder, remarks: Remarks
) -> list[str]:
    """Label the services with their routes, and fill in the host names. Return one line per URL. Raises `Invalid`."""
    routes = _valid_routes(document, converted, order, remarks)
    names = host_names(document, converted, routes)
    own_origins = _own_origins(order, list(names.values()))
    origins = {
        host: own_origins.get(name) or (order.scheme, f"{host_label(order.project, name)}.{order.domain}")
        for host, name in names.items()
    }
    lines = []
    for route in routes:
        name, (scheme, domain) = names[route.host], origins[route.host]
        labels = document.services[route.service].setdefault("labels", {})
        entry = f"{route.port}={domain if name in own_origins else name}{route.path}"
        labels[ROUTES_LABEL] = ", ".join(filter(None, [labels.get(ROUTES_LABEL), entry]))
        lines.append(f"{name}: {scheme}://{domain}{route.path} leads to port {route.port} of {route.service}")
        if not any(placeholder in route.host for placeholder in converted.hosts):
            remarks.note(route.service, f"the host name {route.host} is replaced; --url {name}=URL sets your own")
        if scheme == "http":
            advice = "if it fails, set up a domain with certificates and repeat the install"
            remarks.note(route.service, f"its URL is plain HTTP, but many templates assume HTTPS; {advice}")
        elif order.template.format == "dokploy":
            advice = "its URLs are adapted, but not settings such as a public port; --set or --url changes that"
            remarks.note(route.service, f"gets HTTPS, which Dokploy leaves off; {advice}")
        if all(other.path for other in routes if other.host == route.host):
            advice = f"the label {ROUTES_LABEL} in an --override file can publish more"
            remarks.note(route.service, f"WARNING: only the listed paths of {domain} are served; {advice}")
        for service in document.services:  # One behind a proxy builds its links from the host name that it is given.
            if service == route.service or route.host in document.text_of(service):
                _note_scheme_settings(document, service, scheme, remarks)
    _fill_in(document, origins, routes)
    for _, domain in origins.values():
        for service in document.services:
            for port in re.findall(rf"(?:http|ws)s?://{re.escape(domain)}:(\d+)", document.text_of(service)):
                remarks.note(service, f"is given a URL with {domain}:{port}, which works only if that port is public")
    for host in sorted(names.keys() - {route.host for route in routes}):
        _, domain = origins[host]
        for service in (service for service in document.services if domain in document.text_of(service)):
            remarks.note(service, f"is given the host name {domain}, for which the template has no route")
    return lines


def _note_scheme_settings(document: TemplateDocument, service: str, scheme: str, remarks: Remarks) -> None:
    """They are not changed, because the same name can describe the public URL or make the app itself serve TLS."""
    env = document.env(service)
    if keys := [key for key in env if _SCHEME_VARIABLE.fullmatch(key) and env[key].lower() in _CONTRARY_VALUES[scheme]]:
        settings = ", ".join(f"{key}={env[key]}" for key in keys)
        advice = "if links or logins fail, change that with --set or --override"
        remarks.note(service, f"WARNING: its URL has {scheme.upper()}, but it has {settings}; {advice}")


def _valid_routes(
    document: TemplateDocument, converted: ConvertedTemplate, order: RenderOrder, remarks: Remarks
) -> list[TemplateRoute]:
    routes: dict[tuple[str, str], TemplateRoute] = {}
    for route in converted.routes:
        if route.service not in document.services:
            remarks.note(route.service, "WARNING: the template gives it a URL, but there is no such service")
        elif not _PATH.fullmatch(route.path):
            remarks.note(route.service, f"WARNING: its route is dropped, because {route.path!r} is not a plain path")
        elif (first := routes.setdefault((route.host, route.path), route)) != route:
            remarks.note(route.service, f"port {route.port} stays private: port {first.port} has the same URL")
    return [replace(item, port=item.port or _guess_port(document, item, order, remarks)) for item in routes.values()]


def _guess_port(document: TemplateDocument, route: TemplateRoute, order: RenderOrder, remarks: Remarks) -> int:
    service = msgspec.convert(document.services[route.service], ComposeService, strict=False)
    port = next(iter(named_ports(service)), order.template.port or 80)
    if port != order.template.port:
        advice = f"the label {ROUTES_LABEL} in an --override file changes that"
        remarks.note(route.service, f"the template names no port for its URL, so {port} is assumed; {advice}")
    return port


def host_names(document: TemplateDocument, converted: ConvertedTemplate, routes: list[TemplateRoute]) -> dict[str, str]:
    """Name each host after the service at its root. Further hosts of that service also get their port."""
    names: dict[str, str] = {}

    def add(host: str, *candidates: str) -> None:
        labels = [to_label(text, 40) for text in (*candidates, f"{candidates[-1]}-{len(names)}")]
        names.setdefault(host, next((label for label in labels if label not in names.values()), labels[-1]))

    for route in sorted(routes, key=lambda route: bool(route.path)):
        add(route.host, route.service, f"{route.service}-{route.port}")
    for host, name in converted.hosts.items():
        if any(host in document.text_of(service) for service in document.services):
            add(host, name)
    return names


def _own_origins(order: RenderOrder, names: list[str]) -> dict[str, tuple[str, str]]:
    """Return the scheme and the domain that the user has chosen, by the name of the host."""
    origins = {}
    for name, url in order.options.urls.items():
        if not (match := _OWN_URL.fullmatch(url.lower())):
            raise Invalid("--url needs a URL without a port or path", hint="use the form https://app.example.com")
        if not names or name not in ("", *names):
            hint = f"its hosts are: {', '.join(names) or 'none'}; --unset {name or 'url'} removes a remembered URL"
            raise Invalid(f"--url names a host that {order.template.name} does not have", hint=hint)
        origins[name or names[0]] = (match[1], match[2])
    return origins


def _fill_in(document: TemplateDocument, origins: dict[str, tuple[str, str]], routes: list[TemplateRoute]) -> None:
    """Replace the hosts. A URL that a route serves gets the route's scheme, and loses its port."""

    def substitute(match: re.Match[str]) -> str:
        scheme, domain = origins[match["host"]]
        routed_ports = {None, ":80", ":443", *(f":{route.port}" for route in routes if route.host == match["host"])}
        if not match["scheme"] or match["port"] not in routed_ports:
            return match[0].replace(match["host"], domain)
        return f"{match['scheme']}{'s' if scheme == 'https' else match['tls']}://{domain}"

    if hosts := sorted((host for host in origins if "." in host), key=len, reverse=True):
        any_host = "|".join(map(re.escape, hosts))
        prefix = "(?P<scheme>http|ws)(?P<tls>s?)://(?:http://)?"  # Some templates put a scheme before a whole URL.
        pattern = re.compile(rf"(?:{prefix})?(?P<host>{any_host})(?P<port>:\d+)?")
        document.rewrite(lambda text: pattern.sub(substitute, text))
