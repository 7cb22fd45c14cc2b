"""Correct the configuration of a built image where buildah records an instruction in another way than Docker."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from buildpack.builder.errors import BuildError
from buildpack.builder.packs.docker.syntax import Instruction

_DEFAULT_SHELL = ["/bin/sh", "-c"]
_PORTS = re.compile(r"(?:.*:)?(?P<first>\d{1,5})(?:-(?P<last>\d{1,5}))?/(?P<protocol>tcp|udp|sctp)", re.IGNORECASE)


def corrected(config: Mapping[str, Any], steps: Sequence[Instruction]) -> dict[str, Any]:
    """Return the `config` object that Docker would have written. Raises `BuildError`.

    `steps` are those of the built stage, after those of the stages that it continues.
    """
    ports: dict[str, object] = {port: {} for port in _single_ports(config.get("ExposedPorts") or ())}
    return {**config, **_shell_commands(config, steps), "ExposedPorts": ports}


def _shell_commands(config: Mapping[str, Any], steps: Sequence[Instruction]) -> dict[str, list[str]]:
    """Return `Cmd` and `Entrypoint` if they are in shell form. buildah runs them in /bin/sh, whatever SHELL says."""
    has_own_shell = any(step.keyword == "SHELL" for step in steps)
    shell = _DEFAULT_SHELL if has_own_shell else config.get("Shell") or _DEFAULT_SHELL
    shells_by_field = {}
    for step in steps:
        if step.keyword == "SHELL":
            shell = step.json_arguments() or shell
        elif step.keyword in ("CMD", "ENTRYPOINT"):
            is_shell_form = step.json_arguments() is None
            shells_by_field[step.keyword.capitalize()] = shell if is_shell_form else _DEFAULT_SHELL
    return {
        name: [*shell, *config[name][2:]]
        for name, shell in shells_by_field.items()
        if (config.get(name) or [])[:2] == _DEFAULT_SHELL
    }


def _single_ports(entries: Iterable[str]) -> list[str]:
    """Return each port in the form `80/tcp`. buildah keeps `80/TCP`, `8080:80/tcp` and `80-82/tcp` as they are."""
    ports = []
    for entry in entries:
        if not (match := _PORTS.fullmatch(entry)):
            raise BuildError(f"EXPOSE: {entry!r} is not a port")
        numbers = range(int(match["first"]), int(match["last"] or match["first"]) + 1)
        ports += [f"{number}/{match['protocol'].lower()}" for number in numbers]
    return ports
