"""Render the guides that ship with the release. They are the Markdown files of the repository's directory `docs`.

They are written for a forge's file browser, so their links are relative and name files. A link to something that is
not shipped, such as a source file, becomes plain text.
"""

from __future__ import annotations

import posixpath
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from urllib.parse import urlsplit

from markdown_it import MarkdownIt
from markdown_it.token import Token
from markupsafe import Markup

from discovery.text import heading_anchor
from discovery.wire.errors import NotFound

INDEX_GUIDE = "README"
_MEDIA_TYPES = {".json": "application/json", ".png": "image/png", ".svg": "image/svg+xml"}
_COMMENT_LINE = re.compile(r"^<!--.*-->$", re.MULTILINE)
"""The note of a generated page. Raw HTML is off, so it would be shown as text."""


@dataclass(frozen=True)
class RenderedGuide:
    """A guide as HTML. `body` lacks the first heading, which is the title."""

    title: str
    title_anchor: str
    body: Markup


class GuideLibrary:
    """The files in one directory, which never change. Nothing is read until it is requested."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._rendered: dict[str, RenderedGuide] = {}

    @cached_property
    def _paths(self) -> dict[str, Path]:
        """Every file, by its relative path. A request can only choose among these, so it cannot leave the directory."""
        paths = (path for path in self._directory.rglob("*") if path.suffix in (".md", *_MEDIA_TYPES))
        return {path.relative_to(self._directory).as_posix(): path for path in paths}

    def guide(self, name: str) -> RenderedGuide:
        """Return the guide in the file `NAME.md`. The longest takes a moment at first. Raises `NotFound`."""
        if f"{name}.md" not in self._paths:
            raise NotFound("There is no such guide.", hint="The Guides page lists them.")
        if name not in self._rendered:
            self._rendered[name] = self._render(f"{name}.md")
        return self._rendered[name]

    def file(self, name: str) -> tuple[bytes, str]:
        """Return the content and the media type of a picture or another attachment. Raises `NotFound`."""
        path = self._paths.get(name)
        if path is None or path.suffix not in _MEDIA_TYPES:
            raise NotFound("The guides have no such file.")
        return path.read_bytes(), _MEDIA_TYPES[path.suffix]

    def _render(self, file_name: str) -> RenderedGuide:
        markdown = MarkdownIt("commonmark", {"html": False}).enable("table")
        tokens = markdown.parse(_COMMENT_LINE.sub("", self._paths[file_name].read_text(encoding="utf-8")))
        _add_anchors(tokens)
        for token in tokens:
            if token.children:
                token.children = self._with_urls(token.children, file_name)
        title_open, title, _title_close, *body = tokens
        html = markdown.renderer.render(_with_styled_tables(body), markdown.options, {})
        return RenderedGuide(_text_of(title), str(title_open.attrs["id"]), Markup(html))  # noqa: S704 — raw HTML is off

    def _with_urls(self, inline_tokens: Sequence[Token], file_name: str) -> list[Token]:
        """Point links and pictures at the dashboard's URLs, and keep only the text of a link that has none."""
        kept = []
        is_link_dropped = False
        for token in inline_tokens:
            if token.type == "image":
                token.attrs["src"] = self._url_of(str(token.attrs["src"]), file_name)
            elif token.type == "link_open":
                token.attrs["href"] = self._url_of(str(token.attrs["href"]), file_name)
                is_link_dropped = not token.attrs["href"]
            if not (is_link_dropped and token.type in ("link_open", "link_close")):
                kept.append(token)
        return kept

    def _url_of(self, link: str, file_name: str) -> str:
        """Return the URL for a link in a guide, or an empty string if its target is not shipped."""
        parts = urlsplit(link)
        if parts.scheme or not parts.path:
            return link
        target = posixpath.normpath(posixpath.join(posixpath.dirname(file_name), parts.path))
        if target not in self._paths:
            return ""
        if not target.endswith(".md"):
            return f"/guides/files/{target}"
        anchor = f"#{parts.fragment}" if parts.fragment else ""
        return f"/guides/{target.removesuffix('.md')}{anchor}"


def _text_of(inline: Token) -> str:
    return "".join(child.content for child in inline.children or ())


def _add_anchors(tokens: Sequence[Token]) -> None:
    """Give each heading the ID that it has on GitHub, which numbers the repetitions of a title."""
    counts: Counter[str] = Counter()
    for position, token in enumerate(tokens):
        if token.type == "heading_open":
            anchor = heading_anchor(_text_of(tokens[position + 1]))
            token.attrs["id"] = f"{anchor}-{counts[anchor]}" if counts[anchor] else anchor
            counts[anchor] += 1


def _with_styled_tables(tokens: Sequence[Token]) -> list[Token]:
    """Wrap each table as `ui.table` does, so that a wide one scrolls by itself, also with the keyboard."""
    wrapper: dict[str, str | int | float] = {"class": "table", "role": "group", "aria-label": "Table", "tabindex": "0"}
    styled = []
    for token in tokens:
        # The content security policy forbids the inline style with which a column is aligned.
        if token.attrs.pop("style", "") == "text-align:right":
            token.attrs["class"] = "num"
        if token.type == "table_open":
            styled.append(Token("wrapper_open", "div", 1, attrs=wrapper))
        styled.append(token)
        if token.type == "table_close":
            styled.append(Token("wrapper_close", "div", -1))
    return styled
