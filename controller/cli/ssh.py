"""Configure OpenSSH for each cluster's git address: host key, failover between nodes, and keepalives.

The settings are in a separate file, which `~/.ssh/config` includes. Source: ssh_config(5).
"""

from __future__ import annotations

import re
import shlex
import socket
import sys
import threading
from contextlib import suppress
from pathlib import Path

from controller.cli import config
from controller.cli.output import print_notice
from controller.cli.programs import find_program
from discovery.kit import stdio
from discovery.kit.files import write_private

HOST_KEY_PATTERN = re.compile(r"[a-z0-9@.-]+ [A-Za-z0-9+/]+=*")
_GIT_ADDRESS_PATTERN = re.compile(r"\[?([A-Za-z0-9.:_-]+?)\]?:(\d{1,5})")
_RELAY_BYTES = 64 * 1024
_GENERATED_FILE_HEADER = "# Written by flynn. Changes are overwritten.\n"


def install(client_config: config.ClientConfig) -> None:
    """Write the settings for every cluster whose host key is known. A failure is only a warning."""
    directory = Path.home() / ".ssh"
    settings, known_hosts = directory / "flynn_config", directory / "flynn_known_hosts"
    user_config = directory / "config"
    clusters = [cluster for cluster in client_config.clusters if cluster.git_host_keys]
    clusters.sort(key=lambda cluster: cluster.name != client_config.default)
    if not clusters and not settings.exists():
        return
    keys = [f"flynn-{cluster.name.lower()} {key}\n" for cluster in clusters for key in cluster.git_host_keys]
    try:
        # On Windows, mode 0700 would replace the inherited access rules, which ssh checks.
        directory.mkdir(mode=0o777 if sys.platform == "win32" else 0o700, exist_ok=True)
        _write_if_changed(known_hosts, _GENERATED_FILE_HEADER + "".join(keys))
        _write_if_changed(
            settings, _GENERATED_FILE_HEADER + "".join(_section(cluster, known_hosts) for cluster in clusters)
        )
        # The two ssh programs of Windows spell absolute paths differently. A relative path starts at ~/.ssh.
        include = f'Include "{settings.name if sys.platform == "win32" else settings}"\n'
        user_config_text = user_config.read_text("utf-8-sig") if user_config.exists() else ""
        if include not in user_config_text:
            # The line must come first. Otherwise it would belong to the `Host` block above it.
            _write_if_changed(user_config.resolve(), include + user_config_text)
    except (OSError, UnicodeDecodeError) as error:
        print_notice(f"flynn: warning: cannot configure ssh in {directory}, so `git push` will not fail over: {error}")


def _section(cluster: config.ClusterProfile, known_hosts: Path) -> str:
    address = _GIT_ADDRESS_PATTERN.fullmatch(cluster.git_address)
    if address is None:
        return ""
    # `Match` has no criterion for the port, and its command runs in sh or cmd.exe, which share no way to compare.
    # git is present wherever a push is. This query prints nothing, and succeeds only if the two keys are the same.
    has_port = f"git -c color.ui=never -c flynn.port{address[2]}=always config --get-colorbool flynn.port%p"
    if sys.platform == "win32":  # cmd.exe would prefer a git.bat in the pushed repository.
        has_port = f"cd / && {has_port}"
    return f"""
Match originalhost {address[1]} user git exec "{has_port}"
    HostKeyAlias flynn-{cluster.name.lower()}
    UserKnownHostsFile "{known_hosts.as_posix().replace("%", "%%")}"
    ProxyCommand {_proxy_command(cluster).replace("%", "%%")}
    ServerAliveInterval 5
    ServerAliveCountMax 3
"""


def _proxy_command(cluster: config.ClusterProfile) -> str:
    arguments = ["cluster", "connect", cluster.name, "--config", config.path().absolute().as_posix()]
    program = [Path(sys.executable).as_posix(), "-P", "-m", "controller.cli.main"]  # -P: never import the pushed app.
    if sys.platform == "win32":
        # Git's ssh passes the line to sh, and Microsoft's to CreateProcess. Both accept slashes and double quotes.
        return " ".join(f'"{word}"' for word in (*program, *arguments))
    if executable := find_program("flynn"):  # On a node, this path survives an update.
        program = [executable]
    return shlex.join([*program, *arguments])


def relay(connection: socket.socket) -> None:
    """Act as a ProxyCommand: copy between the standard streams and a TCP connection until the server closes it."""

    def send_input() -> None:
        with suppress(OSError), stdio.input_socket(0) as stdin:  # The receiving side reports a lost connection.
            while data := stdin.recv(_RELAY_BYTES):
                connection.sendall(data)
            connection.shutdown(socket.SHUT_WR)

    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    threading.Thread(target=send_input, daemon=True).start()
    with suppress(ConnectionError):  # ssh reports a connection that ends too early.
        while data := connection.recv(_RELAY_BYTES):
            stdio.write_all(1, data)


def _write_if_changed(path: Path, text: str) -> None:
    if not path.exists() or path.read_text("utf-8-sig") != text:
        write_private(path, text, sync=True)
