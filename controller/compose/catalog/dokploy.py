"""Convert a template in Dokploy's format: a compose file, and a TOML file with variables, domains and files.

Source: the README of Dokploy's templates repository.
"""

from __future__ import annotations

import itertools
import json
import posixpath
import re
import secrets
import tomllib
import uuid
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from functools import partial
from typing import Any

from controller.compose.catalog import values
from controller.compose.catalog.types import PROJECT_DIRECTORY, ConvertedTemplate, RenderOrder, TemplateRoute
from controller.compose.catalog.values import TemplateValues
from controller.compose.types import Remarks
from controller.model.compose import dotenv_text
from discovery import clock

_REFERENCE = re.compile(r"\$\{([^{}]+)\}")
_SIZE_MAX = 2048
_SIZED_HELPERS: dict[str, tuple[Callable[[int], str], int]] = {
    "password": (values.random_lowercase_password, 16),
    "base64": (values.random_base64, 32),
    "hash": (values.random_hex, 8),
    "jwt": (lambda size_bytes: values.random_hex(2 * size_bytes), 32),
}
_PLAIN_HELPERS: dict[str, Callable[[], str]] = {
    "uuid": lambda: str(uuid.uuid4()),
    "username": lambda: values.random_name(12),
    "email": lambda: f"{values.random_name(12)}@example.com",  # No one can receive a password reset there.
    "randomPort": lambda: str(10000 + secrets.randbelow(10000)),
}
_TICKS_PER_S = {"timestamp": 1000, "timestampms": 1000, "timestamps": 1}


def convert_dokploy(order: RenderOrder, known: TemplateValues, remarks: Remarks) -> ConvertedTemplate:
    """Convert a template. Raises a built-in error if its TOML file is invalid or has the wrong shape."""
    template, project = order.template, order.project
    document = _parse_toml(template.config)
    config, result = document.get("config", {}), ConvertedTemplate(compose=template.compose)
    variables = {"APP_NAME": project} | {name: _text(value) for name, value in document.get("variables", {}).items()}
    expand = _VariableExpander(variables, known, result).expand
    env = {"APP_NAME": project} | dict(_env_entries(config.get("env", ())))
    compose = re.sub(r"(?m)^\s*#.*|\$\$", "", f"{template.compose}\n{order.options.override}")
    for name, default in re.findall(r"\$\{?(\w+)(:?-)?", compose):
        # Dokploy leaves such a variable empty, even if it is a password.
        variable = name if name in variables else name.lower()
        if variable in variables and (not default or variable in known.given):
            env.setdefault(name, f"${{{variable}}}")
    unused = _unused_keys(env, compose)
    assignments = re.sub(": +", "=", re.sub("[\"']", "", compose))
    if lost := [key for key in unused if f" {key}={env[key]}\n" not in assignments]:
        advice = "`env_file: .env` in an --override file passes them to one"
        remarks.note(project, f"as in Dokploy, nothing reads the template's .env entries {', '.join(lost)}; {advice}")
    used_env = {key: text for key, text in env.items() if key not in unused}
    result.variables = {*_used_variables(variables, str(config | {"env": used_env})), *used_env} - {"APP_NAME"}
    if ignored := _misplaced_keys(document):
        remarks.note(project, f"these misplaced keys of template.toml are ignored: {', '.join(sorted(ignored))}")
    result.dotenv = dotenv_text(
        {key: value for key, value in known.given.items() if key in env or key not in variables}
    )
    for key, text in env.items():
        if key not in known.given:
            result.dotenv += _dotenv_line(key, text, partial(expand, owner=key))
    for domain in config.get("domains", ()):
        service, path = domain["serviceName"], domain.get("path", "").rstrip("/")
        port = int(expand(_text(domain["port"]), f"{service}.port").replace("_", ""))
        host = expand(domain.get("host") or "${domain}", f"{service}-{port}")
        result.routes.append(TemplateRoute(service, host, port, path))
        if domain.get("stripPath"):
            remarks.note(service, f"receives requests with their prefix {path}, because stripPath is not supported")
    for mount in config.get("mounts", ()):
        if name := mount.get("filePath"):
            path = posixpath.normpath(f"{PROJECT_DIRECTORY}/../files/{expand(name, 'filePath')}")
            result.files[path] = expand(mount.get("content", ""), name)
        elif mount:
            remarks.note(template.name, "mounts without a filePath in template.toml are ignored, as in Dokploy")
    return result


def _misplaced_keys(document: dict[str, Any]) -> set[str]:
    config = document.get("config", {})
    tables = [(document, {"variables", "config"}), (config, {"env", "domains", "mounts", "isolated"})]
    tables += [(domain, {"serviceName", "port", "host", "path", "stripPath"}) for domain in config.get("domains", ())]
    return {key for table, known in tables for key in table.keys() - known if table[key]}


def _used_variables(variables: dict[str, str], text: str) -> set[str]:
    """Return the variables to which a text refers, also through other variables and the arguments of helpers."""
    used, pending = set[str](), [text]
    while pending:
        names = {name for reference in _REFERENCE.findall(pending.pop()) for name in reference.split(":")}
        new = (names & variables.keys()) - used
        used |= new
        pending += [variables[name] for name in new]
    return used


def _unused_keys(env: dict[str, str], compose: str) -> list[str]:
    """Return the entries of `.env` that neither the compose file nor another entry reads. To assign is not to read."""
    compose = re.sub(r"""(?m)^[ \t]*(- *["']?[\w.]+=|(?!env_file)[\w.]+: +(?!null|~|#)(?=\S))""", "", compose)
    words = {"APP_NAME", *re.findall(r"\w+", compose), *re.findall(r"[\w.-]+", compose)}
    for key, text in env.items():
        words |= set(re.findall(r"\$\{?(\w+)", text)) - {key}
    return [] if "env_file" in words else [key for key in env if key not in words and not key.startswith("COMPOSE_")]


def _parse_toml(text: str) -> dict[str, Any]:
    """Also accept two errors of published templates: an empty array that is extended, and an unknown escape."""

    def keep_backslashes(block: re.Match[str]) -> str:
        return re.sub(r'(\\[btnfruU"\\\r\n])|\\', lambda escape: escape[1] or r"\\", block[0])

    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        text = re.sub(r"(?m)^mounts = \[\]$", "", text, count=1)
        return tomllib.loads(re.sub(r'(?s)""".*?"""', keep_backslashes, text))


def _text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value)


def _env_entries(env: Any) -> Iterator[tuple[str, str]]:
    for entry in [env] if isinstance(env, dict) else env:
        if isinstance(entry, dict):
            yield from ((key, _text(value)) for key, value in entry.items())
        elif match := re.fullmatch(r"\s*([\w.-]+)\s*=(.*)", entry, re.DOTALL):
            yield match[1], match[2]


def _dotenv_line(key: str, text: str, expand: Callable[..., str]) -> str:
    """Return a line for `.env`. The template's text is dotenv syntax, but the values that it refers to are literal."""
    quoted = re.fullmatch(r"""\s*(["'])(.*)\1\s*(#.*)?""", text, re.DOTALL)
    value = expand(quoted[2] if quoted else text.partition(" #")[0].strip(), escapes_dollars=True)
    return f"{key}={json.dumps(value, ensure_ascii=False)}\n"


class _VariableExpander:
    """Replaces variables and helpers. A generated value is named after the variable or file that asks for it."""

    def __init__(self, variables: dict[str, str], known: TemplateValues, result: ConvertedTemplate) -> None:
        self._known = known
        self._result = result
        self._expanded = {name: value for name, value in known.given.items() if name in variables}
        self._pending = {name: text for name, text in variables.items() if name not in self._expanded}
        for name in re.findall(r"\$\{jwt:(\w+)", " ".join(variables.values())):
            if "$" not in self._pending.get(name, "$"):  # A fixed key must be replaced before it signs a token.
                self._pending[name] = "${password:40}"

    def expand(self, text: str, owner: str, *, escapes_dollars: bool = False) -> str:
        names = itertools.chain([owner], (f"{owner}.{number}" for number in itertools.count(2)))

        def substitute(match: re.Match[str]) -> str:
            value = self._variable(match[1])
            if value is not None:
                return value.replace("$", "$$") if escapes_dollars and self._is_literal(value) else value
            if match[1] == "domain":
                return self._result.placeholder(next(names))
            generate = self._helper(match[1])
            return self._known.get(next(names), generate) if generate else match[0]

        return _REFERENCE.sub(substitute, text)

    def _is_literal(self, value: str) -> bool:
        return value in self._known.given.values() or not _REFERENCE.search(value)

    def _variable(self, name: str) -> str | None:
        """A variable is unknown within its own definition, so `password = "${password}"` calls the helper."""
        if name in self._pending:
            self._expanded[name] = self.expand(self._pending.pop(name), name)
        return self._expanded.get(name)

    def _helper(self, expression: str) -> Callable[[], str] | None:
        kind, _, argument = expression.partition(":")
        if kind in _SIZED_HELPERS and (not argument or argument.isdecimal()):
            generate, default_size = _SIZED_HELPERS[kind]
            return partial(generate, min(int(argument or 0) or default_size, _SIZE_MAX))
        if kind == "jwt":
            secret_name, _, payload_name = argument.partition(":")
            secret = self._variable(secret_name) or values.random_password(32)
            claims = {"iss": "dokploy"} | json.loads(self._variable(payload_name) or "{}")
            return partial(values.signed_token, secret, claims)
        if kind in _TICKS_PER_S:
            time = datetime.fromisoformat(argument) if argument else datetime.fromtimestamp(clock.now_s(), UTC)
            return lambda: str(int(time.timestamp() * _TICKS_PER_S[kind]))
        return _PLAIN_HELPERS.get(expression)
