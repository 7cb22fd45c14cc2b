"""A template after Compose has resolved it, while it is still being edited."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from controller.compose.names import host_pattern
from controller.model.compose import LocalFile, LocalPath

_TEXT_KEYS = ("environment", "command", "entrypoint", "healthcheck", "hostname")


@dataclass
class TemplateDocument:
    """The output of `docker compose config`, and the template's files by absolute path."""

    content: dict[str, Any]
    files: dict[str, str]

    @property
    def services(self) -> dict[str, dict[str, Any]]:
        services: dict[str, dict[str, Any]] = self.content.setdefault("services", {})
        return services

    def env(self, service: str) -> dict[str, str]:
        """Return a copy of the variables that are set for a service."""
        return {key: value for key, value in self.services[service].get("environment", {}).items() if value}

    def hostnames(self, name: str) -> set[str]:
        """Return the names under which other services can reach a service."""
        service = self.services[name]
        networks = filter(None, service.get("networks", {}).values())
        aliases = [alias for network in networks for alias in network.get("aliases", ())]
        names = (name, service.get("container_name"), service.get("hostname"), *aliases)
        return {text.lower() for text in names if text}

    def is_named_by_others(self, name: str) -> bool:
        """Return whether another service's values, commands or files contain a host name of this one."""
        host = host_pattern(self.hostnames(name))
        return any(re.search(host, self.text_of(other)) for other in self.services if other != name)

    def local_path(self, source: str) -> LocalPath | None:
        """Return the template's files at or below a path."""
        files = tuple(
            LocalFile(path.removeprefix(source).lstrip("/"), text.encode(), is_executable=text.startswith("#!"))
            for path, text in sorted(self.files.items())
            if f"{path}/".startswith(f"{source}/")
        )
        return LocalPath("file" if source in self.files else "directory", files) if files else None

    def text_of(self, name: str) -> str:
        """Return the values, commands and files that a service receives."""
        service = self.services[name]
        texts = list(_strings([service.get(key) for key in _TEXT_KEYS]))
        texts += [self.content["configs"][item["source"]].get("content", "") for item in service.get("configs", ())]
        for mount in service.get("volumes", ()):
            if local := self.local_path(posixpath.normpath(mount.get("source", ""))):
                texts += [file.content.decode() for file in local.files]
        return "\n".join(texts)

    def rewrite(self, edit: Callable[[str], str]) -> None:
        """Edit all values, commands and files. A command is one text, with a NUL between its arguments."""
        self.files = _rewritten(self.files, edit)
        for service in self.services.values():
            service.update({key: _rewritten(service[key], edit) for key in _TEXT_KEYS if key in service})
        for config in self.content.get("configs", {}).values():
            if "content" in config:
                config["content"] = edit(config["content"])


def _rewritten(value: Any, edit: Callable[[str], str]) -> Any:
    if isinstance(value, dict):
        return {key: _rewritten(item, edit) for key, item in value.items()}
    if isinstance(value, list) and value:
        return edit("\0".join(value)).split("\0")
    return edit(value) if isinstance(value, str) else value


def _strings(values: list[Any]) -> Iterator[str]:
    for value in values:
        if isinstance(value, dict):
            yield from _strings(list(value.values()))
        elif isinstance(value, list):
            yield " ".join(value)
        elif isinstance(value, str):
            yield value
