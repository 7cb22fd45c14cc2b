"""Convert a template in Coolify's format, which is a compose file with special variables and a few more keys.

Source: "Docker Compose" in Coolify's documentation, and the behavior of its version 4.
"""

from __future__ import annotations

import json
import posixpath
import re
from collections.abc import Callable, Collection
from functools import partial
from typing import Any

import yaml

from controller.compose.catalog import values
from controller.compose.catalog.types import PROJECT_DIRECTORY, ConvertedTemplate, TemplateRoute
from controller.compose.catalog.values import TemplateValues
from controller.compose.names import to_label
from controller.compose.types import Remarks
from controller.model.catalog import AppTemplate
from controller.model.compose import dotenv_text

ADDRESS = re.compile(r"SERVICE_(?P<form>URL|FQDN)_(?P<name>[\w-]+?)(?:_(?P<port>\d{1,5}))?")
_RANDOM = re.compile(r"SERVICE_(?P<kind>[A-Z0-9]+)(?:_(?P<size>32|64|128))?_\w+")
_DEFAULT = re.compile(r"\$\{(?P<name>\w+):?-(?P<value>(?:[^{}]|\{[^{}]*\})+)\}")
_PREFILLED = re.compile(r"(?<!\$)(\$\{\w+:?)\?(?!\})")
"""In `${NAME:?TEXT}`, Coolify takes the text as a default and not as an error message."""
_GENERATORS: dict[str, tuple[Callable[[int], str], int]] = {
    "USER": (values.random_name, 16),
    "LOWERCASEUSER": (values.random_name, 16),
    "PASSWORD": (values.random_password, 32),
    "PASSWORDWITHSYMBOLS": (values.random_password_with_symbol, 32),
    "BASE64": (values.random_password, 32),  # Despite its name, Coolify does not encode it.
    "REALBASE64": (values.random_base64, 32),
    "HEX": (values.random_hex, 32),
}
_TOKEN_ROLES = {"SUPABASEANON": "anon", "SUPABASESERVICE": "service_role"}
_HEX_KEY_USE = re.compile(r'ENCRYPTION_KEY(?:": "|=)\$\{?(SERVICE_PASSWORD_\w+)')
"""Many apps decode such a key as hexadecimal. The others accept any text of the same length."""
_IMAGE_URLS = {
    "minio": {"MINIO_SERVER_URL": 9000, "MINIO_BROWSER_REDIRECT_URL": 9001},
    "logto": {"LOGTO_ENDPOINT": 3001, "LOGTO_ADMIN_ENDPOINT": 3002},
    "garage": {"GARAGE_S3_API_URL": 3900, "GARAGE_WEB_URL": 3902, "GARAGE_ADMIN_URL": 3903},
}
"""By image, the variables that Coolify fills with the URL of a port, if the template uses all of them."""


class TextLoader(yaml.SafeLoader):
    """Keeps as text what only YAML 1.1 takes for a boolean, a number or a date, such as `no` and `22:22`."""

    def construct_plain(self, node: yaml.ScalarNode) -> Any:
        is_exact = re.fullmatch(r"true|false|0|-?[1-9]\d*", node.value)
        return json.loads(node.value) if is_exact else node.value


for _tag in ("bool", "int", "float", "timestamp", "value"):
    TextLoader.add_constructor(f"tag:yaml.org,2002:{_tag}", TextLoader.construct_plain)


def convert_coolify(template: AppTemplate, known: TemplateValues, remarks: Remarks) -> ConvertedTemplate:
    """Convert a template. Raises `yaml.YAMLError`, or a built-in error if the document has the wrong shape."""
    document = yaml.load(template.compose, TextLoader)  # noqa: S506 — it is a SafeLoader
    document = json.loads(json.dumps(document))  # Aliases share objects, which must be edited separately.
    result, services = ConvertedTemplate(), document["services"]
    scripts, volume_names = {}, dict[str, str]()
    for name, service in services.items():
        service["environment"] = _environment(service.get("environment") or {})
        scripts[name] = convert_keys(document, service, PROJECT_DIRECTORY, result)
        _unify_volume_names(service, volume_names)
        if service.get("networks"):  # Coolify connects all services of a template.
            remarks.note(name, "also joins the default network, as in Coolify, so its own networks do not isolate it")
            join_default_network(service)
    document["volumes"] = dict.fromkeys(volume_names.values()) | (document.get("volumes") or {})
    image_urls = _declare_image_urls(services)
    addresses = add_routes(services, result, remarks)
    variables = {}
    hex_names = hex_keys(json.dumps(services))
    for name in sorted(set(re.findall(r"\bSERVICE_\w+", json.dumps(services)))):
        if value := special_value(name, addresses, known, result, hex_names):
            variables[name] = value
    defaults = _defaults(services) | image_urls
    defaults = {name: text for name, text in defaults.items() if name not in {*variables, *known.given}}
    listed = [(service.get("image"), key) for service in services.values() for key in service["environment"]]
    for name, service in services.items():
        # Coolify gives every variable to every service. Here a service gets those that its program may read.
        read_names = re.findall(r"\$\$\{?(\w+)", json.dumps(service)) + re.findall(r"\$\{?(\w+)", scripts[name])
        read_names += [key for image, key in listed if image == service.get("image") and not ADDRESS.fullmatch(key)]
        inherited = [key for key in read_names if key in {*variables, *defaults, *known.given}]
        service["environment"] = dict.fromkeys(inherited) | service["environment"]
        result.variables.update(key for key, value in service["environment"].items() if value is None)
    result.compose = json.dumps(document, ensure_ascii=False)
    result.dotenv = dotenv_text({**variables, **known.given})
    result.dotenv += "".join(f"{name}={json.dumps(text, ensure_ascii=False)}\n" for name, text in defaults.items())
    return result


def join_default_network(service: dict[str, Any]) -> None:
    """Add the default network to those that a service lists."""
    networks = service["networks"]
    service["networks"] = {"default": None} | (networks if isinstance(networks, dict) else dict.fromkeys(networks))


def environment_map(entries: list[str] | dict[str, Any]) -> dict[str, str | None]:
    """Return a service's variables as a map of texts."""
    pairs: dict[str, Any] = {}
    for key, value in entries.items() if isinstance(entries, dict) else enumerate(entries):
        if str(key).isdecimal():  # PHP also numbers the entries of a list that is merged into a map.
            name, equals, text = value.partition("=")
            pairs[name] = text if equals else None
        else:
            pairs[str(key)] = value if value is None or isinstance(value, str) else json.dumps(value)
    return pairs


def _environment(entries: list[str] | dict[str, Any]) -> dict[str, str | None]:
    """Return a template's variables as a map. As in Coolify, the user can fill in an empty one."""
    environment: dict[str, str | None] = {}
    for key, value in environment_map(entries).items():
        if value == "" and key.isidentifier():
            environment[key] = f"${{{key}:-}}"
        else:
            environment[key] = value and _PREFILLED.sub(r"\1-", value)
    return environment


def _defaults(services: dict[str, Any]) -> dict[str, str]:
    """Return the variables that one service defines for the whole file. The first definition counts."""
    defaults: dict[str, str] = {}
    for service in services.values():
        for key, value in service["environment"].items():
            if match := _DEFAULT.fullmatch(value or ""):
                defaults.setdefault(match["name"], re.sub(r"""^(["'])(.*)\1$""", r"\2", match["value"]))
            elif key.isidentifier() and re.fullmatch(r"\$\{?SERVICE_\w+\}?", value or ""):
                defaults.setdefault(key, value)
    return defaults


def _declare_image_urls(services: dict[str, Any]) -> dict[str, str]:
    """Declare a URL for each port in `_IMAGE_URLS`, and return the defaults of their variables."""
    defaults = {}
    for name, service in services.items():
        ports = _IMAGE_URLS.get(re.split("[:@]", posixpath.basename(service.get("image", "")))[0], {})
        if all(variable in json.dumps(service["environment"]) for variable in ports):
            for variable, port in ports.items():
                address = f"SERVICE_URL_{to_label(name, 63).upper().replace('-', '_')}_{port}"
                service["environment"].setdefault(address, None)
                defaults[variable] = f"${{{address}}}"
    return defaults


def _volume_name(source: str, volume_names: dict[str, str]) -> str:
    """Return a volume's first spelling, or a path unchanged. For Coolify, `a_b` and `a-b` are one volume."""
    is_named = re.fullmatch(r"\w[\w.-]*", source)
    return volume_names.setdefault(source.lower().replace("_", "-").replace(".", ""), source) if is_named else source


def _unify_volume_names(service: dict[str, Any], volume_names: dict[str, str]) -> None:
    for index, mount in enumerate(service.get("volumes") or ()):
        if isinstance(mount, str):
            source, colon, rest = mount.partition(":")
            service["volumes"][index] = _volume_name(source, volume_names) + colon + rest
        elif mount.get("source") and mount.get("type") != "bind":
            mount["source"] = _volume_name(mount["source"], volume_names)


def convert_keys(document: dict[str, Any], service: dict[str, Any], directory: str, result: ConvertedTemplate) -> str:
    """Replace what only Coolify accepts in a service. Move its inline files to `result`, and return their text."""
    service.pop("exclude_from_hc", None)
    contents = []
    for index, mount in enumerate(service.get("volumes") or ()):
        if isinstance(mount, str):
            source, colon, rest = mount.partition(":")
            if re.fullmatch(r"\w[\w.-]*/.*|\$\{COOLIFY_VOLUME_\w+\}", source):  # Coolify derives a volume's name.
                source = to_label(source, 60)
                service["volumes"][index] = source + colon + rest
                document["volumes"] = {source: None} | (document.get("volumes") or {})
        else:
            source = mount.get("source", "")
            if mount["target"].endswith(":ro"):  # Coolify joins the fields to Compose's short form.
                mount.update(target=mount["target"].removesuffix(":ro"), read_only=True)
            for key in ("is_directory", "isDirectory", "mode"):
                mount.pop(key, None)
            if (content := mount.pop("content", None)) is not None:
                mount["type"] = "bind"
                result.files[posixpath.normpath(posixpath.join(directory, source))] = str(content)
                contents.append(str(content))
    return "\n".join(contents)


def add_routes(services: dict[str, Any], result: ConvertedTemplate, remarks: Remarks) -> dict[str, TemplateRoute]:
    """Add the declared routes, and return them by `NAME` and by `NAME_PORT`."""
    declared = [
        (name, match) for name in services for match in map(ADDRESS.fullmatch, services[name]["environment"]) if match
    ]
    for name, service in services.items():  # A service also gets a route by referring to the URL with its own name.
        references = map(ADDRESS.fullmatch, re.findall(r"\$\{?(SERVICE_\w+)", json.dumps(service["environment"])))
        for match in filter(None, references):
            if _is_named_after(name, match) and all(other["name"] != match["name"] for _, other in declared):
                declared.append((name, match))
    addresses: dict[str, TemplateRoute] = {}
    for name, match in sorted(declared, key=lambda pair: (not _is_named_after(*pair), not pair[1]["port"])):
        environment, port = services[name]["environment"], int(match["port"] or 0)
        value, path = environment.get(match[0]) or "", ""
        if value.startswith("/"):
            path, environment[match[0]] = value.rstrip("/"), None
        first, full_name = addresses.get(match["name"]), f"{match['name']}_{port}"
        is_taken = first is not None and first.path == path
        if first and is_taken and port in (0, first.port):
            if first.service != name:
                remarks.note(name, f"declares {match[0]} too, but that URL leads only to {first.service}")
            continue
        route = TemplateRoute(name, result.placeholder(full_name if is_taken else match["name"]), port, path)
        if path:
            remarks.note(name, f"receives requests with their prefix {path}, which Coolify removes by default")
        result.routes.append(route)
        addresses.setdefault(full_name, route)
        if first is None or (first.path and not path):
            addresses[match["name"]] = route
    return addresses


def _is_named_after(service: str, address: re.Match[str]) -> bool:
    return to_label(service, 63) == to_label(address["name"], 63)


def hex_keys(services_json: str) -> list[str]:
    """Return the passwords that must be hexadecimal."""
    return _HEX_KEY_USE.findall(services_json)


def special_value(
    name: str,
    addresses: dict[str, TemplateRoute],
    known: TemplateValues,
    result: ConvertedTemplate,
    hex_names: Collection[str] = (),
) -> str:
    """Return the value of a variable that Coolify provides, or an empty string for an ordinary variable."""
    if match := ADDRESS.fullmatch(name):
        route = addresses.get(f"{match['name']}_{match['port']}") or addresses.get(match["name"])
        address = route.host + route.path if route else result.placeholder(match["name"])
        return f"http://{address}" if match["form"] == "URL" else address
    match = _RANDOM.fullmatch(name)
    if match and match["kind"] in _GENERATORS:
        generate, size = _GENERATORS[match["kind"]]
        generate = values.random_hex if name in hex_names else generate
        return known.get(name, partial(generate, int(match["size"] or size)))
    if match and match["kind"] in _TOKEN_ROLES:
        secret = special_value("SERVICE_PASSWORD_JWT", addresses, known, result)
        claims = {"iss": "supabase", "role": _TOKEN_ROLES[match["kind"]]}
        return known.get(name, partial(values.signed_token, secret, claims))
    return ""
