"""Set up Jinja, with the filters that format values for people."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import jinja2
from markupsafe import Markup

from controller.model.projects import deployed_project, is_source_app
from controller.model.remedies import without_remedies
from controller.web.assets import StaticAssets
from controller.web.pages import fill_path
from controller.web.problems import app_of_problem, problem_links
from discovery import clock
from discovery.text import GUIDE_REFERENCE, format_bytes, heading_anchor, in_largest_unit

CopyButton = Callable[[str, str], Markup]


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


def format_prose(text: str, copy: CopyButton | None = None) -> Markup:
    """Escape a message or hint, mark its `commands` as code, and link the guides that it names.

    With `copy`, which is the macro `ui.copy`, each of root's commands is followed by a button that copies it.
    """
    html = Markup()
    position = 0
    for reference in GUIDE_REFERENCE.finditer(text):
        html += _mark_commands(text[position : reference.start()], copy)
        anchor = f"#{heading_anchor(reference['section'])}" if reference["section"] else ""
        html += Markup('<a href="/guides/{}{}">{}</a>').format(reference["name"], anchor, reference["title"])
        position = reference.end()
    return html + _mark_commands(text[position:], copy)


def _mark_commands(text: str, copy: CopyButton | None) -> Markup:
    html = Markup()
    for index, part in enumerate(text.split("`")):
        is_command = index % 2 == 1
        html += Markup("<code>{}</code>").format(part) if is_command else part
        if is_command and copy and part.startswith("hostd "):
            html += copy(part, f"Copy {part}")
    return html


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
    templates.globals.update(
        app_of_problem=app_of_problem, problem_links=problem_links, without_remedies=without_remedies
    )
    templates.globals["ui"] = templates.get_template("ui.html").module
    return templates
