"""Shared helpers for the tests in tests/controller/server/changes/kinds/appconfig."""

from __future__ import annotations

from controller.cli.config_file import parse_config
from controller.model.app_config import AppConfig
from controller.server.changes.kinds.appconfig.diff import for_app


def config(text: str) -> AppConfig:
    return for_app(parse_config(text.encode(), "f"), "shop")
