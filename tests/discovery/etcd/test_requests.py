"""Decoding the requests of etcd's JSON gateway."""

from __future__ import annotations

import json

import pytest

from discovery.etcd import requests
from discovery.store.operations import RequestRefused


@pytest.mark.parametrize(
    ("field", "value", "expected"),
    [
        *((f"{bound}_{kind}_revision", "7", 7) for bound in ("min", "max") for kind in ("mod", "create")),
        ("revision", -1, 0),
        ("sort_order", "2", "DESCEND"),
        ("sort_target", 4, "VALUE"),
    ],
)
def test_range_option_reaches_the_operation(field: str, value: object, expected: object) -> None:
    raw = json.dumps({"key": "YQ==", "limit": None, "unknown": 1, field: value}).encode()
    assert getattr(requests.decode(raw, requests.RangeJson).to_operation(), field) == expected


@pytest.mark.parametrize(
    "step",
    [
        {},
        {"request_put": {}, "request_txn": {}},
        {"request_range": {}},
        *({"request_range": {"key": "YQ==", "sort_order": order}} for order in (-1, 3, "²", "1" * 5000, "UP")),
    ],
)
def test_malformed_transaction_step_is_refused(step: object) -> None:
    with pytest.raises(RequestRefused):
        requests.decode(json.dumps({"failure": [step]}).encode(), requests.TxnJson).to_operation()
