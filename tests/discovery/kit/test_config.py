"""Settings from a file, the environment and the command line."""

from __future__ import annotations

from pathlib import Path

import pytest

from discovery.kit.config import Setting, load, parse_bool
from discovery.wire.errors import Invalid

SETTINGS = [Setting("port", 1, int, "", former_name="old"), Setting("debug", False, parse_bool, "")]


@pytest.mark.parametrize(
    ("text", "environment", "flag", "port"),
    [
        ("", {"PORT": "9"}, None, 1),
        ("old = 2", {}, None, 2),
        ("port = '3'\nold = 2", {}, None, 3),
        ("port = 3", {"X_OLD": "4"}, None, 4),
        ("", {"X_PORT": "5", "X_OLD": "4"}, None, 5),
        ("", {"X_PORT": "5"}, "0", 0),
    ],
)
def test_later_source_and_current_name_win(
    tmp_path: Path, text: str, environment: dict[str, str], flag: str | None, port: int
) -> None:
    (tmp_path / "config").write_text(f"debug = true\n{text}")
    values = load(SETTINGS, prefix="X", file=tmp_path / "config", environment=environment, flags={"port": flag})
    assert values == {"port": port, "debug": True}


def test_mistakes_in_the_file_are_refused(tmp_path: Path) -> None:
    for content in (b"prot = 1", b"port =", b"\xff", b"debug = 'maybe'"):
        (tmp_path / "config").write_bytes(content)
        with pytest.raises(Invalid):
            load(SETTINGS, prefix="X", file=tmp_path / "config", environment={})


def test_booleans_ignore_case() -> None:
    assert [parse_bool(text) for text in ("1", "True", "YES", "0", "False", "NO")] == [True] * 3 + [False] * 3
