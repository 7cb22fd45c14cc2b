"""Configure skopeo with the cluster's registry settings, which the controller mounts into the job.

Source: containers-registries.conf(5), containers-certs.d(5), containers-auth.json(5).
"""

from __future__ import annotations

import base64
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from buildpack.builder import context
from rootfs.errors import NameInvalid
from rootfs.oci.reference import parse
from rootfs.oci.skopeo import Skopeo

DEFAULT_REGISTRY = "docker.io"
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}.get(os.uname().machine, os.uname().machine)


def read_settings() -> dict[str, dict[str, Any]]:
    """Return the fields of each `ImageRegistry` by host. Only a pull job also sees `password`."""
    text = context.read_optional(Path(os.environ.get("REGISTRIES_FILE", "/run/registries.json")))
    return {registry["host"]: registry for registry in json.loads(text or "[]")}


def has_login(reference: str) -> bool:
    """Return whether the cluster has a login for an image's registry or for its mirror."""
    try:
        host = parse(reference, DEFAULT_REGISTRY).registry
    except NameInvalid:
        return False
    settings = read_settings()
    registry = settings.get(DEFAULT_REGISTRY if host == f"index.{DEFAULT_REGISTRY}" else host, {})
    mirror = settings.get(registry.get("mirror", "").partition("/")[0], {})
    return bool(registry.get("username") or mirror.get("username"))


def skopeo(home: Path, environment: Mapping[str, str]) -> Skopeo:
    """Return skopeo with the cluster's settings, which are written into `home`."""
    return Skopeo(
        environment={**environment, **configure(home)},
        login_command="flynn registry login",
        tls_hint="for a private CA or plain HTTP, run `flynn registry add HOST` with --ca-file or --insecure",
    )


def configure(home: Path) -> dict[str, str]:
    """Write the configuration files into a home directory, and return the variables that select them."""
    settings, directory = read_settings(), home / ".config/containers"

    def endpoint(location: str) -> str:
        is_insecure = settings.get(location.partition("/")[0], {}).get("is_insecure", False)
        return f"location = {json.dumps(location)}\ninsecure = {json.dumps(is_insecure)}\n"

    config = f'unqualified-search-registries = ["{DEFAULT_REGISTRY}"]\nshort-name-mode = "disabled"\n'
    auths = {}
    for host, registry in settings.items():
        config += "[[registry]]\n" + endpoint(host)
        if registry.get("mirror"):
            config += "[[registry.mirror]]\n" + endpoint(registry["mirror"])
        if registry.get("ca_pem"):
            context.write(directory / "certs.d" / host / "ca.crt", registry["ca_pem"])
        if registry.get("password"):
            auths[host] = {"auth": base64.b64encode(f"{registry['username']}:{registry['password']}".encode()).decode()}
    context.write(directory / "registries.conf", config)
    context.write(directory / "auth.json", json.dumps({"auths": auths}))
    return {
        "HOME": str(home),
        "CONTAINERS_REGISTRIES_CONF": str(directory / "registries.conf"),
        "REGISTRY_AUTH_FILE": str(directory / "auth.json"),
    }
