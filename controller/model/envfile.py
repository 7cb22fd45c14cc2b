"""Read and write files of variables. Messages never quote a file, because any part of it may be a secret."""

from __future__ import annotations

import io
import re
from collections.abc import Callable

import msgspec

from controller.model.names import is_port
from discovery.wire.errors import Invalid

NAME_PATTERN = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]*")
_PLAIN_VALUE_PATTERN = re.compile(r"[A-Za-z0-9_@%+=:,./-]*")
_ESCAPES = str.maketrans({"\\": "\\\\", '"': '\\"', "\n": "\\n", "\r": "\\r"})
_SINGLE_QUOTED_PATTERN = re.compile(r"'((?:\\.|[^'\\])*)'", re.DOTALL)
_EXPANSION_PATTERN = re.compile(r"\$\{[A-Za-z_]|\$\(|\\\$|^`")
"""`${NAME}`, `$(COMMAND)`, `\\$` and backticks. The platform's own references start with `${{`."""
_BARE_REFERENCE_PATTERN = re.compile(r"\$([A-Za-z_]\w*)")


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


def parse_env_file(content: bytes, file_name: str, warn: Callable[[str], None] | None = None) -> dict[str, str]:
    """Parse a dotenv file or a JSON object. `$NAME` is not expanded. Raises `Invalid`.

    Dotenv files have no standard. `warn` gets a message for each line that the file's own tool may read differently.
    Without `warn`, such a line is an error.
    """
    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise Invalid(f"{file_name} is not UTF-8 text", hint="save it as UTF-8") from None
    if text.lstrip().startswith(("{", "[")):
        return _parse_json(text, file_name)
    return _parse_dotenv(text, file_name, warn)


def _parse_json(text: str, file_name: str) -> dict[str, str]:
    try:
        # Floats are refused, because 3.10 would become 3.1.
        values = msgspec.json.decode(text, type=dict[str, str | int | bool])
    except msgspec.MsgspecError as error:
        raise Invalid(f"{file_name}: {error}", hint='use one object of strings, such as {"COLOR": "blue"}') from None
    return {key: value if isinstance(value, str) else str(value).lower() for key, value in values.items()}


def _parse_dotenv(text: str, file_name: str, warn: Callable[[str], None] | None) -> dict[str, str]:
    from dotenv.parser import parse_stream  # `dotenv_values` would skip malformed lines.

    bindings = [item for item in parse_stream(io.StringIO(text, newline=None)) if item.error or item.key is not None]
    names = {binding.key for binding in bindings if binding.key}
    env = {}
    for binding in bindings:
        source = binding.original.string  # It starts with the preceding empty lines.
        line = binding.original.line + source.removesuffix(source.lstrip()).count("\n")
        if binding.key is None or binding.value is None or not NAME_PATTERN.fullmatch(binding.key):
            hint = "close every quote, and quote a value that has several lines"
            raise Invalid(f"line {line} of {file_name} is not NAME=VALUE", hint=hint)
        written_value = source.partition("=")[2].strip()
        if quoted := _SINGLE_QUOTED_PATTERN.match(written_value):
            # python-dotenv would turn two backslashes into one. Shells and most other dotenv libraries keep both.
            env[binding.key] = quoted[1].replace("\\'", "'")
            continue
        env[binding.key] = binding.value
        if doubt := _describe_doubt(written_value, binding.value, names):
            message = f"line {line} of {file_name} {doubt}"
            hint = "write the final value in single quotes"
            if warn is None:
                raise Invalid(message, hint=hint)
            warn(f"{message}; {hint}")
    return env


def _describe_doubt(written_value: str, value: str, names: set[str]) -> str:
    """Return why a value that is not in single quotes may not be what its author meant, or an empty string."""
    # Passwords often contain a dollar sign, so `$NAME` counts only if the file defines that name.
    if _EXPANSION_PATTERN.search(value) or names.intersection(_BARE_REFERENCE_PATTERN.findall(value)):
        return "has a reference or an escape that other tools replace, but hostd does not"
    has_comment = not written_value.startswith('"') and written_value != value
    has_open_quote = value.count('"') % 2 == 1 or value.count("{") > value.count("}")
    if has_comment and has_open_quote:
        return "is cut at ` #`, which starts a comment"
    return ""
