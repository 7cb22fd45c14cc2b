"""Find the ports of a service, and translate them to ports and health checks. All functions are pure.

In Docker, every port of a container is reachable by the service's name. A link forwards one port, so the ports are
collected from every available source. Only the first port is checked, because the others may be unused.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from controller.compose import names
from controller.compose.types import ComposePort, ComposeProject, ComposeService, Remarks
from controller.model.deployments import DEPLOY_TIMEOUT_MAX_S
from controller.model.names import is_port
from hostd.types.health import HealthCheck
from hostd.types.network import Port

HTTP_PORT_LABEL, ROUTES_LABEL = "flynn.http-port", "flynn.routes"
START_TIMEOUT_S = 300.0
"""Docker has no start timeout, and many images install or migrate before they listen."""
_PORTS_MAX = 64
_NON_HTTP_PORTS = frozenset(
    {21, 22, 23, 25, 53, 110, 139, 143, 389, 443, 445, 465, 514, 587, 636, 853, 993, 995, 1025, 1080, 1433, 1883, 1935}
    | {2022, 2222, 2525, 3306, 3478, 4190, 4222, 5044, 5222, 5269, 5432, 5672, 5900, 6379, 6667, 6881, 8443, 8554}
    | {8883, 9092, 9300, 9443, 11211}
)
_HTTP_PORT_MAX = 20000
"""Higher ports mostly carry other protocols. A TCP route works for those that do carry HTTP."""
_HIGH_NON_HTTP_PORTS = frozenset({22000, 25565, 26257, 26379, 27015, 27017, 33060, 50051, 50052, 61613, 61616, 64738})
_SCHEME_PORTS = {"amqp": 5672, "mongodb": 27017}
_WEB_SCHEME_PORTS = {"http": 80, "ws": 80, "https": 443}
"""A URL with such a scheme does not prove that its port is used, because a client may add another one."""
_UNEXPOSED_PORTS = {"immich-app/immich-machine-learning": "3003"}
"""Images without `EXPOSE` whose clients have the address built in."""
DATABASE_PORTS = {"postgres": 5432, "mysql": 3306, "mariadb": 3306, "redis": 6379, "valkey/valkey": 6379}
_DURATION_UNITS_S = {"h": 3600, "m": 60, "s": 1, "ms": 1e-3}
ADDRESS_PATTERN = r"(?:=((?:\*\.)?[\w-]+(?:\.[\w-]+)*)?((?:/[\w.~@%+-]+)*)/?)?"
"""Matches `[=[HOST][/PATH]]`, with a group for each."""
_ENDPOINT = re.compile(rf"(\d+){ADDRESS_PATTERN}", re.ASCII)
_LOCAL_URL = re.compile(r"(?:http://(?:localhost|127\.0\.0\.1|0\.0\.0\.0)|localhost(?=:)|127\.0\.0\.1(?=:))(?::(\d+))?")


class HttpEndpoint(NamedTuple):
    """A container port with a URL. `host` is a domain, a name in the project, or empty for the service's own name."""

    port: int
    host: str = ""
    path: str = "/"


def duration_s(text: str) -> float:
    """Parse a duration as Go prints it, such as `1m30s`. One below a millisecond is 0."""
    return sum(float(number) * _DURATION_UNITS_S[unit] for number, unit in re.findall(r"([\d.]+)(ms|h|m|s)", text))


def is_public(port: ComposePort) -> bool:
    """Return whether a port is published on all addresses."""
    return port.host_ip in ("", "0.0.0.0", "::")  # noqa: S104 — nothing is bound here


def http_endpoints(service: ComposeService) -> list[HttpEndpoint]:
    """Return the valid entries of `ROUTES_LABEL`."""
    matches = (_ENDPOINT.fullmatch(entry.strip()) for entry in service.labels.get(ROUTES_LABEL, "").split(","))
    entries = (match.groups("") for match in matches if match)
    return [HttpEndpoint(int(port), host, f"{path}/") for port, host, path in entries if is_port(port)]


def may_be_http(port: ComposePort) -> bool:
    """Return whether a port is not known for another protocol."""
    return port.protocol == "tcp" and port.target not in _NON_HTTP_PORTS


def http_port(service: ComposeService) -> int:
    """Return the container port that a label names, or the published one that most likely serves HTTP, or 0."""
    if endpoints := http_endpoints(service):
        return endpoints[0].port
    if (label := service.labels.get(HTTP_PORT_LABEL)) is not None:
        return int(label) if is_port(label) else 0
    ports = sorted(service.ports, key=lambda port: (not is_public(port), port.target != 80 and port.published != "80"))
    checked = re.findall(
        r"http://(?:localhost|127\.0\.0\.1|0\.0\.0\.0|\[::1\]):(\d+)", " ".join(_check_command(service))
    )
    candidates = [port for port in ports if may_be_http(port) and port.target < _HTTP_PORT_MAX]
    candidates += [port for port in ports if port.protocol == "tcp" and str(port.target) in checked]
    if service.build and len(ports) == 1:  # A team's own code is usually a web app, whatever its port.
        candidates += [port for port in ports if may_be_http(port) and port.target not in _HIGH_NON_HTTP_PORTS]
    return max(candidates, key=is_public).target if candidates else 0


def checked_ports(health_test: Sequence[str]) -> list[str]:
    """Return the ports to which a health check connects."""
    return [port or "80" for port in _LOCAL_URL.findall(" ".join(health_test))]


def named_ports(service: ComposeService) -> list[int]:
    """Return the ports that a service names without publishing them. The one most likely to serve HTTP is first."""
    return list(_tcp_ports([*checked_ports(service.healthcheck.test), *service.expose, service.env.get("PORT", "")]))


def _tcp_ports(entries: Iterable[str]) -> Iterator[int]:
    for entry in entries:
        if match := re.fullmatch(r"(\d{1,5})(?:-(\d{1,5}))?(?:/tcp)?", entry):
            yield from range(max(int(match[1]), 1), min(int(match[2] or match[1]), 65535) + 1)


def _mentioned_ports(project: ComposeProject, name: str, scheme_ports: Mapping[str, int]) -> list[int]:
    """Return the ports that other services give with this one's name: in an address, a URL or a pair of variables."""
    found: list[str] = []
    for client, service in project.services.items():
        if client == name:
            continue
        host, env = names.host_pattern(names.hostnames(project, name, client)), service.env
        text = "\n".join([*env.values(), names.settings_text(project, client)])
        found += re.findall(rf"{host}:(\d+)(?![\w.-])", text)
        schemes = re.findall(rf"\b(\w+)://(?:[^\s/@]*@)?{host}(?!:)", text)
        if not re.search(rf"upstream\s+{host}", text):  # nginx's name for a group of servers is not a host.
            found += [str(scheme_ports.get(scheme, "")) for scheme in schemes]
        for key, value in env.items():
            if re.fullmatch(host, value) and (match := names.HOST_VARIABLE.fullmatch(key)):
                found.append(env.get(match[1] + "PORT") or env.get(match[1] + "port", ""))
    return sorted({int(text) for text in found if is_port(text)})


def service_ports(project: ComposeProject, name: str, image_ports: Sequence[str], remarks: Remarks) -> list[Port]:
    """Return a service's ports, without their service names. `image_ports` is the image's `EXPOSE`, if it is known."""
    service = project.services[name]
    declared = [port.target for port in service.ports if port.protocol == "tcp"] + list(_tcp_ports(service.expose))
    declared += [endpoint.port for endpoint in http_endpoints(service)]
    mentioned = _mentioned_ports(project, name, _SCHEME_PORTS | _WEB_SCHEME_PORTS)
    exposed, check = list(_tcp_ports(image_ports))[: _PORTS_MAX // 2], " ".join(service.healthcheck.test)
    own_ports = re.findall(r"(?:localhost|127\.0\.0\.1):(\d+)", check)
    own_ports += re.findall(r"(?:/dev/tcp/(?:localhost|127\.0\.0\.1)/|\bport: ?)(\d+)", check)
    listeners = re.findall(r"(?:\b0\.0\.0\.0|\[::\]):(\d+)", names.settings_text(project, name))
    own_ports += [*listeners[: _PORTS_MAX // 8], _UNEXPOSED_PORTS.get(service.repository, "")]
    own_host = names.host_pattern(names.hostnames(project, name, name))  # It may pass its own address to others.
    own_ports += re.findall(rf"//{own_host}:(\d+)\b(?!@)", "\n".join(service.env.values()))
    exposed += _tcp_ports([*own_ports, service.env.get("PORT", "")])
    # A worker often runs a server's image, so EXPOSE alone does not prove that the service listens.
    expected = [http_port(service), *(port for port in mentioned if port in declared + exposed), *declared]
    is_dependency = any(name in other.depends_on for other in project.services.values())
    if is_dependency:
        expected += _mentioned_ports(project, name, _SCHEME_PORTS)
    if (
        not service.entrypoint
        and "port" not in names.settings_text(project, name)
        and (is_dependency or not service.command)
    ):
        expected.append(DATABASE_PORTS.get(service.repository, 0))
    targets = dict.fromkeys(filter(None, [*expected, *mentioned, *exposed]))
    unchecked = HealthCheck(kind="none")
    ports = [Port(target=target, check=unchecked) for target in targets]
    udp_targets = dict.fromkeys(port.target for port in service.ports if port.protocol == "udp")
    ports += [Port(target=target, protocol="udp", check=unchecked) for target in udp_targets]
    if len(ports) > _PORTS_MAX:
        remarks.refuse(
            name, f"ports: a service can have {_PORTS_MAX} ports, not {len(ports)}; narrow the ranges", "ports"
        )
    if udp := ", ".join(entry for entry in service.expose if entry.endswith("/udp")):
        remarks.note(name, f"its UDP ports in expose are ignored ({udp}): service names work only over TCP")
    if not ports and _check_command(service):
        ports = [Port()]  # A check belongs to a port.
    if ports:
        is_listening = any(expected) or ports[0].protocol == "udp"
        ports[0] = replace(ports[0], check=_health_check(service, ports[0], is_listening=is_listening))
    return ports[:_PORTS_MAX]


def _check_command(service: ComposeService) -> tuple[str, ...]:
    form, *args = service.healthcheck.test or ("NONE",)
    if service.healthcheck.disable or form == "NONE":
        return ()
    return ("/bin/sh", "-c", *args) if form == "CMD-SHELL" else tuple(args)


def _health_check(service: ComposeService, port: Port, *, is_listening: bool) -> HealthCheck:
    settings, is_http = service.healthcheck, bool(http_port(service))
    interval_s, retries = duration_s(settings.interval) or 30.0, min(settings.retries or 3, 1000)
    start_timeout_s = max(START_TIMEOUT_S, duration_s(settings.start_period) + interval_s * retries)
    check = HealthCheck(kind=port.protocol, start_timeout_s=min(start_timeout_s, DEPLOY_TIMEOUT_MAX_S))
    if command := _check_command(service):
        return replace(
            replace(check, requires_connection=True) if is_http else check,
            kind="command",
            command=command,
            interval_s=min(max(interval_s, 0.1), 3600.0),
            timeout_s=min(max(duration_s(settings.timeout) or 30.0, 0.1), 3600.0),
            failures_until_down=retries,
        )
    if not is_listening:
        return HealthCheck(kind="none")
    if settings.disable or settings.test:  # The image's HEALTHCHECK replaces only a check with default settings.
        return replace(check, kind="http-any" if is_http else check.kind, interval_s=5.0)
    return check
