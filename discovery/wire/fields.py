"""Handle the JSON fields that a type does not declare.

Two versions of the platform run side by side during every update. A request refuses unknown fields, because ignoring
one would drop part of what the client asked for. A stored record keeps them, because a newer version wrote them. The
same types appear in both, so the policy belongs to the decoding function and not to the type.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeVar

import msgspec

from discovery.wire.limits import check_maxima

T = TypeVar("T")

DECODE_ERRORS = (msgspec.MsgspecError, ValueError, RecursionError)
"""Everything that decoding arbitrary bytes can raise."""
_IDENTIFYING_FIELDS = ("id", "name", "number", "path")


def decode_strict(raw: bytes | str, into: type[T]) -> T:
    """Decode the JSON of a request.

    Raises `Invalid` above a maximum, and one of `DECODE_ERRORS` for malformed input or an unknown field at any depth.
    """
    value = msgspec.json.decode(raw, type=into)
    check_maxima(value)
    refuse_unknown_fields(msgspec.json.decode(raw), value)
    return value


def convert_query(query: Mapping[str, str], into: type[T]) -> T:
    """Convert query parameters to a struct. Raises `msgspec.ValidationError`, also for an unknown parameter."""
    value = msgspec.convert(query, into, strict=False)
    refuse_unknown_fields(dict(query), value)
    return value


def refuse_unknown_fields(document: Any, value: Any) -> None:
    """Raise `msgspec.ValidationError` if `document` has a field that was dropped when it was converted to `value`."""
    for name, path in _unknown_fields(document, value, "$"):
        location = "" if path == "$" else f" - at `{path}`"
        raise msgspec.ValidationError(f"Object contains unknown field `{name[:100]}`{location}")


def encode_update(stored: bytes, old: Any, new: Any) -> bytes:
    """Encode `new` as JSON, together with the fields that were dropped when `stored` was decoded to `old`.

    An unknown field disappears with the object that contains it.
    """
    if new == old:
        return stored
    encoded = msgspec.json.encode(new)
    if msgspec.json.encode(old) == stored:
        return encoded
    document = msgspec.json.decode(encoded)
    _copy_unknown_fields(msgspec.json.decode(stored), old, document, new)
    return msgspec.json.encode(document)


def _members(value: Any) -> dict[str, Any]:
    """Return the members of a struct or a map by their names in JSON."""
    if isinstance(value, msgspec.Struct):
        return dict(zip(value.__struct_encode_fields__, msgspec.structs.astuple(value), strict=True))
    return {str(name): member for name, member in value.items()} if isinstance(value, dict) else {}


def _own_unknown_fields(document: dict[str, Any], value: Any) -> list[str]:
    if not isinstance(value, msgspec.Struct):
        return []
    known_names = {*value.__struct_encode_fields__, value.__struct_config__.tag_field}
    return [name for name in document if name not in known_names]


def _unknown_fields(document: Any, value: Any, path: str) -> Iterator[tuple[str, str]]:
    if isinstance(document, dict):
        yield from ((name, path) for name in _own_unknown_fields(document, value))
        if {dict, list}.isdisjoint(map(type, document.values())):
            return
        for name, member in _members(value).items():
            if isinstance(document.get(name), dict | list):
                step = f".{name}" if isinstance(value, msgspec.Struct) else "[...]"
                yield from _unknown_fields(document[name], member, path + step)
    elif isinstance(document, list) and isinstance(value, list | tuple):
        for index, (element, member) in enumerate(zip(document, value, strict=False)):
            if isinstance(element, dict | list):
                yield from _unknown_fields(element, member, f"{path}[{index}]")


def _copy_unknown_fields(source: Any, old: Any, target: Any, new: Any) -> None:
    """Copy from `source`, the document of `old`, to `target`, the document of `new`."""
    if isinstance(source, dict) and isinstance(target, dict) and type(old) is type(new):
        target.update({name: source[name] for name in _own_unknown_fields(source, old)})
        old_members = _members(old)
        for name, member in _members(new).items():
            if name not in source or name not in old_members:
                continue
            if name in target:
                _copy_unknown_fields(source[name], old_members[name], target[name], member)
            elif member == old_members[name]:  # `omit_defaults` dropped it, perhaps with unknown fields inside.
                target[name] = source[name]
    elif isinstance(old, list | tuple) and isinstance(new, list | tuple):
        for new_index, old_index in _match_elements(old, new):
            _copy_unknown_fields(source[old_index], old[old_index], target[new_index], new[new_index])


def _match_elements(old: Sequence[Any], new: Sequence[Any]) -> Iterator[tuple[int, int]]:
    """Yield the new and the old index of each element that is unchanged or has kept its identifying field."""
    old_indexes: dict[bytes, list[int]] = {}
    for index, element in enumerate(old):
        old_indexes.setdefault(_identity(element), []).append(index)
    for index, element in enumerate(new):
        if candidates := old_indexes.get(_identity(element)):
            yield index, candidates.pop(0)


def _identity(element: Any) -> bytes:
    identifiers = (getattr(element, name, None) for name in _IDENTIFYING_FIELDS)
    return msgspec.json.encode(next(filter(None, identifiers), element))
