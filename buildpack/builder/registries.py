"""Configure buildah and skopeo with the cluster's registry settings, which the controller mounts into the job.

Source: containers-registries.conf(5), containers-certs.d(5), containers-auth.json(5).
"""

from __future__ import annotations

import base64
import json
import os
from pathlib import Path
from typing import Any

from buildpack.builder import context

DEFAULT_REGISTRY = "docker.io"


def read_settings() -> dict[str, dict[str, Any]]:
    """Return the fields of each `controller.types.ImageRegistry` by host. Only a pull job also sees `password`."""
    text = context.read_optional(Path(os.environ.get("REGISTRIES_FILE", "/run/registries.json")))
    return {registry["host"]: registry for registry in json.loads(text or "[]")}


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
