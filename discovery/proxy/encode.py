"""Operations on keys as requests to etcd's JSON gateway, and its answers as results: the reverse of `etcd.shapes`.

Called by `mirror`, which asks members. Deletions always ask for the deleted keys, so that a `DeleteResult` is complete.
"""

from __future__ import annotations

from typing import Any

import msgspec

from discovery.etcd.replies import Kv, Reply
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
from discovery.types import COMPARED
from discovery.wire.errors import Internal

Json = dict[str, Any]


def request(step: TxnOp) -> tuple[str, Json]:
    """Return the path and the JSON body of an operation."""
    verb, body = _written(step)
    return "/v3/kv/" + verb.replace("_", ""), body


def result(step: TxnOp, answer: Reply) -> RangeResult | PutResult | DeleteResult | TxnResult:
    """Return the result of an operation."""
    match step:
        case RangeRequest():
            return range_result(answer)
        case PutRequest():
            return PutResult(None if answer.prev_kv is None else record_of(answer.prev_kv))
        case DeleteRequest():
            return DeleteResult([record_of(kv) for kv in answer.prev_kvs], step.prev_kv)
        case TxnRequest():
            steps = step.success if answer.succeeded else step.failure
            if len(steps) != len(answer.responses):
                raise Internal("a member answered a different transaction")
            pairs = zip(steps, answer.responses, strict=True)
            return TxnResult(answer.succeeded, [result(one, response.inner()) for one, response in pairs])


def range_result(answer: Reply) -> RangeResult:
    """Return the result of a read."""
    return RangeResult([record_of(kv) for kv in answer.kvs], answer.count, answer.more)


def record_of(kv: Kv) -> KeyVersion:
    """Return a key's record."""
    return KeyVersion(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)


def _fields(body: msgspec.Struct) -> Json:
    """Return the fields that differ from their defaults; they have etcd's names already."""
    return {
        field.name: getattr(body, field.name)
        for field in msgspec.structs.fields(body)
        if getattr(body, field.name) != field.default
    }


def _written(step: TxnOp) -> tuple[str, Json]:
    """Return etcd's name of an operation, and its JSON."""
    match step:
        case RangeRequest():
            return "range", _fields(step)
        case PutRequest():
            return "put", _fields(step)
        case DeleteRequest():
            return "delete_range", _fields(step) | {"prev_kv": True}
        case TxnRequest():
            compare = [_compare(clause) for clause in step.compare]
            return "txn", {"compare": compare, "success": _branch(step.success), "failure": _branch(step.failure)}


def _branch(steps: tuple[TxnOp, ...]) -> list[Json]:
    return [{"request_" + verb: body} for verb, body in map(_written, steps)]


def _compare(clause: CompareClause) -> Json:
    shown: Json = {"key": clause.key, "target": clause.target, "result": clause.result}
    if clause.range_end:
        shown["range_end"] = clause.range_end
    return shown | {COMPARED[clause.target]: clause.value}
