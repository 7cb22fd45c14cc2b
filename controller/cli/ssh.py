"""Configure OpenSSH for each cluster's git address: host key, failover between nodes, and keepalives.

The settings are in a separate file, which `~/.ssh/config` includes. Source: ssh_config(5).
"""

from __future__ import annotations

import re
import shlex
import shutil
import sys
from pathlib import Path

from controller.cli import config
from controller.cli.output import print_notice
from discovery.kit.files import write_private

HOST_KEY_PATTERN = re.compile(r"[a-z0-9@.-]+ [A-Za-z0-9+/]+=*")
_GIT_ADDRESS_PATTERN = re.compile(r"\[?([A-Za-z0-9.:_-]+?)\]?:(\d{1,5})")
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
        directory.mkdir(mode=0o700, exist_ok=True)
        _write_if_changed(known_hosts, _GENERATED_FILE_HEADER + "".join(keys))
        _write_if_changed(
            settings, _GENERATED_FILE_HEADER + "".join(_section(cluster, known_hosts) for cluster in clusters)
        )
        include, user_config_text = f'Include "{settings}"\n', user_config.read_text() if user_config.exists() else ""
        if include not in user_config_text:
            # The line must come first. Otherwise it would belong to the `Host` block above it.
            _write_if_changed(user_config.resolve(), include + user_config_text)
    except (OSError, UnicodeDecodeError) as error:
        print_notice(f"flynn: warning: cannot configure ssh in {directory}, so `git push` will not fail over: {error}")


def _section(cluster: config.ClusterProfile, known_hosts: Path) -> str:
    address = _GIT_ADDRESS_PATTERN.fullmatch(cluster.git_address)
    if address is None:
        return ""
    program = [executable] if (executable := shutil.which("flynn")) else [sys.executable, "-m", "controller.cli.main"]
    proxy = shlex.join(["env", f"FLYNNRC={config.path().absolute()}", *program, "cluster", "connect", cluster.name])
    return f"""
Match originalhost {address[1]} user git exec "test %p = {address[2]}"
    HostKeyAlias flynn-{cluster.name.lower()}
    UserKnownHostsFile "{str(known_hosts).replace("%", "%%")}"
    ProxyCommand {proxy.replace("%", "%%")}
    ProxyUseFdpass yes
    ServerAliveInterval 5
    ServerAliveCountMax 3
"""


def _write_if_changed(path: Path, text: str) -> None:
    if not path.exists() or path.read_text() != text:
        write_private(path, text, sync=True)
