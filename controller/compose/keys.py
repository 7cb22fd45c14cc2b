"""Decide about the keys of a compose file that have no translation. A key that is not listed here is refused."""

from __future__ import annotations

import re
from collections.abc import Collection

from controller.compose.types import ComposeProject, OtherKey, Remarks

_JOB_CAPABILITIES = "CHOWN DAC_OVERRIDE FOWNER FSETID KILL NET_BIND_SERVICE SETFCAP SETGID SETPCAP SETUID SYS_CHROOT"
JOB_CAPABILITIES = frozenset(_JOB_CAPABILITIES.split())
"""The capabilities that every job has. A test compares them with hostd's."""

# Each pattern matches a key or one of its parents. The keys of top-level sections start with a slash.
_SATISFIED = (
    r"profiles|init|depends_on\..+\.required|ports\.(mode|name)|volumes\.(consistency|bind\.(create_host_path|selinux))"
    r"|sysctls\.net\.ipv4\.(ip_unprivileged_port_start|ping_group_range)|/\w+\.name"
)
_SATISFIED_VALUES = {"/volumes.driver": "local", "/networks.driver": "bridge", "deploy.mode": "replicated"}
_IGNORED = {
    r"logging|attach": "output goes to `flynn log`",
    r"read_only|cap_drop|security_opt": "jobs have the platform's own sandbox, with a writable temporary disk",
    r"tmpfs|volumes\.tmpfs": "the job's temporary disk is used instead",
    r"tty|stdin_open": "services run without a terminal",
    r"pull_policy": "an image is copied when its reference changes, or with --pull",
    r"platform|build\.platforms": "the nodes' architecture is used",
    r"dns|dns_search|dns_opt|domainname": "jobs use the cluster's resolver",
    r"depends_on\..+\.restart": "a service restarts only when its own settings change",
    r"deploy\.(restart_policy|update_config|rollback_config|placement|endpoint_mode)": "the scheduler decides this",
    r"ulimits\.\w+|mem_reservation|memswap_limit|mem_swappiness|oom_\w+|cpuset|cpu_\w+|blkio_config|storage_opt"
    r"|deploy\.resources\.reservations\.(cpus|memory)": "jobs have no such limit",
    r"sysctls\.(net\.(core\..+|unix\..+|ipv4\.(tcp_\w+|ip_local_port_range)|ipv6\.conf\.\w+\.disable_ipv6)"
    r"|kernel\.(shm|msg|sem)\w*|fs\.mqueue\.\w+)": "jobs have the platform's value",
    r"healthcheck\.start_interval": "a starting job is checked frequently",
    r"volumes\.volume\.nocopy": "a new volume starts with the image's files",
    r"build\.(cache_from|cache_to|no_cache|pull|tags|network|shm_size)": "the cluster builds and stores the image",
    r"(build|/\w+)\.labels|annotations|develop|ports\.app_protocol": "only Docker's tools use it",
    r"/networks\.(ipam|enable_ipv[46]|attachable|driver_opts)": "the nodes configure the jobs' network",
}
_OPTIONAL_CAPABILITIES = frozenset({"IPC_LOCK", "SYS_NICE"})
"""They only let a server lock its memory and raise its priority."""
_PRIVILEGES = {
    r"privileged": "apps cannot run in privileged mode",
    r"devices|device_cgroup_rules|gpus|deploy\.resources\.reservations\.devices": "apps cannot use a node's devices",
    r"runtime": "jobs have the platform's own runtime, without GPUs",
    r"group_add": "jobs have only the groups of the image's user",
    r"pid|ipc|uts|cgroup|cgroup_parent|userns_mode": "every job has its own namespaces",
    r"sysctls\..+": "apps cannot change this kernel setting",
    r"use_api_socket": "the nodes run no Docker daemon",
}
_REFUSED = {
    r"external_links": "only the services of this file reach each other by name; use the other app's URL",
    r"networks\..+\.(ipv[46]_address|mac_address)|mac_address": "jobs have no fixed address; use the service's name",
    r"/volumes\.external": "Docker's volumes do not exist here; remove the key to start with an empty volume",
    r"/volumes\.(driver|driver_opts)": "volumes are stored on a node's disk; remove the key to start with an empty one",
    r"/(secrets|configs)\.external": "Docker's store does not exist here; use `file` or `environment`",
}


def check_keys(
    project: ComposeProject,
    replaced_services: Collection[str],
    remarks: Remarks,
    unprivileged_services: Collection[str] = (),
) -> None:
    """Record a note or a refusal for each untranslated key, unless jobs behave that way in any case."""
    for item in project.other_keys:
        if item.section == "services" and item.name in replaced_services:
            continue  # One note covers all settings of a container that a resource replaces.
        if item.section == "services":
            _check_key(item.name, item.key, item, remarks, is_dropped=item.name in unprivileged_services)
        else:
            _check_key(f"{item.section.removesuffix('s')} {item.name}", f"/{item.section}.{item.key}", item, remarks)


def _check_key(subject: str, key: str, item: OtherKey, remarks: Remarks, *, is_dropped: bool = False) -> None:
    def find(pattern: str) -> str:
        match = re.match(rf"({pattern})(\.|$)", key)
        return match[1].removeprefix(f"/{item.section}.") if match else ""

    if find(_SATISFIED) or _SATISFIED_VALUES.get(key) == item.value:
        return
    if key == "cap_add":
        extra = {name.upper().removeprefix("CAP_") for name in item.value} - JOB_CAPABILITIES
        if optional := ", ".join(sorted(extra & _OPTIONAL_CAPABILITIES)):
            remarks.note(
                subject, f"cap_add: {optional} is ignored: jobs cannot lock all memory or raise their priority"
            )
        if denied := ", ".join(sorted(extra - _OPTIONAL_CAPABILITIES)):
            remarks.deny_privilege(subject, f"cap_add: apps cannot have {denied}", is_dropped=is_dropped)
    elif (key, item.value) == ("network_mode", "host"):
        reason = "apps cannot use host networking, and are reachable only on their `ports`"
        remarks.deny_privilege(subject, f"network_mode: host: {reason}", is_dropped=is_dropped)
    elif key == "network_mode":
        if item.value not in ("bridge", "default"):
            advice = "remove the key, and list its `ports`"
            remarks.refuse(subject, f"network_mode: {item.value}: every job has its own network; {advice}", key)
    elif key == "extra_hosts":
        _check_extra_hosts(subject, item.value, remarks)
    elif pattern := next(filter(find, _IGNORED), ""):
        remarks.note(subject, f"{find(pattern)} is ignored: {_IGNORED[pattern]}")
    elif pattern := next(filter(find, _PRIVILEGES), ""):
        remarks.deny_privilege(subject, f"{find(pattern)}: {_PRIVILEGES[pattern]}", is_dropped=is_dropped)
    elif pattern := next(filter(find, _REFUSED), ""):
        remarks.refuse(subject, f"{find(pattern)}: {_REFUSED[pattern]}")
    else:
        remarks.refuse(subject, f"{item.key}: this key is not supported; remove it if it is not essential")


def _check_extra_hosts(service: str, entries: Collection[str], remarks: Remarks) -> None:
    for entry in entries:
        host, _, address = entry.partition("=")
        if address == "host-gateway" or host == "host.docker.internal":
            remarks.note(service, f"extra_hosts: {host} is ignored: jobs cannot connect to programs on their node")
        else:  # Without the entry, the name could lead to another server.
            remarks.refuse(
                service, f"extra_hosts: jobs cannot map {host}; remove it, and use {address} or a name in DNS"
            )
