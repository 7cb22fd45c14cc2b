"""The rules for the names of apps, process types and services."""

from __future__ import annotations

import re

from controller.model.errors import InvalidName

APP_NAME_LENGTH_MAX = 40
USUAL_HTTP_PORTS = frozenset(
    {80, 1337, 3000, 3001, 3333, 4000, 4173, 4200, 4321, 5000, 5001, 5173, 7860, 8000, 8080, 8501, 8888}
)
_APP_NAME = re.compile(r"(?!.*--)[a-z](?:[a-z0-9-]{0,38}[a-z0-9])?")
_PROCESS_TYPE = re.compile(r"[a-z0-9](?:[a-z0-9_-]{0,30}[a-z0-9])?", re.IGNORECASE)


def parse_app_name(text: str) -> str:
    """Validate an app name and return it.

    A name is a DNS label of 1 to 40 characters without consecutive dashes. Raises `InvalidName`.
    """
    if not _APP_NAME.fullmatch(text):
        truncated = text if len(text) <= 60 else text[:57] + "..."
        raise InvalidName(
            f"app name {truncated!r} is not allowed",
            hint="use 1 to 40 lowercase letters, digits and single dashes; start with a letter and end without a dash",
        )
    return text


def parse_process_type(text: str) -> str:
    """Validate the name of a process type and return it. Raises `InvalidName`."""
    if not _PROCESS_TYPE.fullmatch(text):
        raise InvalidName(
            f"process type {text[:60]!r} is not allowed",
            hint="use 1 to 32 letters, digits, dashes and underscores; start and end with a letter or digit",
        )
    return text


def is_port(text: str) -> bool:
    """Return whether the value of an app's `PORT` is a number from 1 to 65535."""
    return bool(re.fullmatch(r"[1-9][0-9]{0,4}", text)) and int(text) <= 65535


def is_web(type: str) -> bool:
    """Return whether a process type gets a port by default."""
    return type == "web" or type.endswith("-web")


def service_name(app_name: str, type: str) -> str:
    """Return the service name of a web process type: `APP-web` for `web`, otherwise `APP--TYPE`.

    App names contain no consecutive dashes, so a Procfile cannot claim another app's service.
    """
    return f"{app_name}-{type}" if type == "web" else f"{app_name}--{type}"
