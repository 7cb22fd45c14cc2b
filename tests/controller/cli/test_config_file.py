"""Reading and writing the configuration file."""

from __future__ import annotations

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from controller.cli.config_file import format_config, parse_config
from controller.model.app_config import AppConfig, to_document
from discovery.wire.errors import Invalid


def test_values_are_read_by_the_type_of_their_field() -> None:
    text = b"""
env: {A: NO, B: 1.10, C: 0755, D: null, E: "null", F: 2026-01-01}
processes:
  web: &web {command: serve $PORT, user: 1000, limits: {memory_bytes: 512MB}, count: 2}
  worker: {<<: *web, command: [sleep, 1]}
  clock:
"""
    config = parse_config(text, "f")
    assert config.env == {"A": "NO", "B": "1.10", "C": "0755", "D": None, "E": "null", "F": "2026-01-01"}
    web, worker, _ = config.processes.values()
    assert (web.command, worker.command) == (("/bin/sh", "-c", "serve $PORT"), ("sleep", "1"))
    assert (worker.user, worker.limits.memory_bytes, worker.count) == ("1000", 512 * 2**20, 2)
    assert parse_config(format_config(config).encode(), "f") == config


@settings(derandomize=True)
@given(st.text())
def test_any_value_survives_an_export(value: str) -> None:
    config = AppConfig(env={"A": value})
    assert parse_config(format_config(config).encode(), "f") == config
    assert parse_config(json.dumps(to_document(config)).encode(), "f") == config


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (b"", "f is empty"),
        (b"\xff\x00", "not a YAML text file"),
        (b"- a", "f:1:1: the file must be a mapping"),
        (b"processes:\n  web:\n    cuont: 1", "f:3:5: unknown key 'cuont' in web"),
        (b"processes:\n  web:\n    count: hunter2", "f:3:12: count must be a whole number"),
        (b"env:\n  A: a\n  A: hunter2", "f:3:3: 'A' appears twice"),
        (b"env:\n  A: *hunter2", "f:2:6: found undefined alias"),
        (b"env:\n  A: !hunter2", "f:2:6: A has a YAML tag"),
        (b"env:\n  A: hunter2: x", "f:2:13: "),
        (b"env:\n  - A=hunter2", "f:2:3: env must be a mapping"),
        (b"cron:\n- name: a", "f:2:3: an entry of cron needs cron_expression and args"),
        (b"sleep_after_s: nan", "must be a number"),
    ],
)
def test_error_has_the_position_and_not_the_value(text: bytes, message: str) -> None:
    with pytest.raises(Invalid, match=message) as error:
        parse_config(text, "f")
    assert "hunter2" not in error.value.message + error.value.hint


def test_first_merged_mapping_wins_and_modes_are_octal() -> None:
    text = b"{env: {<<: [{A: 1}, {A: 2, B: =}]}, routes: null, processes: {a: {files: [{path: /a, mode: 0640}]}}}"
    config = parse_config(text, "f")
    assert (config.env, config.routes, config.processes["a"].files[0].mode) == ({"A": "1", "B": "="}, (), 0o640)
    for text, message in (
        (b"routes: a", "a list"),
        (b"name: [a]", "single value"),
        (b"env: {A: a, [B]: b}", "mapping"),
    ):
        with pytest.raises(Invalid, match=message):
            parse_config(text, "f")
