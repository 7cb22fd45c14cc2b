"""Read and write files of variables. Messages never quote a file, because any part of it may be a secret."""

from __future__ import annotations

import io
import re

import msgspec

from controller.model.names import is_port
from discovery.wire.errors import Invalid

_NAME_PATTERN = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]*")
_PLAIN_VALUE_PATTERN = re.compile(r"[A-Za-z0-9_@%+=:,./-]*")
_ESCAPES = str.maketrans({"\\": "\\\\", '"': '\\"', "\n": "\\n", "\r": "\\r"})


def check_value(key: str, value: str) -> None:
    """Raise `Invalid` for a value that the variable `key` cannot have."""
    if "\0" in value:
        raise Invalid(f"the value of {key} contains a NUL character")
    if key == "PORT" and value and not is_port(value):
        raise Invalid("PORT must be a number from 1 to 65535", hint="leave it unset to have a port assigned")


def quote_value(value: str) -> str:
    """Return a value in dotenv syntax, on one line."""
    if _PLAIN_VALUE_PATTERN.fullmatch(value):
        return value
    return f'"{value.translate(_ESCAPES)}"' if re.search(r"['\\\n\r]", value) else f"'{value}'"


def parse_env_file(content: bytes, file_name: str) -> dict[str, str]:
    """Parse a dotenv file or a JSON object. `$NAME` is not expanded. Raises `Invalid`."""
    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise Invalid(f"{file_name} is not UTF-8 text", hint="save it as UTF-8") from None
    return (_parse_json if text.lstrip().startswith(("{", "[")) else _parse_dotenv)(text, file_name)


def _parse_json(text: str, file_name: str) -> dict[str, str]:
    try:
        # Floats are refused, because 3.10 would become 3.1.
        values = msgspec.json.decode(text, type=dict[str, str | int | bool])
    except msgspec.MsgspecError as error:
        raise Invalid(f"{file_name}: {error}", hint='use one object of strings, such as {"COLOR": "blue"}') from None
    return {key: value if isinstance(value, str) else str(value).lower() for key, value in values.items()}


def _parse_dotenv(text: str, file_name: str) -> dict[str, str]:
    from dotenv.parser import parse_stream  # `dotenv_values` would skip malformed lines.

    env = {}
    for binding in parse_stream(io.StringIO(text, newline=None)):
        if binding.key is not None and binding.value is not None and _NAME_PATTERN.fullmatch(binding.key):
            env[binding.key] = binding.value
        elif binding.error or binding.key is not None:
            source = binding.original.string  # It starts with the preceding empty lines.
            line = binding.original.line + source.removesuffix(source.lstrip()).count("\n")
            hint = "close every quote, and quote a value that has several lines"
            raise Invalid(f"line {line} of {file_name} is not NAME=VALUE", hint=hint)
    return env
