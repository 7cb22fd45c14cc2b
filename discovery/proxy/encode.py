"""Encode key operations as etcd JSON gateway requests, and decode the replies into results.

This is the inverse of `discovery.etcd.requests`. Deletions always request the previous values, so that a `DeleteResult`
is complete.
"""

from __future__ import annotations

import msgspec

from discovery.etcd.replies import Kv, Reply
from discovery.etcd.requests import Json
from discovery.store.operations import (
    CompareClause,
    DeleteRequest,
    DeleteResult,
    KeyVersion,
    PutRequest,
    PutResult,
    RangeRequest,
    RangeResult,
    TxnOp,
    TxnRequest,
    TxnResult,
)
from discovery.types import COMPARE_FIELDS
from discovery.wire.errors import Internal


def gateway_request(operation: TxnOp) -> tuple[str, Json]:
    """Return the URL path and JSON body for an operation."""
    verb, body = _encode_operation(operation)
    return "/v3/kv/" + verb.replace("_", ""), body


def operation_result(operation: TxnOp, reply: Reply) -> RangeResult | PutResult | DeleteResult | TxnResult:
    """Convert the reply to an operation into its result."""
    match operation:
        case RangeRequest():
            return range_result(reply)
        case PutRequest():
            return PutResult(None if reply.prev_kv is None else key_version(reply.prev_kv))
        case DeleteRequest():
            return DeleteResult([key_version(kv) for kv in reply.prev_kvs], operation.prev_kv)
        case TxnRequest():
            operations = operation.success if reply.succeeded else operation.failure
            if len(operations) != len(reply.responses):
                raise Internal("the member's reply does not match the transaction")
            pairs = zip(operations, reply.responses, strict=True)
            return TxnResult(
                reply.succeeded,
                [operation_result(nested_operation, response.inner()) for nested_operation, response in pairs],
            )


def range_result(reply: Reply) -> RangeResult:
    """Convert the reply to a range request into its result."""
    return RangeResult([key_version(kv) for kv in reply.kvs], reply.count, reply.more)


def key_version(kv: Kv) -> KeyVersion:
    """Convert a key from a reply into the store's representation."""
    return KeyVersion(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)


def _non_default_fields(body: msgspec.Struct) -> Json:
    """Return the fields that differ from their defaults. They already have etcd's names."""
    return {
        field.name: getattr(body, field.name)
        for field in msgspec.structs.fields(body)
        if getattr(body, field.name) != field.default
    }


def _encode_operation(operation: TxnOp) -> tuple[str, Json]:
    """Return etcd's name for an operation, and its JSON body."""
    match operation:
        case RangeRequest():
            return "range", _non_default_fields(operation)
        case PutRequest():
            return "put", _non_default_fields(operation)
        case DeleteRequest():
            return "delete_range", _non_default_fields(operation) | {"prev_kv": True}
        case TxnRequest():
            compare = [_encode_compare(clause) for clause in operation.compare]
            return "txn", {
                "compare": compare,
                "success": _encode_branch(operation.success),
                "failure": _encode_branch(operation.failure),
            }


def _encode_branch(operations: tuple[TxnOp, ...]) -> list[Json]:
    return [{"request_" + verb: body} for verb, body in map(_encode_operation, operations)]


def _encode_compare(clause: CompareClause) -> Json:
    encoded_clause: Json = {"key": clause.key, "target": clause.target, "result": clause.result}
    if clause.range_end:
        encoded_clause["range_end"] = clause.range_end
    return encoded_clause | {COMPARE_FIELDS[clause.target]: clause.value}
