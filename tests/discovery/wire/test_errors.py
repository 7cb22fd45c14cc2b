"""A client raises the error that the server raised."""

from __future__ import annotations

import pytest

from discovery.wire.errors import Conflict, DeadlineExceeded, Internal, NotFound, Unavailable, error_from_response


@pytest.mark.parametrize(
    ("status", "body", "error_class", "message", "exit_code"),
    [
        (504, b'{"code": "deadline_exceeded", "family": "unavailable", "message": "m"}', DeadlineExceeded, "m", 69),
        (412, b'{"code": "new", "family": "conflict", "message": "m", "detail": {"exit_code": 3}}', Conflict, "m", 3),
        (400, b'{"code": "new", "family": "new", "message": "m"}', Internal, "m", 70),
        (500, b'{"code": 14, "message": "no leader"}', Unavailable, "peer returned status 500: no leader", 69),
        (404, b"missing\n", NotFound, "peer: missing", 66),
        (499, b"x" * 300, Internal, "peer returned status 499: " + "x" * 200, 70),
    ],
)
def test_response_becomes_the_most_specific_known_error(
    status: int, body: bytes, error_class: type, message: str, exit_code: int
) -> None:
    error = error_from_response(status, body, "peer")
    assert (type(error), error.message, error.exit_code) == (error_class, message, exit_code)


def test_error_keeps_its_fields_on_the_wire() -> None:
    error = Conflict.from_body(Conflict("m", hint="h", retry=True, owner="a").to_body())
    assert (type(error), error.hint, error.retry, error.detail) == (Conflict, "h", True, {"owner": "a"})
