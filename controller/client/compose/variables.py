"""Find and substitute the variables in compose files and env files. All functions are pure.

Source: "Interpolation" and "env_file format" in the Compose Specification. The client substitutes only to find paths.
The values that reach an app come from Compose.
"""

from __future__ import annotations

import re
from collections import ChainMap
from collections.abc import Iterator, Mapping

_REFERENCE = re.compile(r"\$(?:\$|(?P<brace>\{)?(?P<name>[A-Za-z_]\w*))", re.ASCII)
_MODIFIER = re.compile(r"(:?)([-+?]?)(.*)", re.DOTALL)
_ASSIGNMENT = re.compile(
    r"""^[ \t]*(?:export[ \t]+)?(?P<name>[\w.\[\]-]+)[ \t]*
    (?:$|[=:][ \t]*(?:'(?P<literal>(?:\\.|[^'\\])*)'|"(?P<quoted>(?:\\.|[^"\\])*)"|(?P<plain>[^\n]*)))""",
    re.MULTILINE | re.DOTALL | re.VERBOSE,
)


def referenced_names(template: str) -> set[str]:
    """Return the names of the variables in a value."""
    return {match["name"] for match in _REFERENCE.finditer(template) if match["name"]}


def substitute(template: str, variables: Mapping[str, str]) -> str:
    """Replace `$NAME`, `${NAME}`, `${NAME:-DEFAULT}`, `${NAME:+REPLACEMENT}` and their variants."""
    result, position = "", 0
    while match := _REFERENCE.search(template, position):
        result += template[position : match.start()]
        position = match.end()
        value = variables.get(match["name"]) if match["name"] else "$"
        if match["brace"]:
            end = _closing_brace(template, position)
            colon, operator, argument = _MODIFIER.findall(template[position:end])[0]
            is_set, position = bool(value) if colon else value is not None, end + 1
            if operator == ("+" if is_set else "-"):
                value = substitute(argument, variables)
        result += value or ""
    return result + template[position:]


def _closing_brace(text: str, start: int) -> int:
    depth = 1
    for index in range(start, len(text)):
        depth += (text[index] == "{") - (text[index] == "}")
        if not depth:
            return index
    return len(text)


def env_file_templates(text: str) -> Iterator[tuple[str, str | None]]:
    """Yield each name of an env file with its value as a template, or `None` if the environment provides the value."""
    for match in _ASSIGNMENT.finditer(text.replace("\r\n", "\n")):
        if match["literal"] is not None:
            yield match["name"], match["literal"].replace("$", "$$")
        elif match["quoted"] is not None:
            yield match["name"], re.sub(r'\\([\\"$])', lambda escape: escape[1].replace("$", "$$"), match["quoted"])
        else:
            yield match["name"], match["plain"] and match["plain"].partition(" #")[0].rstrip()


def env_file_names(text: str) -> set[str]:
    """Return the names that an env file lists."""
    return {name for name, _ in env_file_templates(text)}


def with_env_file(variables: ChainMap[str, str], text: str) -> ChainMap[str, str]:
    """Return `variables` together with those of an env file, which have lower precedence."""
    from_file: dict[str, str] = {}
    combined = ChainMap(variables, from_file)
    for name, template in env_file_templates(text):
        if template is not None:
            from_file[name] = substitute(template, combined)
    return combined
