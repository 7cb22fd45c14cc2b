from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from buildpack.builder import procfile
from buildpack.builder.errors import BuildError
from controller.model.errors import InvalidName
from controller.model.names import parse_process_type


def test_types_keep_file_order_and_skip_comments_and_blank_lines() -> None:
    content = (
        b"\xef\xbb\xbf# a comment\r\nweb: node index.js --a=b:c\r\n\r\n  worker :  bundle exec x  \nrelease:true\n"
    )
    assert procfile.parse(content) == {"web": "node index.js --a=b:c", "worker": "bundle exec x", "release": "true"}
    assert list(procfile.parse(content)) == ["web", "worker", "release"]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"web: x\n\nworker\n", "line 3: no colon in 'worker'"),
        (b"web: x\nweb: y\n", "line 2: process type 'web' is declared twice"),
        (b"we b: x\n", "line 1: 'we b' is not a process type"),
        (b"../web: x\n", "line 1: '../web' is not a process type"),
        (b"web:\n", "line 1: no command after 'web'"),
        (b"a: x\nb: \xff\n", "line 2: not UTF-8"),
        (b"a: x\0y\n", "line 1: NUL byte"),
        (b": x\n", "line 1: '' is not a process type"),
    ],
)
def test_invalid_line_is_reported_with_its_number(content: bytes, message: str) -> None:
    with pytest.raises(BuildError, match=message) as caught:
        procfile.parse(content)
    assert caught.value.hint


def test_empty_file_declares_no_types() -> None:
    assert procfile.parse(b"") == {}


@given(st.text(max_size=40))
def test_parsed_types_are_valid_for_controller(name: str) -> None:
    try:
        types = procfile.parse(f"{name}: x".encode())
    except (BuildError, UnicodeEncodeError):
        return
    for type in types:
        try:
            parse_process_type(type)
        except InvalidName:
            pytest.fail(f"{type!r} is refused by the controller")


@given(st.binary(max_size=200))
def test_arbitrary_bytes_parse_or_raise_build_error(content: bytes) -> None:
    try:
        procfile.parse(content)
    except BuildError:
        pass
