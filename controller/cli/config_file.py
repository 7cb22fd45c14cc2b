"""Read and write an `AppConfig` as YAML.

The type of a field decides how its text is read, so `NO`, `1.10` and `0755` stay strings where a string is expected.
Error messages never quote a value, because it may be a secret.
"""

from __future__ import annotations

import difflib
import math
import re
from typing import Any

import yaml
from msgspec import inspect

from controller.model.app_config import COMMAND_FIELDS, SIZE_UNITS, AppConfig, to_document
from discovery.wire.errors import Invalid

_NULL_TAG, _MERGE_TAG = "tag:yaml.org,2002:null", "tag:yaml.org,2002:merge"


def format_config(config: AppConfig) -> str:
    """Return the YAML text that `parse_config` reads."""
    return yaml.safe_dump(to_document(config), sort_keys=False, width=120)


def parse_config(content: bytes, file_name: str) -> AppConfig:
    """Parse YAML or JSON. Raises `Invalid` with the position as `FILE:LINE:COLUMN`."""
    hint = "`flynn export` prints an example of the format"
    try:
        if (root := yaml.compose(content, yaml.SafeLoader)) is None:
            raise Invalid(f"{file_name} is empty", hint=hint)
        config: AppConfig = _read(root, inspect.type_info(AppConfig), "the file")
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        position = f":{mark.line + 1}:{mark.column + 1}" if mark else ""
        # An unquoted password that starts with * or ! is taken for the name of an alias or a tag.
        problem = re.sub(r"(undefined (?:alias|tag handle)) .*", r"\1; quote the value", error.problem or "")
        context = f"{error.context}, " if error.context and "anchor" not in error.context else ""
        raise Invalid(f"{file_name}{position}: {context}{problem}", hint=error.note or hint) from None
    except (yaml.YAMLError, RecursionError):
        raise Invalid(f"{file_name} is not a YAML text file, or is nested too deeply", hint=hint) from None
    return config


def _error(node: yaml.Node, problem: str, hint: str = "") -> yaml.MarkedYAMLError:
    return yaml.MarkedYAMLError(problem=problem, problem_mark=node.start_mark, note=hint)


def _read(node: yaml.Node, expected: inspect.Type, name: str) -> Any:
    if node.tag not in yaml.SafeLoader.yaml_constructors and node.value not in ("=", "<<"):
        raise _error(node, f"{name} has a YAML tag", "quote a value that starts with !")
    match expected:
        case inspect.Metadata():
            return _read(node, expected.type, name)
        case inspect.UnionType():
            return None if node.tag == _NULL_TAG else _read(node, expected.types[0], name)
        case inspect.StructType():
            return _read_struct(node, expected, name)
        case inspect.DictType():
            return {key.value: _read(item, expected.value_type, key.value) for key, item in _entries(node, name)}
        case inspect.VarTupleType() if node.tag == _NULL_TAG:
            return ()
        case inspect.VarTupleType() if isinstance(node, yaml.SequenceNode):
            return tuple(_read(item, expected.item_type, f"an entry of {name}") for item in node.value)
        case inspect.VarTupleType() if name in COMMAND_FIELDS:
            return ("/bin/sh", "-c", _read_scalar(node, inspect.StrType(), name))
        case inspect.VarTupleType():
            raise _error(node, f"{name} must be a list")
    return _read_scalar(node, expected, name)


def _entries(node: yaml.Node, name: str) -> list[tuple[yaml.Node, yaml.Node]]:
    """Return the entries of a mapping, including those that `<<` merges into it."""
    if node.tag == _NULL_TAG:
        return []
    if not isinstance(node, yaml.MappingNode) or not all(isinstance(key, yaml.ScalarNode) for key, _ in node.value):
        raise _error(node, f"{name} must be a mapping of names to values")
    own: dict[str, tuple[yaml.Node, yaml.Node]] = {}
    merged: dict[str, tuple[yaml.Node, yaml.Node]] = {}
    for key, item in node.value:
        if key.tag == _MERGE_TAG:
            for source in item.value if isinstance(item, yaml.SequenceNode) else [item]:
                merged = {entry[0].value: entry for entry in _entries(source, name)} | merged
        elif key.value in own:
            raise _error(key, f"{key.value!r} appears twice in {name}", "remove one of them")
        else:
            own[key.value] = key, item
    return list((merged | own).values())


def _read_struct(node: yaml.Node, expected: inspect.StructType, name: str) -> Any:
    fields, values = {field.name: field for field in expected.fields}, {}
    for key, item in _entries(node, name):
        if key.value not in fields:
            similar = difflib.get_close_matches(key.value, fields, 1)
            hint = f"did you mean {similar[0]}?" if similar else f"use one of: {', '.join(fields)}"
            raise _error(key, f"unknown key {key.value[:60]!r} in {name}", hint)
        values[key.value] = _read(item, fields[key.value].type, key.value)
    if missing := [field.name for field in expected.fields if field.required and field.name not in values]:
        raise _error(node, f"{name} needs {' and '.join(missing)}")
    return expected.cls(**values)


def _read_scalar(node: yaml.Node, expected: inspect.Type, name: str) -> Any:
    if not isinstance(node, yaml.ScalarNode):
        raise _error(node, f"{name} must be a single value", "quote a value that starts with [ or {")
    text: str = "" if node.tag == _NULL_TAG else node.value
    try:
        match expected:
            case inspect.StrType():
                description = "Unicode text"
                return text.encode("utf-16", "surrogatepass").decode("utf-16")  # JSON writes surrogate pairs.
            case inspect.LiteralType():
                description = f"one of: {', '.join(map(str, expected.values))}"
                return expected.values[expected.values.index(text)]
            case inspect.BoolType():
                description = "true or false"
                return yaml.SafeLoader.bool_values[text.lower()]
            case inspect.IntType() if name.endswith("_bytes"):
                description = "a size such as 512M"
                size = re.fullmatch(r"([0-9]+)([KMGT])(?:I?B)?", text.upper())
                return int(size[1]) * SIZE_UNITS[size[2]] if size else int(text)
            case inspect.IntType():
                description = "a whole number"
                return int(text, 8 if text.startswith("0") else 10)
            case _:
                description = "a number"
                if math.isfinite(number := float(text)):
                    return number
    except (ValueError, KeyError):
        pass
    raise _error(node, f"{name} must be {description}")
