"""Generate, corrupt and extend stored records."""

from __future__ import annotations

import json
import sys
import traceback
import zlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

import msgspec
import pytest
from msgspec import inspect

from controller import tables
from controller.model.apps import Bundle, BundleChain
from discovery import client
from discovery.kit.table import Table
from discovery.types import Put

T = TypeVar("T")

UNKNOWN_FIELD = "field_of_a_newer_version"
CORRUPTIONS = ("wrong type", "truncated")
_CHECKED_SAMPLES: dict[Table[Any], Any] = {
    tables.AUDIT_BATCHES: zlib.compress(b"[]"),
    tables.AUDIT_SEGMENTS: zlib.compress(b"[]"),
    tables.FEED_SETTINGS: {"url": "http://127.0.0.1:1/releases.json"},
    tables.FENCE_VOTES: "cancel",
    tables.BLOB_KEYS: {"secret": bytes(32)},
    tables.BUCKET: {"access": ""},
}
_STORE_CLIENT_MODULES = ("discovery.client", "discovery.kit.", "controller.state.leader", "tests.support.")


def bundle_chain(*digests: str, lfs_digests: Iterable[str] = ()) -> BundleChain:
    bundles = tuple(Bundle(digest=digest, size_bytes=1, refs_digest="") for digest in digests)
    return BundleChain(bundles=bundles, head="refs/heads/main", lfs_digests=tuple(lfs_digests))


async def list_of(store: client.Store, prefix: str, into: type[T]) -> list[T]:
    """Decode all values under a prefix."""
    return [msgspec.json.decode(item.value, type=into) for item in (await store.range(prefix)).items]


def sample(table: Table[T]) -> T:
    """Generate a minimal record from a table's type."""
    document = _CHECKED_SAMPLES.get(table) or _sample_document(inspect.type_info(table.record_type))
    return msgspec.convert(document, table.record_type)


def _sample_document(info: inspect.Type) -> Any:
    match info:
        case inspect.Metadata():
            return _sample_document(info.type)
        case inspect.StructType():
            fields = {field.encode_name: _sample_document(field.type) for field in info.fields if field.required}
            tag = {info.tag_field: info.tag} if info.tag_field else {}
            return list(fields.values()) if info.array_like else fields | tag
        case inspect.UnionType():
            return _sample_document(info.types[0])
        case inspect.LiteralType():
            return info.values[0]
        case inspect.EnumType():
            return next(iter(info.cls)).value
        case inspect.TupleType():
            return [_sample_document(item) for item in info.item_types]
        case inspect.CollectionType():
            return [_sample_document(info.item_type)]
        case inspect.DictType():
            return {_sample_document(info.key_type): _sample_document(info.value_type)}
    scalars: dict[type, object] = {inspect.StrType: "sample", inspect.BytesType: b"sample", inspect.BoolType: True}
    return scalars.get(type(info), 1)


def is_opaque(table: Table[Any]) -> bool:
    """Return whether every value is valid, as for a marker, free text, or the keys of another program."""
    return not table.is_json and table.check is None


def corrupted(table: Table[Any], value: bytes, corruption: str) -> bytes:
    """Apply one of `CORRUPTIONS` to a readable value. An object gets the wrong type in one field only."""
    document = json.loads(value) if table.is_json else None
    if corruption == "truncated":
        return value[: len(value) // 2] if isinstance(document, dict | list | str) else b'{"value":'
    wrong = [[[None]]]
    return json.dumps(
        document | {next(iter(document)): wrong} if document and isinstance(document, dict) else wrong
    ).encode()


def struct_documents(document: Any, record: Any) -> Iterator[dict[str, Any]]:
    """Yield the JSON objects that were decoded to structs, the outermost first. Only those can have unknown fields."""
    members: Iterable[tuple[Any, Any]] = ()
    if isinstance(document, dict) and isinstance(record, msgspec.Struct):
        yield document
        members = zip(map(document.get, record.__struct_encode_fields__), msgspec.structs.astuple(record), strict=True)
    elif isinstance(document, dict):
        members = zip(document.values(), record.values(), strict=True)
    elif isinstance(document, list) and isinstance(record, list | tuple):
        members = zip(document, record, strict=True)
    for member in members:
        yield from struct_documents(*member)


def with_unknown_fields(table: Table[Any], value: bytes) -> bytes:
    """Add `UNKNOWN_FIELD` to every struct in a readable value."""
    if not table.is_json:
        return value
    document = json.loads(value)
    for struct in list(struct_documents(document, table.decode("", value))):
        struct[UNKNOWN_FIELD] = {"is_kept": True}
    return msgspec.json.encode(document)


@contextmanager
def forbid_undeclared_keys() -> Iterator[list[str]]:
    """Fail when the block ends if product code has written a key that is in no table. A test may write any key."""
    keys: list[str] = []
    encode_put = client._encode_put

    def intercept(put: Put) -> dict[str, Any]:
        if tables.CATALOG.table_of(put.key) is None:
            modules = (frame.f_globals["__name__"] for frame, _ in traceback.walk_stack(sys._getframe()))
            writer = next(module for module in modules if not module.startswith(_STORE_CLIENT_MODULES))
            if writer.startswith(("controller.", "router.", "hostd.", "buildpack.")):
                keys.append(put.key)
        return encode_put(put)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(client, "_encode_put", intercept)
        yield keys
    assert not keys, f"declare a table for these keys: {keys}"
