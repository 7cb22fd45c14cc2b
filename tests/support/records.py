"""Build stored records for tests."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TypeVar

import msgspec
from msgspec import inspect

from controller.model.apps import Bundle, BundleChain
from discovery.kit.table import Table

T = TypeVar("T")


def bundle_chain(*digests: str, lfs_digests: Iterable[str] = ()) -> BundleChain:
    bundles = tuple(Bundle(digest=digest, size_bytes=1, refs_digest="") for digest in digests)
    return BundleChain(bundles=bundles, head="refs/heads/main", lfs_digests=tuple(lfs_digests))


def sample(table: Table[T]) -> T:
    """Generate a minimal record from a table's type."""
    return msgspec.convert(_sample_document(inspect.type_info(table.record_type)), table.record_type)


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
