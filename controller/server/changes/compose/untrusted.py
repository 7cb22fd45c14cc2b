"""Read a compose file whose author must not have access to this computer.

Compose never sees the original text, because two YAML parsers can disagree about which keys it has. It receives JSON
without the keys that make it open a file or a URL. Compose interpolates only values, so a variable cannot add a key.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

from controller.server.changes.compose.reader import read_project
from controller.server.changes.compose.types import ComposeProject, Remarks
from discovery.wire.errors import Invalid

EXPANDED_MAX_BYTES = 512 * 1024
_NODE_BYTES = 16
_SECTIONS = ("version", "name", "services", "volumes", "networks", "secrets", "configs")
_FILE_KEYS = {
    "build": "use an image, or deploy the repository by its git URL",
    "credential_spec": "remove the key",
    "env_file": "only .env is available, and it holds the variables of this form",
    "extends": "use a YAML anchor",
    "label_file": "use labels",
}
_COMPOSE_SETTING = re.compile(r"\b(COMPOSE|DOCKER|BUILDX|BUILDKIT|OTEL)_")
"""Compose takes its own settings from `.env`, including further files to read and servers to contact."""
_DOTENV_ESCAPES = str.maketrans({"\\": "\\\\", '"': '\\"', "\n": "\\n", "\r": "\\r", "$": "$$"})


class _ComposeLoader(yaml.SafeLoader):
    """Types scalars as Compose does. PyYAML follows YAML 1.1, where `no` is false and `22:22` is a number."""


_ComposeLoader.yaml_implicit_resolvers = {}
for _tag, _pattern in {
    "null": "~|null|Null|NULL|",
    "bool": "true|True|TRUE|false|False|FALSE",
    "int": "[-+]?(0o?[0-7]+|0|[1-9][0-9]*)",
    "float": r"[-+]?[0-9]*\.[0-9]+",
    "merge": "<<",
}.items():
    _ComposeLoader.add_implicit_resolver(f"tag:yaml.org,2002:{_tag}", re.compile(rf"({_pattern})\Z"), None)


def read_untrusted_project(text: str, name: str, variables: Mapping[str, str], remarks: Remarks) -> ComposeProject:
    """Read a project, and record in `remarks` what was left out. Raises `Invalid` or `NotFound`.

    The working directory must be empty and private. The file can interpolate this process's environment.
    """
    document = _parse(text)
    for key in [key for key in document if key not in _SECTIONS]:
        del document[key]
        if not key.startswith("x-"):
            remarks.refuse(name, f"{key}: this section is not supported in a pasted file")
    for service_name, service in document["services"].items():
        _remove_file_keys(service_name, service, remarks)
    dotenv = "".join(f'{key}="{value.translate(_DOTENV_ESCAPES)}"\n' for key, value in variables.items())
    if match := _COMPOSE_SETTING.search(dotenv):
        raise Invalid(f"variables with {match[0]} would configure Compose itself", hint="set them in the file instead")
    Path(".env").write_text(dotenv, "utf-8")
    Path("compose.yaml").write_text(json.dumps(document, ensure_ascii=False), "utf-8", "replace")
    try:
        return read_project(["compose.yaml"], name=name, reads_paths=False)
    except Invalid as error:
        raise Invalid(error.message.replace(f"{Path.cwd()}/", "")[:500], hint="correct the file") from error


def _parse(text: str) -> dict[str, Any]:
    try:
        loader = _ComposeLoader(text)
        if root := loader.get_single_node():
            _check_size(root)
        document = json.loads(json.dumps(root and loader.construct_document(root)))
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        raise Invalid(f"line {line} of the compose file: {error.problem}", hint="correct the file") from None
    except (yaml.YAMLError, RecursionError, LookupError, TypeError, ValueError):
        raise Invalid("the compose file is not plain YAML", hint="remove tags and control characters") from None
    services = document.get("services") if isinstance(document, dict) else None
    if not (isinstance(services, dict) and services and all(isinstance(item, dict) for item in services.values())):
        raise Invalid("the compose file needs `services`, each with an `image`", hint="paste the whole file")
    if '"<<":' in json.dumps(document):  # Compose must not merge keys after they were checked.
        raise Invalid("the compose file has a quoted merge key", hint="write << without quotes")
    return dict(document)


def _check_size(root: yaml.Node) -> None:
    """Raise `Invalid` if aliases expand the document beyond the limit, or form a cycle."""
    pending, size_bytes = [root], 0
    while pending:
        node = pending.pop()
        if isinstance(node, yaml.ScalarNode):
            size_bytes += len(node.value)
        else:
            is_mapping = isinstance(node, yaml.MappingNode)
            pending += [item for pair in node.value for item in pair] if is_mapping else node.value
            size_bytes += _NODE_BYTES * len(node.value)
        if size_bytes > EXPANDED_MAX_BYTES:
            raise Invalid("the compose file is too large with its aliases expanded", hint="use fewer aliases")


def _remove_file_keys(name: str, service: dict[str, Any], remarks: Remarks) -> None:
    if service.pop("develop", None):
        remarks.note(name, "develop is ignored: only Docker's tools use it")
    if service.get("image") and service.pop("build", None):
        remarks.note(name, "build is ignored and the image is pulled")
    for key, advice in _FILE_KEYS.items():
        if key in service and not (key == "env_file" and service[key] in (".env", "./.env", [".env"], ["./.env"])):
            del service[key]
            service.setdefault("image", "refused")  # Compose then reads the rest, so all refusals appear at once.
            remarks.refuse(name, f"{key}: a pasted file cannot refer to other files; {advice}")
