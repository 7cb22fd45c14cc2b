"""Replace secrets in the output of jobs. All functions are pure.

Only a whole secret matches. If a prefix matched too, a caller that can make an app log text of its choice could learn a
secret one character at a time, by observing what is replaced.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import TypeVar
from urllib.parse import quote, quote_plus, unquote

import msgspec

from controller.model.auth import TOKEN_PREFIX
from controller.model.builds import COMPOSE_ARGS_VARIABLE, COMPOSE_DOCKERFILE_VARIABLE
from controller.model.releases import HIDDEN_VALUE, SHARED_PREFIX, Release
from discovery.wire.errors import Conflict, ErrorBody

T = TypeVar("T")
MASKED_PREFIX = "/masked"
"""The path prefix that asks for masked output. Unlike a header, an older controller cannot ignore it."""
MASKED_TEXT_CHARS_MAX = 8000
VALUE_CHARS_MIN, CREDENTIAL_CHARS_MIN = 8, 4
"""Shorter values, such as `true` or a port, occur everywhere. The lower minimum applies to passwords and keys."""
SECRETS_MAX, SECRETS_CHARS_MAX = 20_000, 4 * 1024 * 1024

_CREDENTIAL_NAME = re.compile("PASS|PWD|SECRET|TOKEN|KEY|PIN|AUTH|TICKET|CREDENTIAL", re.IGNORECASE)
_URL_PASSWORD = re.compile(r"://[^\s/:@]{0,256}:([^\s/]{1,1024})@")
_ACCESS_TOKEN = re.compile(rf"({TOKEN_PREFIX}[0-9a-f]{{16}}_[0-9a-f]{{1,64}})")
_PATTERN_CHARS_MAX = 2048
_ELLIPSIS = "[...]"
_SETTING = re.compile(r"""(?<![\w.-])([\w.-]{1,64})["']? ?[=:] ?(?:"([^"\n]+)"|'([^'\n]+)'|([^\s&;,?"'{\[]+))""")
"""A setting inside a value: in JSON, YAML, a dotenv file, a query or a connection string."""


class SecretMask:
    """A growing set of secrets. Passwords in URLs and the platform's tokens are recognized without being added."""

    def __init__(self) -> None:
        self._names_by_secret: dict[str, str] = {}
        self._total_chars = 0

    @property
    def secret_count(self) -> int:
        return len(self._names_by_secret)

    def add(self, name: str, value: str) -> None:
        """Add the value of a variable or the content of a file. Raises `Conflict` if the mask would be too large."""
        for part in _secret_parts(name, value):
            for secret in _encodings(part) - self._names_by_secret.keys():
                self._names_by_secret[secret] = name[:64]
                self._total_chars += len(secret)
            if self.secret_count > SECRETS_MAX or self._total_chars > SECRETS_CHARS_MAX:
                raise Conflict(
                    "the app's releases have too many variables and files to hide them in its output",
                    hint="use the `flynn` command or the dashboard for this app",
                )

    def apply(self, text: str) -> str:
        """Return the start of `text` with `(hidden:NAME)` for each secret, including one that crosses the cut."""
        matches = list(islice(self._matches(text), MASKED_TEXT_CHARS_MAX))
        if len(matches) == MASKED_TEXT_CHARS_MAX:  # Overlapping secrets can match a million times.
            return HIDDEN_VALUE
        pieces, position = [], 0
        for start, end, replacement in sorted(matches, key=lambda match: (match[0], -match[1])):
            if position <= start < MASKED_TEXT_CHARS_MAX:
                pieces += [text[position:start], replacement]
            if start < MASKED_TEXT_CHARS_MAX:
                position = max(position, end)
        pieces.append(text[position:MASKED_TEXT_CHARS_MAX])
        return "".join(pieces) + (" [truncated]" if len(text) > max(position, MASKED_TEXT_CHARS_MAX) else "")

    def _matches(self, text: str) -> Iterator[tuple[int, int, str]]:
        """Yield the start, end and replacement of each occurrence. Occurrences of different secrets may overlap."""
        for secret, name in self._names_by_secret.items():
            end = 0
            while (start := text.find(secret, end, MASKED_TEXT_CHARS_MAX + len(secret))) >= 0:
                end = start + len(secret)
                yield start, end, f"(hidden:{name})"
        for pattern in (_URL_PASSWORD, _ACCESS_TOKEN):
            for match in pattern.finditer(text, 0, MASKED_TEXT_CHARS_MAX + _PATTERN_CHARS_MAX):
                yield *match.span(1), HIDDEN_VALUE


def release_secrets(release: Release) -> Iterator[tuple[str, str]]:
    """Yield the name and the value of each variable and mounted file."""
    yield from release.env.items()
    yield from (item for item in (release.referenced_values or {}).items() if item[0].startswith(SHARED_PREFIX))
    for process in release.processes.values():
        yield from process.env.items()
        for file in process.files or ():
            yield file.path, file.content or file.content_base64
            with suppress(ValueError):  # A log cannot hold binary content unchanged.
                yield file.path, base64.b64decode(file.content_base64).decode()


def _secret_parts(name: str, value: str) -> Iterator[str]:
    """Yield the value, and the parts that a program may print separately: its lines and the credentials in it."""
    if name == COMPOSE_DOCKERFILE_VARIABLE:  # It is source code, and a build's log is useless without its lines.
        return
    chars_min = CREDENTIAL_CHARS_MIN if _CREDENTIAL_NAME.search(name) else VALUE_CHARS_MIN
    parts = {value, *map(str.strip, value.splitlines())}
    if name == COMPOSE_ARGS_VARIABLE:
        with suppress(msgspec.DecodeError):
            for argument in msgspec.json.decode(value, type=dict[str, str]).values():
                yield from _secret_parts("", argument)
    yield from (part for part in parts if len(part.strip()) >= chars_min)
    credentials = _URL_PASSWORD.findall(value)
    credentials += ["".join(forms) for key, *forms in _SETTING.findall(value) if _CREDENTIAL_NAME.search(key)]
    for credential in credentials:
        parts = {credential, unquote(credential), *credential.split("\\n")}
        yield from (part for part in parts if len(part) >= CREDENTIAL_CHARS_MIN)


def _encodings(secret: str) -> set[str]:
    quoted_forms = (json.dumps(secret), json.dumps(secret, ensure_ascii=False), repr(secret))
    url_forms = (quote(secret), quote(secret, safe=""), quote_plus(secret))
    base64_form = base64.b64encode(secret.encode()).decode().rstrip("=")
    return {secret, base64_form, *url_forms, *(form[1:-1] for form in quoted_forms)}


def shorten_error(error: ErrorBody, chars_max: int) -> ErrorBody:
    """Limit each of an error's message, reason, log and remedies to `chars_max` characters.

    The log keeps its last lines. A remedy that does not fit is omitted, because a part of a command could do harm.
    """
    log = _last_that_fit([shorten_output(line, chars_max) for line in error.log or ()], len, chars_max)
    remedies_max = min(chars_max, MASKED_TEXT_CHARS_MAX)  # A mask would cut a longer command.
    remedies = _last_that_fit(error.remedies or (), lambda remedy: len(msgspec.json.encode(remedy)), remedies_max)
    return msgspec.structs.replace(
        error,
        message=shorten_output(error.message, chars_max),
        reason=error.reason and shorten_output(error.reason, chars_max),
        log=log or msgspec.UNSET,
        remedies=remedies or msgspec.UNSET,
    )


def _last_that_fit(items: Sequence[T], size_of: Callable[[T], int], size_max: int) -> tuple[T, ...]:
    kept: list[T] = []
    for item in reversed(items):
        size_max -= size_of(item)
        if size_max < 0:
            break
        kept.append(item)
    return tuple(reversed(kept))


def shorten_output(line: str, chars_max: int) -> str:
    """Shorten a line of job output between two words, because a mask would not recognize half of a secret."""
    if len(line) <= chars_max:
        return line
    end = max(line.rfind(separator, 0, chars_max - len(_ELLIPSIS)) for separator in ' \t"')
    return line[: end + 1] + _ELLIPSIS
