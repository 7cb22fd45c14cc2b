"""Decide which files `.dockerignore` leaves out of a build context, in the same way as Docker.

buildah has its own reading of the file, which loses files that an exception with a wildcard should keep. Docker's
Python library has the same fault (findings/docker-py-drops-wildcard-exceptions.sh), so we cannot use it either.

Source: Docker's manual, "Build context". tests/dockerfiles/cases/context.toml compares this module with Docker.
"""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from buildpack.builder.errors import BuildError

_TOKEN = re.compile(r"(?P<stars>\*\*/?)|(?P<set>\[(?:\\.|[^\]\\])+\])|\\(?P<escaped>.)|.", re.DOTALL)


@dataclass(frozen=True)
class IgnoreRule:
    """One line of the file. An exception starts with `!`, and takes back what earlier lines have left out."""

    expression: re.Pattern[str]
    is_exception: bool


def parse(text: str) -> list[IgnoreRule]:
    """Return the rules of a `.dockerignore`. Raises `BuildError` for a pattern that Docker refuses too."""
    rules = []
    for line in text.removeprefix("\ufeff").split("\n"):
        if line.startswith("#") or not line.strip():
            continue
        pattern = posixpath.normpath(line.strip().removeprefix("!").strip()).lstrip("/")
        try:
            expression = re.compile(_to_expression(pattern), re.DOTALL)
        except re.error as error:
            raise BuildError(f".dockerignore has an invalid pattern: {line.strip()[:60]}") from error
        rules.append(IgnoreRule(expression, is_exception=line.strip().startswith("!")))
    return rules


def _to_expression(pattern: str) -> str:
    """Translate a pattern to a regular expression for a whole path."""
    if re.fullmatch(r"\*\*[^/*?\[\\]+", pattern):  # Docker reads `**.md` as any path with that ending.
        return ".*" + re.escape(pattern[2:])
    expression = ""
    for token in _TOKEN.finditer(pattern):
        if token["stars"]:
            expression += ".*" if token.end() == len(pattern) else "(?:.*/)?"
        elif token["set"]:
            expression += "[" + re.sub(r"\\.|[\[&|~]", lambda match: re.escape(match[0][-1]), token["set"][1:])
        elif token["escaped"]:
            expression += re.escape(token["escaped"])
        else:
            # A bracket that opens no set stays as it is, so that the expression is invalid.
            expression += {"*": "[^/]*", "?": "[^/]", "[": "["}.get(token[0], re.escape(token[0]))
    return expression


def included_paths(root: Path, rules: Sequence[IgnoreRule]) -> Iterator[str]:
    """Yield the relative paths that stay in the context. A directory may stay only because of its content.

    Such a directory is not yielded itself. Symbolic links are not followed.
    """
    has_exceptions = any(rule.is_exception for rule in rules)
    pending: list[tuple[str, frozenset[int]]] = [("", frozenset())]
    while pending:
        prefix, inherited_matches = pending.pop()
        with os.scandir(root / prefix) as entries:
            for entry in entries:
                path = prefix + entry.name
                is_ignored, matches = _apply(rules, path, inherited_matches)
                if not is_ignored:
                    yield path
                if entry.is_dir(follow_symlinks=False) and (has_exceptions or not is_ignored):
                    pending.append((f"{path}/", matches))


def _apply(rules: Sequence[IgnoreRule], path: str, inherited_matches: frozenset[int]) -> tuple[bool, frozenset[int]]:
    """Return whether a path is ignored, and the indexes of the rules that apply to everything below it.

    The last matching rule decides. A rule that has matched a directory also matches its content. But Docker tries a
    rule only if it would change the answer so far. After `**/*.md` and `!src`, it therefore never tries the exception
    on `src`, and still ignores `src/notes.md`.
    """
    is_ignored = False
    matches = set(inherited_matches)
    for index, rule in enumerate(rules):
        would_change_answer = rule.is_exception == is_ignored
        if index in matches or (would_change_answer and rule.expression.fullmatch(path)):
            matches.add(index)
            is_ignored = not rule.is_exception
    return is_ignored, frozenset(matches)
