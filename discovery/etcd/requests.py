"""Decode the requests of etcd v3's JSON gateway into store operations, and encode the results.

The encoding follows etcd's gateway:

- 64-bit integers are strings, and enums are names. Requests may also use numbers for both.
- Bytes are base64.
- Zero values are omitted. In a request, `null` counts as absent.
- Requests may also use camelCase field names. Unknown fields are ignored.
"""

from __future__ import annotations

from functools import cache
from typing import Annotated, Any, TypeVar, get_args

import msgspec

from discovery.store.operations import (
    INVALID_ARGUMENT,
    ApplyResult,
    CompareClause,
    CompareResult,
    CompareTarget,
    DeleteRequest,
    DeleteResult,
    KeyEvent,
    KeyVersion,
    PutRequest,
    PutResult,
    RangeRequest,
    RangeResult,
    RequestRefused,
    SortOrder,
    SortTarget,
    TxnRequest,
    TxnResult,
)
from discovery.types import COMPARE_FIELDS

T = TypeVar("T", bound=msgspec.Struct)
Json = dict[str, Any]
EnumValue = str | int
_SORT_ORDERS, _SORT_TARGETS = get_args(SortOrder), get_args(SortTarget)
Int64 = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]


class RangeJson(msgspec.Struct, forbid_unknown_fields=True):
    key: bytes = b""
    range_end: bytes = b""
    limit: Int64 = 0
    revision: Int64 = 0
    sort_order: EnumValue = 0
    sort_target: EnumValue = 0
    serializable: bool = False
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: Int64 = 0
    max_mod_revision: Int64 = 0
    min_create_revision: Int64 = 0
    max_create_revision: Int64 = 0

    def to_operation(self) -> RangeRequest:
        """Convert the request to a store operation."""
        if not self.key:
            raise RequestRefused(INVALID_ARGUMENT, "key is not provided")
        return RangeRequest(
            key=self.key,
            range_end=self.range_end,
            limit=self.limit,
            revision=max(self.revision, 0),
            sort_order=_enum_name(self.sort_order, _SORT_ORDERS, "sort_order"),
            sort_target=_enum_name(self.sort_target, _SORT_TARGETS, "sort_target"),
            keys_only=self.keys_only,
            count_only=self.count_only,
            min_mod_revision=self.min_mod_revision,
            max_mod_revision=self.max_mod_revision,
            min_create_revision=self.min_create_revision,
            max_create_revision=self.max_create_revision,
        )


class PutJson(msgspec.Struct, forbid_unknown_fields=True):
    key: bytes = b""
    value: bytes = b""
    lease: Int64 = 0
    prev_kv: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False

    def to_operation(self) -> PutRequest:
        """Convert the request to a store operation."""
        return PutRequest(
            key=self.key,
            value=self.value,
            lease=self.lease,
            prev_kv=self.prev_kv,
            ignore_value=self.ignore_value,
            ignore_lease=self.ignore_lease,
        )


class DeleteJson(msgspec.Struct, forbid_unknown_fields=True):
    key: bytes = b""
    range_end: bytes = b""
    prev_kv: bool = False

    def to_operation(self) -> DeleteRequest:
        """Convert the request to a store operation."""
        return DeleteRequest(**msgspec.structs.asdict(self))


class CompareJson(msgspec.Struct, forbid_unknown_fields=True):
    key: bytes = b""
    range_end: bytes = b""
    target: EnumValue = 0
    result: EnumValue = 0
    version: Int64 = 0
    create_revision: Int64 = 0
    mod_revision: Int64 = 0
    lease: Int64 = 0
    value: bytes = b""

    def to_operation(self) -> CompareClause:
        """Convert the comparison to a store clause."""
        target: CompareTarget = _enum_name(self.target, get_args(CompareTarget), "target")
        result: CompareResult = _enum_name(self.result, get_args(CompareResult), "result")
        value: int | bytes = getattr(self, COMPARE_FIELDS[target])
        return CompareClause(key=self.key, range_end=self.range_end, target=target, result=result, value=value)


class TxnOpJson(msgspec.Struct, forbid_unknown_fields=True):
    request_range: RangeJson | None = None
    request_put: PutJson | None = None
    request_delete_range: DeleteJson | None = None
    request_txn: TxnJson | None = None

    def to_operation(self) -> RangeRequest | PutRequest | DeleteRequest | TxnRequest:
        """Convert the one request that is set to a store operation."""
        steps = (self.request_range, self.request_put, self.request_delete_range, self.request_txn)
        set_steps = [step for step in steps if step is not None]
        if not set_steps:
            raise RequestRefused(INVALID_ARGUMENT, "key not found")
        if len(set_steps) > 1:
            raise RequestRefused(INVALID_ARGUMENT, "a txn operation must have exactly one request")
        return set_steps[0].to_operation()


class TxnJson(msgspec.Struct, forbid_unknown_fields=True):
    compare: list[CompareJson] = []
    success: list[TxnOpJson] = []
    failure: list[TxnOpJson] = []

    def to_operation(self) -> TxnRequest:
        """Convert the request to a store operation."""
        return TxnRequest(
            compare=tuple(clause.to_operation() for clause in self.compare),
            success=tuple(step.to_operation() for step in self.success),
            failure=tuple(step.to_operation() for step in self.failure),
        )


class CompactJson(msgspec.Struct, forbid_unknown_fields=True):
    revision: Int64 = 0
    physical: bool = False


class GrantJson(msgspec.Struct, forbid_unknown_fields=True):
    TTL: Int64 = 0
    ID: Int64 = 0


class LeaseJson(msgspec.Struct, forbid_unknown_fields=True):
    ID: Int64 = 0
    keys: bool = False


class EmptyJson(msgspec.Struct, forbid_unknown_fields=True):
    linearizable: bool = False


class WatchCreateJson(msgspec.Struct, forbid_unknown_fields=True):
    key: bytes = b""
    range_end: bytes = b""
    start_revision: Int64 = 0
    progress_notify: bool = False
    filters: list[EnumValue] = []
    prev_kv: bool = False
    watch_id: Int64 = 0
    fragment: bool = False

    def accepts(self, event: KeyEvent) -> bool:
        """Return whether an event passes the filters."""
        kind = "NODELETE" if event.record.version == 0 else "NOPUT"
        return all(_enum_name(name, ("NOPUT", "NODELETE"), "filters") != kind for name in self.filters)


class WatchCancelJson(msgspec.Struct, forbid_unknown_fields=True):
    watch_id: Int64 = 0


class WatchJson(msgspec.Struct, forbid_unknown_fields=True):
    create_request: WatchCreateJson | None = None
    cancel_request: WatchCancelJson | None = None
    progress_request: EmptyJson | None = None


class MemberJson(msgspec.Struct, forbid_unknown_fields=True):
    """A member request: add (`peerURLs`, `isLearner`), or remove, update and promote (`ID`)."""

    ID: Int64 = 0
    peerURLs: list[str] = []
    isLearner: bool = False


class AlarmJson(msgspec.Struct, forbid_unknown_fields=True):
    action: EnumValue = 0
    memberID: Int64 = 0
    alarm: EnumValue = 0


@cache
def _decoder(message_type: type[T]) -> msgspec.json.Decoder[T]:
    return msgspec.json.Decoder(message_type, strict=False)


def decode(raw: bytes | bytearray, message_type: type[T]) -> T:
    """Decode a request. Raises `RequestRefused` if it is not JSON or does not match the type."""
    try:
        decoder: msgspec.json.Decoder[T] = _decoder(message_type)
        return decoder.decode(raw or b"{}")
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        try:
            return msgspec.convert(_normalize(msgspec.json.decode(raw), message_type), message_type, strict=False)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            raise RequestRefused(INVALID_ARGUMENT, f"cannot parse the request: {error}") from error


def _normalize(value: Any, message_type: type[msgspec.Struct] | None) -> Any:
    """Drop unknown and null fields, and convert camelCase names to the type's field names."""
    if isinstance(value, list):
        return [_normalize(item, message_type) for item in value]
    if not isinstance(value, dict) or message_type is None:
        return value
    fields = _fields(message_type)
    return {
        fields[key][0]: _normalize(item, fields[key][1])
        for key, item in value.items()
        if key in fields and item is not None
    }


@cache
def _fields(message_type: type[msgspec.Struct]) -> dict[str, tuple[str, type[msgspec.Struct] | None]]:
    """Map each field's snake_case and camelCase spellings to its name and, for a nested message, its type."""
    fields: dict[str, tuple[str, type[msgspec.Struct] | None]] = {}
    for field in msgspec.structs.fields(message_type):
        inner = next((part for part in (field.type, *get_args(field.type)) if _is_message(part)), None)
        first_word, *other_words = field.name.split("_")
        camel_case_name = first_word + "".join(word.capitalize() for word in other_words)
        fields[field.name] = fields[camel_case_name] = (field.name, inner)
    return fields


def _is_message(part: Any) -> bool:
    return isinstance(part, type) and issubclass(part, msgspec.Struct)


def _enum_name(value: EnumValue, names: tuple[str, ...], field: str) -> Any:
    if isinstance(value, str) and value.isascii() and value.isdigit() and len(value) < 10:
        value = int(value)
    if isinstance(value, int) and 0 <= value < len(names):
        return names[value]
    if value in names:
        return value
    raise RequestRefused(INVALID_ARGUMENT, f"{field}: {value!r} is not one of {', '.join(names)}")


def encode_kv(record: KeyVersion) -> Json:
    """Encode a record as etcd's KeyValue."""
    encoded: Json = {"key": record.key}
    for name, number in (
        ("create_revision", record.create_revision),
        ("mod_revision", record.mod_revision),
        ("version", record.version),
    ):
        if number:
            encoded[name] = str(number)
    if record.value:
        encoded["value"] = record.value
    if record.lease:
        encoded["lease"] = str(record.lease)
    return encoded


def encode_event(change: KeyEvent, *, include_previous: bool) -> Json:
    """Encode an event. As in etcd, the default type PUT is omitted."""
    encoded: Json = {} if change.record.version else {"type": "DELETE"}
    encoded["kv"] = encode_kv(change.record)
    if include_previous and change.previous is not None:
        encoded["prev_kv"] = encode_kv(change.previous)
    return encoded


def encode_range(result: RangeResult) -> Json:
    """Encode the result of a range request."""
    encoded: Json = {}
    if result.records:
        encoded["kvs"] = [encode_kv(record) for record in result.records]
    if result.more:
        encoded["more"] = True
    if result.count:
        encoded["count"] = str(result.count)
    return encoded


def encode_outcome(outcome: ApplyResult) -> Json:
    """Encode the result of a range, put, delete or transaction."""
    assert isinstance(outcome.result, (RangeResult, PutResult, DeleteResult, TxnResult))
    if isinstance(outcome.result, TxnResult):
        return _TxnEncoder(outcome).encode(outcome.result)
    return _encode_result(outcome.result)[1]


def _encode_result(result: RangeResult | PutResult | DeleteResult) -> tuple[str, Json]:
    """Return the field name that a result has within a transaction's reply, and its encoding."""
    match result:
        case RangeResult():
            return "response_range", encode_range(result)
        case PutResult():
            return "response_put", {} if result.previous is None else {"prev_kv": encode_kv(result.previous)}
        case DeleteResult():
            encoded: Json = {"deleted": str(len(result.deleted))} if result.deleted else {}
            if result.has_previous and result.deleted:
                encoded["prev_kvs"] = [encode_kv(record) for record in result.deleted]
            return "response_delete_range", encoded


class _TxnEncoder:
    """Encodes a transaction's replies. Their revision advances at the transaction's first write."""

    def __init__(self, outcome: ApplyResult) -> None:
        self._new_revision = outcome.revision
        self._revision = outcome.revision - 1 if outcome.events else outcome.revision

    def encode(self, result: TxnResult) -> Json:
        encoded: Json = {"succeeded": True} if result.succeeded else {}
        if result.responses:
            encoded["responses"] = [self._encode_response(op_result) for op_result in result.responses]
        return encoded

    def _encode_response(self, result: RangeResult | PutResult | DeleteResult | TxnResult) -> Json:
        if isinstance(result, TxnResult):
            return {"response_txn": {"header": {}} | self.encode(result)}
        if isinstance(result, PutResult) or (isinstance(result, DeleteResult) and result.deleted):
            self._revision = self._new_revision
        name, body = _encode_result(result)
        return {name: {"header": {"revision": str(self._revision)}} | body}
