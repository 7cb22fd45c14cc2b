"""Resolve a user's own project, which may be written for Coolify or Dokploy. It must run only in the compose job.

Unlike a template, such a file is often plain Compose. So only what Compose would refuse or leave empty is converted,
and a variable to which the user has given a value is an ordinary variable.
"""

from __future__ import annotations

import copy
import json
import posixpath
import re
from collections.abc import Collection, Mapping
from typing import Any

import yaml
from msgspec import UNSET
from msgspec.structs import replace

from controller.client.compose.variables import env_file_names
from controller.compose.catalog import coolify
from controller.compose.catalog.document import TemplateDocument
from controller.compose.catalog.hosts import host_names
from controller.compose.catalog.types import SHAPE_ERRORS, ConvertedTemplate, TemplateRoute
from controller.compose.catalog.values import TemplateValues
from controller.compose.names import host_label
from controller.compose.reader import read_variables, resolve_project
from controller.compose.types import Remarks, ResolveOrder, remark_lines
from controller.model.compose import ComposeInputs, ComposeResolution, dotenv_text

_SPECIAL_NAME = r"SERVICE_\w+|COOLIFY_(?:URL|FQDN)\b"
_REFERENCE = re.compile(rf"(?<!\$)\$\{{?({_SPECIAL_NAME})")
_REFERENCE_WITH_DEFAULT = re.compile(rf"\$\{{({_SPECIAL_NAME}):?-[^}}]")
_NAME_WITHOUT_VALUE = re.compile(rf'"({_SPECIAL_NAME})(?:": null|"[,\]])')


def resolve_own_project(order: ResolveOrder) -> ComposeResolution:
    """Run Compose with the values and the files that the other platform would provide. Raises `ServiceError`."""
    inputs = _with_stored_variables(order)
    originals = _load_files(inputs)
    files = copy.deepcopy(originals)
    documents = [document for file in files.values() for document in file]
    names = set(re.findall(_SPECIAL_NAME, json.dumps(documents)))
    # The key that signs Supabase's tokens is needed even if no service refers to it.
    given = read_variables(inputs, [*names, "SERVICE_PASSWORD_JWT"]) if names else {}
    known = TemplateValues({name: value for name, value in given.items() if value}, {})
    converted = ConvertedTemplate()
    remarks = Remarks()
    try:
        for document in documents:
            _convert_keys(document, posixpath.dirname(inputs.files[0]), converted)
        variables = _special_variables(documents, known, converted, remarks)
    except SHAPE_ERRORS:
        return resolve_project(inputs)  # Compose describes what is wrong with the file.
    edited = {
        path: "\n---\n".join(map(_dump, files[path])).encode() for path in files if files[path] != originals[path]
    }
    inputs = replace(inputs, contents=tuple((dict(inputs.contents) | edited).items()))

    def resolve(values: dict[str, str]) -> ComposeResolution:
        complete = replace(inputs, variables=inputs.variables | values)
        return resolve_project(_with_env_file(complete, documents, remarks))

    resolution = resolve(variables)
    resolved = TemplateDocument(json.loads(resolution.project.document), converted.files)
    routes = [route for route in converted.routes if route.service in resolved.services]
    hosts = converted.hosts | host_names(resolved, converted, routes)
    if hosts:  # A host name contains the project's name, which only Compose can determine.
        resolution = resolve(_with_hosts(variables, hosts, resolution.project.name, order))
    inline_paths = sorted(converted.files.keys() & set(resolution.mounts))
    project = replace(
        resolution.project,
        paths=tuple((path, local) for path in inline_paths if (local := resolved.local_path(path))),
        generated=known.generated or UNSET,
        requested_routes=tuple(_request(route, hosts[route.host]) for route in routes) or UNSET,
    )
    return replace(resolution, project=project, warnings=(*resolution.warnings, *remark_lines(remarks.notes)))


def _with_stored_variables(order: ResolveOrder) -> ComposeInputs:
    """Add the project's stored variables to the inputs. The client's own shell takes precedence over them.

    A value from an earlier shell also yields to the env files, or editing `.env` would have no effect.
    """
    inputs = order.inputs
    contents = dict(inputs.contents)
    env_text = "\n".join(contents.get(path, b"").decode(errors="replace") for path in inputs.env_files)
    defined_names = env_file_names(env_text)
    remembered = {name: value for name, value in order.shell_variables.items() if name not in defined_names}
    variables = remembered | order.variables | inputs.variables
    if order.variables and inputs.files:
        path = posixpath.join(posixpath.dirname(inputs.files[0]), ".env")
        if path in contents:  # `_with_env_file` handles a missing one.
            contents[path] += b"\n" + dotenv_text({name: variables[name] for name in order.variables}).encode()
    return replace(inputs, contents=tuple(contents.items()), variables=variables)


def _load_files(inputs: ComposeInputs) -> dict[str, list[Any]]:
    """Return the documents of each compose file. One that is invalid, or has tags such as `!reset`, is omitted."""
    files = {}
    for path, content in inputs.contents:
        if path in inputs.files:
            try:
                # Aliases share objects, which must be edited separately.
                files[path] = json.loads(json.dumps(list(yaml.load_all(content, coolify.TextLoader))))
            except SHAPE_ERRORS:
                continue
    return files


def _dump(document: Any) -> str:
    return json.dumps(document, ensure_ascii=False)


def _services(document: Any) -> dict[str, Any]:
    return (document or {}).get("services") or {}


def _convert_keys(document: Any, directory: str, converted: ConvertedTemplate) -> None:
    for service in _services(document).values():
        coolify.convert_keys(document, service, directory, converted)
        # This is the network of Coolify's proxy. Coolify also connects the service to the rest of its project.
        if "coolify" in service.get("networks", ()):
            coolify.join_default_network(service)


def _special_variables(
    documents: list[Any], known: TemplateValues, converted: ConvertedTemplate, remarks: Remarks
) -> dict[str, str]:
    """Add the routes that variables declare, and return the missing values, with placeholders for host names."""
    with_default = set(_REFERENCE_WITH_DEFAULT.findall(json.dumps(documents)))
    declarations: dict[str, Any] = {}
    for document in documents:
        for name, service in _services(document).items():
            environment = declarations.setdefault(name, {"environment": {}})["environment"]
            environment |= _take_declarations(service, known.given, with_default)
    addresses = coolify.add_routes(declarations, converted, remarks)
    text = json.dumps(documents)
    variables = {}
    for name in sorted({*_REFERENCE.findall(text), *_NAME_WITHOUT_VALUE.findall(text)} - known.given.keys()):
        special_name = name
        if name.startswith("COOLIFY_"):  # It is the project's first URL, or else that of the first service to use it.
            users = [key for item in documents for key, service in _services(item).items() if name in _dump(service)]
            special_name = f"SERVICE_{name.removeprefix('COOLIFY_')}_{next(iter([*addresses, *users]), 'APP')}"
        address = coolify.ADDRESS.fullmatch(special_name)
        if address and address["name"] not in addresses and name in with_default:
            continue
        if value := coolify.special_value(special_name, addresses, known, converted, coolify.hex_keys(text)):
            variables[name] = value
    return variables


def _take_declarations(
    service: dict[str, Any], given: Mapping[str, str], with_default: Collection[str]
) -> dict[str, str | None]:
    """Return the variables of a service that can ask for a URL, and clear those that Coolify would fill with it.

    A plain file can have a variable such as `SERVICE_URL_AUTH=http://auth`, which must not publish anything.
    """
    environment = coolify.environment_map(service.get("environment") or {})
    declarations = {}
    for key, value in environment.items():
        references = _REFERENCE.findall(value or "")
        if coolify.ADDRESS.fullmatch(key) and key not in references:
            if key not in given and (not value or value.startswith("/")):
                declarations[key] = value
                environment[key] = None
                service["environment"] = environment
        elif references and not any(name in given or name in with_default for name in references):
            declarations[key] = value
    return declarations


def _with_hosts(
    variables: dict[str, str], hosts: Mapping[str, str], project_name: str, order: ResolveOrder
) -> dict[str, str]:
    """Replace the placeholders in the values. `hosts` has the name within the project for each."""
    result = {}
    for key, value in variables.items():
        result[key] = re.sub("^http://", f"{order.scheme}://", value)
        for placeholder, name in hosts.items():
            result[key] = result[key].replace(placeholder, f"{host_label(project_name, name)}.{order.domain}")
    return result


def _with_env_file(inputs: ComposeInputs, documents: list[Any], remarks: Remarks) -> ComposeInputs:
    """Add the `.env` that a service requires, if it is missing. Both platforms write the project's variables there."""
    path = posixpath.join(posixpath.dirname(inputs.files[0]), ".env")
    users = [name for document in documents for name, service in _services(document).items() if _needs_dotenv(service)]
    if not users or path in dict(inputs.contents):
        return inputs
    for name in users:
        remarks.note(name, ".env does not exist, so the project's variables take its place")
    variables = {name: value for name, value in inputs.variables.items() if name != "PWD"}
    return replace(inputs, contents=(*inputs.contents, (path, dotenv_text(variables).encode())))


def _needs_dotenv(service: dict[str, Any]) -> bool:
    entries = service.get("env_file")
    return any(entry in (".env", "./.env") for entry in (entries if isinstance(entries, list) else [entries]))


def _request(route: TemplateRoute, host: str) -> str:
    return f"{route.service}{f':{route.port}' if route.port else ''}={host}{route.path}"
