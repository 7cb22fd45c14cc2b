"""A pytest plugin that selects the tests of some parts, and can list them: `-p tests.tiers.plugin --part NAME`."""

from __future__ import annotations

import json
from collections import defaultdict
from pathlib import Path

import pytest

from tests.tiers.parts import part_of


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", action="append", default=[], help="keep only the tests of this part; may be repeated")
    parser.addoption("--listing-file", type=Path, help="write the files of each part there, as a JSON object")


def _path(item: pytest.Item) -> str:
    return item.nodeid.partition("::")[0]


def _part_name(item: pytest.Item) -> str:
    return part_of(_path(item), {marker.name for marker in item.iter_markers()}).name


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    items[:] = [item for item in items if _part_name(item) in config.option.part]


def pytest_collection_finish(session: pytest.Session) -> None:
    if session.config.option.listing_file:
        paths_by_part = defaultdict(set)
        for item in session.items:
            paths_by_part[_part_name(item)].add(_path(item))
        session.config.option.listing_file.write_text(json.dumps(paths_by_part, default=sorted))
