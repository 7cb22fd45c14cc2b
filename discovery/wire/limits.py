"""Declare and check the maximum size of each string, list and map in a request.

Requests share their types with stored records, and a record that an older version accepted must stay readable. These
maxima are therefore not msgspec constraints, which apply to every decoding. They are JSON Schema annotations, so they
appear in the OpenAPI document, and only `check_maxima` enforces them.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable
from typing import Annotated, Any, NamedTuple

import msgspec
from msgspec import inspect

from discovery.wire.errors import Invalid

NAME_CHARS_MAX = 256


def max_chars(count: int) -> msgspec.Meta:
    """Return the annotation for a string."""
    return msgspec.Meta(extra_json_schema={"maxLength": count})


def max_items(count: int) -> msgspec.Meta:
    """Return the annotation for a list or a set."""
    return msgspec.Meta(extra_json_schema={"maxItems": count})


def max_entries(count: int) -> msgspec.Meta:
    """Return the annotation for a map. Its keys have at most `NAME_CHARS_MAX` characters."""
    return msgspec.Meta(extra_json_schema={"maxProperties": count, "propertyNames": {"maxLength": NAME_CHARS_MAX}})


NameStr = Annotated[str, max_chars(NAME_CHARS_MAX)]
"""A name, an ID, an address or a keyword."""
LineStr = Annotated[str, max_chars(4096)]
"""A path, a URL, a password or a description."""
TextStr = Annotated[str, max_chars(128 * 1024)]
"""An argument, the value of a variable, or PEM. This is the limit of execve(2) for one string."""
NameList = Annotated[tuple[NameStr, ...], max_items(256)]
Metadata = Annotated[dict[str, LineStr], max_entries(64)]

_UNITS = {"maxLength": "characters", "maxItems": "items", "maxProperties": "entries"}


class _Excess(NamedTuple):
    path: str
    description: str


def check_maxima(value: object) -> None:
    """Raise `Invalid` if a part of a struct exceeds its maximum. The message never quotes a value."""
    struct_type: type = type(value)
    if excess := _first_excess(value, _type_info(struct_type)):
        field = excess.path.removeprefix(".")
        raise Invalid(f"{field} has {excess.description}", hint="reduce it; /openapi.json has all limits", field=field)


@functools.cache
def _type_info(struct_type: type) -> inspect.Type:
    return inspect.type_info(struct_type)


def _first_excess(value: Any, info: inspect.Type) -> _Excess | None:
    if isinstance(info, inspect.Metadata):
        schema, info = info.extra_json_schema or {}, info.type
        for keyword, limit in schema.items():
            if keyword in _UNITS and len(value) > limit:
                return _Excess("", f"{len(value)} {_UNITS[keyword]}, and the limit is {limit}")
        if "propertyNames" in schema and max(map(len, value), default=0) > NAME_CHARS_MAX:
            return _Excess("", f"a key of more than {NAME_CHARS_MAX} characters")
    for step, part, part_info in _parts(value, info):
        if part and not isinstance(part, (int, float)) and (excess := _first_excess(part, part_info)):
            return excess._replace(path=step + excess.path)
    return None


def _are_short_strings(items: Iterable[Any], info: inspect.Type) -> bool:
    """Return whether `info` is a string with a maximum that no item exceeds. This saves a visit to each item."""
    if not (isinstance(info, inspect.Metadata) and isinstance(info.type, inspect.StrType)):
        return False
    chars_max: int = (info.extra_json_schema or {}).get("maxLength", 0)
    return max(map(len, items), default=0) <= chars_max


def _parts(value: Any, info: inspect.Type) -> Iterable[tuple[str, Any, inspect.Type]]:
    """Return the path step, the value and the type of each direct part of a value that may exceed a maximum."""
    match info:
        case inspect.StructType() if isinstance(value, info.cls):
            return ((f".{field.encode_name}", getattr(value, field.name), field.type) for field in info.fields)
        case inspect.CollectionType() if not _are_short_strings(value, info.item_type):
            return ((f"[{index}]", item, info.item_type) for index, item in enumerate(value))
        case inspect.TupleType():
            return (("[...]", item, item_type) for item, item_type in zip(value, info.item_types, strict=True))
        case inspect.DictType() if not _are_short_strings(value.values(), info.value_type):
            return ((f"[{key[:60]!r}]", item, info.value_type) for key, item in value.items())
        case inspect.UnionType():
            return (("", value, member) for member in info.types)
    return ()
