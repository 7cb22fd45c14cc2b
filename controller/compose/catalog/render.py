"""Turn a template into a resolved compose project. It parses untrusted text, so it must run only in the catalog job."""

from __future__ import annotations

import difflib
import json
import posixpath
import re
import textwrap
from collections.abc import Collection, Iterator
from typing import Any

import yaml
from msgspec.structs import replace

from controller.compose.catalog.coolify import convert_coolify
from controller.compose.catalog.defects import note_defects
from controller.compose.catalog.document import TemplateDocument
from controller.compose.catalog.dokploy import convert_dokploy
from controller.compose.catalog.hosts import publish_routes
from controller.compose.catalog.passwords import replace_fixed_hashes, replace_fixed_passwords
from controller.compose.catalog.types import (
    PROJECT_DIRECTORY,
    SHAPE_ERRORS,
    ConvertedTemplate,
    RenderedTemplate,
    RenderOrder,
)
from controller.compose.catalog.values import MISSING_VALUE, TemplateValues
from controller.compose.network import HTTP_PORT_LABEL, ROUTES_LABEL, START_TIMEOUT_S, checked_ports
from controller.compose.proxy_labels import PROXY_LABEL
from controller.compose.reader import resolve_project
from controller.compose.routes import PUBLIC_DATABASE_LABEL
from controller.compose.translate import RUN_ONCE_LABEL
from controller.compose.types import Remarks, remark_lines
from controller.model.catalog import TemplateOptions
from controller.model.compose import ComposeInputs, ComposeResolution, LocalPath, dotenv_text
from discovery.wire.errors import Invalid
from hostd.types.limits import MIB, Resources

_COPY_HINT = "correct a copy from `flynn catalog show --source`, and install it from your own catalog"
_INSTRUCTION = re.compile(r'(?im)^[ \t]*"?#.* (run|must|need to|after|before|important|manually)\b')
_NEVER_HTTP_PORTS = frozenset({1883, 3306, 5432, 5672, 6379, 8883, 25565, 27017})
"""The ports of MQTT, AMQP, Minecraft and databases. Templates give them URLs, which would fail the deploy."""


def render_template(order: RenderOrder) -> RenderedTemplate:
    """Generate the missing values, run Compose, and apply the user's options. Raises `Invalid`."""
    options, remarks = order.options, Remarks()
    known = TemplateValues(options.variables, order.generated)
    converted = _convert(order, known, remarks)
    source = re.sub(r"(?m)^\s*#.*|\$\$", "", f"{converted.compose}\n{options.override}\n{converted.dotenv}")
    defined = set(re.findall(r'(?m)^(\w+)="[^"]', converted.dotenv))
    missing = sorted(set(re.findall(r"\$\{(\w+):?\?", source)) - defined)
    converted.dotenv += dotenv_text(dict.fromkeys(missing, MISSING_VALUE))
    resolution = _resolve(order, converted, remarks)
    document = TemplateDocument(json.loads(resolution.project.document), converted.files)
    _apply_options(document, options, remarks)
    for name in document.services:
        _adapt_service(document, name, converted, remarks)
    missing += replace_fixed_hashes(document, known, _own_passwords(order), remarks)
    replace_fixed_passwords(document, known, _own_passwords(order), remarks)
    urls = publish_routes(document, converted, order, remarks)
    _finish_labels(document, options, remarks)
    _confine_networks(document, order)
    variables = converted.variables | set(re.findall(r"\$\{?([A-Za-z_]\w*)", source))
    for name in options.variables:
        _check_name(f"--set {name}", name, variables | known.used.keys(), name)
    _note_values(order, known, remarks)
    mounted = tuple(_mounted_paths(document, resolution.mounts, remarks))
    note_defects(document, known.generated.values(), remarks)
    _note_differences(document, order, resolution.mounts, remarks)
    _relax_health_checks(document, options, remarks)
    optional = variables - {*known.used, *missing, *converted.hosts.values()}
    return RenderedTemplate(
        project=replace(resolution.project, document=json.dumps(document.content), paths=mounted),
        generated=known.generated,
        images={name: service["image"] for name, service in document.services.items()},
        urls=tuple(urls),
        optional=tuple(sorted(name for name in optional if not name.startswith(("SERVICE_URL_", "SERVICE_FQDN_")))),
        missing=tuple(missing),
        notes=remark_lines(remarks.notes),
    )


def _convert(order: RenderOrder, known: TemplateValues, remarks: Remarks) -> ConvertedTemplate:
    try:
        if order.template.format == "coolify":
            return convert_coolify(order.template, known, remarks)
        return convert_dokploy(order, known, remarks)
    except SHAPE_ERRORS as error:
        reason = f"{type(error).__name__}: {str(error)[:300]}"
        raise Invalid(f"the template {order.template.name} is malformed ({reason})", hint=_COPY_HINT) from None


def _resolve(order: RenderOrder, converted: ConvertedTemplate, remarks: Remarks) -> ComposeResolution:
    files, env_file = {f"{PROJECT_DIRECTORY}/compose.yaml": converted.compose}, f"{PROJECT_DIRECTORY}/.env"
    if order.options.override:
        files[f"{PROJECT_DIRECTORY}/override.yaml"] = order.options.override
    texts = converted.files | files | {env_file: converted.dotenv}
    contents = tuple((path, text.encode()) for path, text in texts.items())
    inputs = ComposeInputs(contents=contents, files=tuple(files), env_files=(env_file,), name=order.project)
    try:
        resolution = resolve_project(inputs)
    except Invalid as error:
        raise Invalid(error.message, hint=f"check your --set and --override, or {_COPY_HINT}") from None
    empty = set(re.findall(r'(?m)^(\w+)=""$', converted.dotenv)) & converted.variables
    empty -= {*order.options.variables, *re.findall(r"\$\{(\w+):[-?]", converted.compose)}
    empty.update(re.findall(r'"(\w+)" variable is not set', "\n".join(resolution.warnings)))
    if empty:
        remarks.note(order.project, f"these variables are empty unless you --set them: {', '.join(sorted(empty))}")
    return resolution


def _mounted_paths(
    document: TemplateDocument, paths: Collection[str], remarks: Remarks
) -> Iterator[tuple[str, LocalPath]]:
    """Yield what each mounted path holds. For one that the template lacks, Docker mounts an empty directory."""
    for path in paths:
        is_own = path.startswith(f"{posixpath.dirname(PROJECT_DIRECTORY)}/")
        is_file = re.search(r"\w\.(conf|ini|json|log|toml|xml|ya?ml)$", path)
        if local := document.local_path(path):
            yield path, local
        elif is_file and (is_own or path.startswith("/etc/dokploy/")):
            for name, service in document.services.items():
                for mount in [mount for mount in service.get("volumes", ()) if mount.get("source") == path]:
                    service["volumes"].remove(mount)
                    advice = "`configs` in an --override file can provide it"
                    remarks.note(name, f"WARNING: {mount['target']} is dropped, as the template lacks it; {advice}")
        elif is_file:
            yield path, LocalPath("system")
        elif is_own and "." not in posixpath.basename(path):
            yield path, LocalPath("directory")


def _own_passwords(order: RenderOrder) -> set[str]:
    """Return the values that the user may mean as passwords. `USER=admin` must not keep a template's `admin`."""
    overridden = [(key, value) for (_, key), value in _overridden(order.options, "environment").items()]
    return {MISSING_VALUE} | {
        value
        for key, value in (*order.options.variables.items(), *overridden)
        # The replacement itself applies a value for `SERVICE.VARIABLE`.
        if value not in order.template.source or ("." not in key and re.search("(?i)pass|pwd|secret|token|key", key))
    }


def _overridden(options: TemplateOptions, section: str) -> dict[tuple[str, str], str]:
    """Return the user's own variables or labels, by service and name."""
    result: dict[tuple[str, str], str] = {}
    try:
        document = yaml.load(options.override, yaml.BaseLoader) or {}  # noqa: S506 — it constructs only text
        for name, service in document.get("services", {}).items():
            entries = service.get(section, {})
            pairs = entries.items() if isinstance(entries, dict) else (entry.partition("=")[::2] for entry in entries)
            result |= {(name, key): str(value).replace("$$", "$") for key, value in pairs}
    except SHAPE_ERRORS:
        raise Invalid("the override is not one YAML document with `services`", hint="correct the file") from None
    return result


def _check_name(option: str, name: str, valid_names: Collection[str], remembered_as: str) -> None:
    if name not in valid_names:
        nearest = ", ".join(difflib.get_close_matches(name, valid_names, cutoff=0)) or "none"
        hint = f"the nearest names are: {nearest}; if an earlier command set it, pass --unset {remembered_as}"
        raise Invalid(f"{option}: the template has no {name}", hint=hint)


def _apply_options(document: TemplateDocument, options: TemplateOptions, remarks: Remarks) -> None:
    services = document.services
    for name, image in options.images.items():
        _check_name(f"--image {name}", name, services, name)
        remarks.note(name, f"runs {image} instead of the template's {services[name].get('image', 'build')}")
        services[name]["image"] = image
    for item in sorted(options.dropped, reverse=True):  # The parts of a service come before the service.
        name, _, part = item.partition(":")
        _check_name(f"--drop {item}", name, services, item)
        remarks.note(name, f"{part or 'the service'} is dropped, as you asked")
        if part:
            mounts = services[name].get("volumes", [])
            paths = [mount[end] for mount in mounts for end in ("source", "target") if end in mount]
            _check_name(f"--drop {item}", part, [*services[name], *paths], item)
            services[name]["volumes"] = [
                mount for mount in mounts if part not in (mount.get("source"), mount["target"])
            ]
            services[name].pop(part, None)
        else:
            del services[name]
            for other in services.values():
                other.get("depends_on", {}).pop(name, None)
    if unbuilt := [name for name in services if not services[name].get("image")]:
        hint = "build each yourself, and pass " + " ".join(f"--image {name}=REFERENCE" for name in unbuilt)
        raise Invalid(f"there is no image for {', '.join(unbuilt)}, and a template cannot build one", hint=hint)


def _adapt_service(document: TemplateDocument, name: str, converted: ConvertedTemplate, remarks: Remarks) -> None:
    """Apply what the same keys mean in a template, as opposed to a user's own compose file."""
    service = document.services[name]
    if service.pop("build", None):
        remarks.note(name, "build is ignored, and the image is pulled")
    labels = service.setdefault("labels", {})
    labels.pop(ROUTES_LABEL, None)  # It could name any domain.
    labels.pop(PUBLIC_DATABASE_LABEL, None)
    routed_ports = {route.port for route in converted.routes if route.service == name}
    if service.get("restart") == "no" and not (routed_ports or service.get("ports")):
        labels.setdefault(RUN_ONCE_LABEL, "true")
    for port in sorted(routed_ports & _NEVER_HTTP_PORTS):
        converted.routes = [route for route in converted.routes if (route.service, route.port) != (name, port)]
        service.setdefault("expose", []).append(str(port))
        remarks.note(name, f"port {port} gets no URL, because it does not serve HTTP")
    listed_ports = {*service.get("expose", ()), *(str(port["target"]) for port in service.get("ports", ()))}
    if "80" in listed_ports and routed_ports - {0} and listed_ports.isdisjoint(map(str, routed_ports)):
        advice = f"the label {ROUTES_LABEL}=80 in an --override file changes that"
        remarks.note(name, f"WARNING: it lists port 80, but its URL leads to another one; {advice}")
    _keep_ports_private(name, service, routed_ports - _NEVER_HTTP_PORTS, remarks)


def _finish_labels(document: TemplateDocument, options: TemplateOptions, remarks: Remarks) -> None:
    for (name, key), value in _overridden(options, "labels").items():
        if key in (ROUTES_LABEL, PUBLIC_DATABASE_LABEL) and name in document.services:
            document.services[name]["labels"][key] = value
            remarks.note(name, f"the override sets {key}={value}, in place of what the template publishes")
    for name, service in document.services.items():
        labels = service["labels"]
        if ROUTES_LABEL not in labels and service.get("ports"):
            labels.setdefault(HTTP_PORT_LABEL, "none")  # A template declares its URLs, so nothing is guessed.
        if any(re.search(r"(?i)\.(basic|digest|forward)auth\.|\.ip(allow|white)list\.", key) for key in labels):
            advice = f"`flynn route update` can protect it, and --drop {name} leaves it out"
            remarks.note(name, f"WARNING: the access control in its Traefik labels does not apply; {advice}")
        deploy_labels = service.get("deploy", {}).pop("labels", {})
        if deploy_labels or any(map(PROXY_LABEL.fullmatch, labels)):  # They could name any domain.
            remarks.note(name, f"labels are ignored, including rules for a proxy; {ROUTES_LABEL} adds domains")
            service["labels"] = {key: value for key, value in labels.items() if not PROXY_LABEL.fullmatch(key)}


def _relax_health_checks(document: TemplateDocument, options: TemplateOptions, remarks: Remarks) -> None:
    """Disable the checks that nothing relies on. Docker ignores their result, so many of them can never pass.

    A client must start at its first attempt, so it still waits for its server: for the checked port, or else the check.
    """
    dependencies = [item for other in document.services.values() for item in other.get("depends_on", {}).items()]
    required = {name for name, dependency in dependencies if dependency["condition"] != "service_started"}
    required |= {name for name, _ in _overridden(options, "healthcheck")}
    for name, service in document.services.items():
        check = service.get("healthcheck", {})
        if name in required or check.get("disable") or check.get("test", ["NONE"]) == ["NONE"]:
            continue
        ports = checked_ports(check["test"])
        has_clients = document.is_named_by_others(name)
        is_server = has_clients or name in dict(dependencies) or service.get("ports") or service.get("expose")
        if ROUTES_LABEL in service["labels"] or (is_server and not ports):
            remarks.note(name, "unlike in Docker, its health check must pass; --drop SERVICE:healthcheck removes it")
            continue
        check["disable"] = True
        if has_clients:
            service.setdefault("expose", []).extend(ports)
        remarks.note(name, "its healthcheck is not run, because it has no URL and no service waits for it to pass")


def _confine_networks(document: TemplateDocument, order: RenderOrder) -> None:
    """Networks with the same name are shared between projects, so only the user's override may choose a name."""
    override = yaml.load(order.options.override, yaml.BaseLoader) or {}  # noqa: S506 — it constructs only text
    for key, network in document.content.get("networks", {}).items():
        if key not in override.get("networks", {}):
            network["name"] = f"{order.project}_{key}"


def _keep_ports_private(name: str, service: dict[str, Any], routed_ports: Collection[int], remarks: Remarks) -> None:
    """Templates list a port without a number to mean `expose`. A port with a URL needs no second way in."""
    unnumbered = []
    for port in list(service.get("ports", ())):
        is_routed = port["target"] in routed_ports and port.get("protocol") != "udp"
        if is_routed or not port.get("published"):
            service["ports"].remove(port)
            if port.get("protocol") != "udp":
                service.setdefault("expose", []).append(str(port["target"]))
            if not is_routed:
                unnumbered.append(_port_label(port))
            elif port.get("published"):
                remarks.note(name, f"port {port['target']} is public only at its URL, not as port {port['published']}")
    published = set(map(_port_label, service.get("ports", ())))
    if listed := textwrap.shorten(", ".join(port for port in unnumbered if port not in published), 80):
        advice = "`ports: [PUBLIC:PORT]` in an --override file publishes one"
        remarks.note(name, f"these ports stay private, as the template gives them no public number: {listed}; {advice}")


def _port_label(port: dict[str, Any]) -> str:
    return f"{port['target']}/{port.get('protocol', 'tcp')}".removesuffix("/tcp")


def _note_values(order: RenderOrder, known: TemplateValues, remarks: Remarks) -> None:
    new = sorted(name for name, value in known.generated.items() if value not in order.generated.values())
    unused = sorted(order.generated.keys() - known.used.keys() - known.given.keys())
    if new:
        remarks.note(order.project, f"generates {', '.join(new)}; `flynn catalog values {order.project}` shows them")
    if new and unused:
        advice = "if one was only renamed, its data needs the old value, so pass that with --set"
        remarks.note(order.project, f"WARNING: the template no longer uses {', '.join(unused)}; {advice}")


def _note_differences(
    document: TemplateDocument, order: RenderOrder, mounts: Collection[str], remarks: Remarks
) -> None:
    remarks.note(order.project, "unlike in Docker, each restart discards a job's address and files outside volumes")
    remarks.note(order.project, "sudo, setuid programs, file capabilities, raw sockets and some 32-bit programs fail")
    if order.template.format == "coolify" and len(document.services) > 1:
        difference = "unlike in Coolify, a service lacks the variables of services with other images"
        remarks.note(order.project, f"{difference}; --override adds them")
    advice = "a health check's start_period extends that"
    remarks.note(order.project, f"each service has {START_TIMEOUT_S:.0f} s to become ready; {advice}")
    limits = Resources()
    defaults = f"{limits.pids_max} threads and {limits.open_files_max} open files, unless pids_limit or ulimits is set"
    remarks.note(order.project, f"a job can have {limits.temp_disk_bytes // MIB} MiB outside volumes, {defaults}")
    if any(service.get("volumes") for service in document.services.values()):
        remarks.note(order.project, "a volume holds 10 GiB by default; `flynn export` and `apply` can enlarge it")
    if _INSTRUCTION.search(order.template.source) or any(path.endswith(".md") for path in document.files):
        remarks.note(order.project, "its comments may name steps for you; read them with `flynn catalog show --source`")
    for path in document.files:
        if not any(f"{path}/".startswith(f"{mount}/") for mount in mounts) and not path.endswith((".md", ".env")):
            remarks.note(order.project, f"no service mounts the template's file {posixpath.basename(path)}")
    for name, service in document.services.items():
        if service.get("ports"):
            remarks.note(name, "on public TCP and UDP ports it sees the router's address instead of the client's")
        if service["labels"].get(ROUTES_LABEL):
            advice = f"--override can set {ROUTES_LABEL}"
            remarks.note(name, f"the deploy fails unless each of its URLs answers, even if it is healthy; {advice}")
            effect = "if it trusts only private proxies, it makes http:// links"
            remarks.note(
                name, f"unlike in Docker, requests come from the nodes' addresses, which may be public; {effect}"
            )
            remarks.note(name, "anyone can open its URL, and its image may have a default login or none; check at once")
