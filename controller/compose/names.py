"""Derive the platform's names from Compose's, and find the places where one service names another."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable

from controller.compose.types import ComposeProject
from controller.model.names import APP_NAME_LENGTH_MAX

HOST_VARIABLE = re.compile(r"(.*?)(HOST_?NAME|HOSTS?|SERVERS?|ADDR|ADDRESS)", re.IGNORECASE)
"""The name of a variable for a host name. The first group is the prefix that related variables share."""
_MESSAGE = re.compile(r"""(?m)\becho +("[^"$`\n]*"|'[^'\n]*')(?= *(;|&&|$))""")


def to_label(text: str, length_max: int, *, is_unique: bool = False) -> str:
    """Return a DNS label that starts with a letter. It ends with a hash if it is shortened, or with `is_unique`."""
    label = "-".join(re.findall("[a-z0-9]+", text.lower()))
    label = label if label[:1].isalpha() else f"x{label}"
    if len(label) <= length_max and not is_unique:
        return label
    return f"{label[: length_max - 7].rstrip('-')}-{hashlib.sha256(text.encode()).hexdigest()[:6]}"


def host_label(project_name: str, name: str) -> str:
    """Return the name of a service's app, which is also the first label of the domain for `name`."""
    return to_label(f"{project_name}-{name}", APP_NAME_LENGTH_MAX)


def hostnames(project: ComposeProject, server_name: str, client_name: str) -> list[str]:
    """Return the names under which a client reaches a server. There are none without a common network or a link."""
    server, client = project.services[server_name], project.services[client_name]
    names = [link.rpartition(":")[2] for link in client.links if link.partition(":")[0] == server_name]
    for network, attachment in server.networks.items():
        if network in client.networks:
            names += [server_name, server.container_name, server.hostname, *(attachment.aliases if attachment else ())]
    return sorted({name.lower() for name in names if name})


def host_pattern(names: Iterable[str]) -> str:
    """Return a regular expression for any of the host names, except as a path, a URL scheme or a user name."""
    alternatives = "|".join(map(re.escape, names)) or "(?!)"
    return rf"(?:(?<=//)|(?<![\w./-]))(?i:{alternatives})(?![\w.@-]|:[A-Za-z/]|:\w*@)"


def settings_text(project: ComposeProject, name: str) -> str:
    """Return a service's command and the content of its files, without comment lines."""
    service = project.services[name]
    sources = [project.secrets[item.source] for item in service.secrets]
    sources += [project.configs[item.source] for item in service.configs]
    paths = [mount.source for mount in service.volumes if mount.type == "bind"]
    paths += [source.file for source in sources if source.file]
    texts = [" ".join((*(service.entrypoint or ()), *(service.command or ())))]
    texts += [project.variables.get(source.environment, source.content) for source in sources]
    texts += [file.content.decode(errors="replace") for path in paths for file in project.paths[path].files]
    return re.sub(r"(?m)^[ \t]*#.*", "", "\n".join(texts))


def mentions(project: ComposeProject, client: str, server: str) -> bool:
    """Return whether a client's variables, command or files contain a host name of the server, outside of messages."""
    text = "\n".join([*project.services[client].env.values(), _MESSAGE.sub("", settings_text(project, client))])
    return client != server and bool(re.search(host_pattern(hostnames(project, server, client)), text))


def addresses(project: ComposeProject, client: str, server: str) -> bool:
    """Like `mentions`, but only where the name is certainly a host: in a URL, with a port, or in a host's variable."""
    env, host = project.services[client].env, host_pattern(hostnames(project, server, client))
    values = [f"//{value}" if HOST_VARIABLE.fullmatch(key) else value for key, value in env.items()]
    text = "\n".join([*values, settings_text(project, client)])
    return client != server and bool(re.search(rf"(//|@|<host>){host}|{host}:\d", text))
