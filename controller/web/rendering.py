"""Set up Jinja, with the filters that format values for people."""

from __future__ import annotations

import secrets
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import jinja2
from markupsafe import Markup

from controller.model.projects import deployed_project, is_source_app
from controller.web.assets import StaticAssets
from controller.web.pages import fill_path
from discovery import clock
from discovery.text import format_bytes, in_largest_unit


def format_number(value: float) -> str:
    if 0 < value < 0.05:
        return "<0.1"
    return f"{round(value, 1):g}" if value < 10 else f"{value:,.0f}"


def format_duration(duration_s: float) -> str:
    count, unit = in_largest_unit(round(duration_s))
    return f"{count} {'min' if unit == 'm' else unit}"


def format_relative(timestamp: float) -> str:
    """Describe a Unix time relative to now. `static/dashboard.js` keeps the text current with the same rule."""
    age_s = clock.now_s() - timestamp
    if abs(age_s) < 60:
        return "just now" if age_s > -5 else "in under a minute"
    return f"{format_duration(age_s)} ago" if age_s > 0 else f"in {format_duration(-age_s)}"


def format_prose(text: str) -> Markup:
    """Escape a message or hint, and mark its `commands` as code."""
    return Markup().join(
        Markup("<code>{}</code>").format(part) if index % 2 else part for index, part in enumerate(text.split("`"))
    )


def create_templates(assets: StaticAssets) -> jinja2.Environment:
    """Create an environment that escapes every value and fails on an undefined name."""
    templates = jinja2.Environment(
        loader=jinja2.FileSystemLoader(Path(__file__).parent / "templates"),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    templates.filters.update(
        bytes=format_bytes,
        duration=format_duration,
        number=format_number,
        relative=format_relative,
        prose=format_prose,
        iso=lambda timestamp: datetime.fromtimestamp(timestamp, UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
        utc=lambda timestamp: datetime.fromtimestamp(timestamp, UTC).strftime("%Y-%m-%d %H:%M:%S"),
    )
    templates.globals.update(static=assets.url, url=fill_path, new_request_id=partial(secrets.token_hex, 16))
    templates.globals.update(project_of=deployed_project, is_source_app=is_source_app)
    templates.globals["ui"] = templates.get_template("ui.html").module
    return templates
