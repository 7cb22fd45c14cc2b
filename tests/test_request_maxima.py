"""Every string, list and map in a request to any daemon has a maximum, which binds requests only."""

from __future__ import annotations

import ast
import importlib
import operator
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from controller import tables
from controller.model.releases import NewRelease, Release
from controller.model.routes import RouteChange
from controller.server.api.app import ENDPOINTS
from discovery.wire.errors import Invalid
from discovery.wire.http.server import decode_request
from discovery.wire.limits import NameStr
from tests.support.checkout import PACKAGES

ROOT = Path(__file__).parent.parent


def body_types() -> set[Any]:
    """Return the types of the controller's bodies, and those that any module declares for an endpoint or a socket."""
    types: set[Any] = {endpoint.body_type for endpoint in ENDPOINTS}
    for path in (path for package in PACKAGES for path in (ROOT / package).rglob("*.py")):
        module, source = ".".join(path.relative_to(ROOT).with_suffix("").parts), path.read_text()
        if module == "controller.server.api.app" or (
            "Endpoint(" not in source and "receive_first_message(" not in source
        ):
            continue
        for call in (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call)):
            arguments = {
                "Endpoint": [keyword.value for keyword in call.keywords if keyword.arg == "request"],
                "receive_first_message": call.args[1:2],
            }.get(ast.unparse(call.func).rpartition(".")[2], [])
            for name in set(map(ast.unparse, arguments)) - {"bytes"}:
                types.add(operator.attrgetter(name)(importlib.import_module(module)))
    return types - {None}


def is_bounded(schema: dict[str, Any]) -> bool:
    match schema:
        case {"anyOf": members}:
            return all(map(is_bounded, members))
        case {"$ref": _} | {"enum": _} | {"type": "integer" | "number" | "boolean" | "null"} | {"maxLength": _}:
            return True
        case {"maxItems": _}:
            return all(map(is_bounded, schema.get("prefixItems") or [schema.get("items", {})]))
        case {"maxProperties": _, "propertyNames": keys, "additionalProperties": values}:
            return is_bounded(keys) and is_bounded(values)
    return False


def unbounded_fields(*types: Any) -> Iterator[str]:
    schemas, components = msgspec.json.schema_components(types)
    assert all(map(is_bounded, schemas))
    for name, component in components.items():
        properties = {} if "enum" in component else component["properties"]
        yield from (f"{name}.{field}" for field, schema in properties.items() if not is_bounded(schema))


def test_every_request_field_has_a_maximum() -> None:
    types = body_types()
    assert {"NewRelease", "JobSpec", "ExecSpec", "JoinRequest", "Instance", "NewTicket"} <= {t.__name__ for t in types}
    assert not sorted(unbounded_fields(*types)), "annotate these fields with discovery.wire.limits"


@pytest.mark.parametrize("field_type", [str, str | None, bytes, Any, list[NameStr], dict[str, int], tuple[int, str]])
def test_field_without_a_maximum_is_found(field_type: Any) -> None:
    inner = msgspec.defstruct("Inner", [("name", NameStr), ("field", field_type)])
    assert list(unbounded_fields(msgspec.defstruct("Outer", [("inner", inner)]))) == ["Inner.field"]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"artifact_ids": ["a"] * 10_000}, "artifact_ids has 10000 items, and the limit is 8"),
        ({"processes": {"web": {"ports": [{}] * 65}}}, "processes['web'].ports has 65 items, and the limit is 64"),
        ({"processes": {"a": {"hostname": "a" * 257}}}, "processes['a'].hostname has 257 characters"),
        ({"meta": {str(number): "" for number in range(65)}}, "meta has 65 entries"),
        ({"env": {"A" * 257: ""}}, "env has a key of more than 256 characters"),
    ],
)
def test_oversized_value_is_refused_in_a_request_and_readable_in_a_record(fields: dict[str, Any], message: str) -> None:
    document: dict[str, Any] = {"artifact_ids": []} | fields
    with pytest.raises(Invalid) as raised:
        decode_request(msgspec.json.encode(document), NewRelease)
    assert raised.value.message.startswith(message)
    assert isinstance(tables.RELEASES.decode("", msgspec.json.encode(document | {"app_id": "a", "number": 1})), Release)


def test_maximum_is_inclusive_and_applies_to_optional_values() -> None:
    decode_request(msgspec.json.encode({"basic_auth": {"a": None, "b": "x" * 4096}}), RouteChange)
    with pytest.raises(Invalid, match="4097 characters"):
        decode_request(msgspec.json.encode({"basic_auth": {"b": "x" * 4097}}), RouteChange)
