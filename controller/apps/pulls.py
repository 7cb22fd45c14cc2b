"""Pass the registry settings to the jobs that download images.

A build job runs an app's code, so it gets the settings without passwords. Only a *pull job* gets the passwords. That
job runs nothing but `PULL_COMMAND` from a platform image, and its creator cannot set variables such as PYTHONPATH.
"""

from __future__ import annotations

from collections.abc import Iterable

from controller.state.registries import read_registries
from controller.state.store import ControllerStore, encode
from controller.types import BUILD_COMMAND, ImageRegistry, NewJob
from hostd.types import SecretFile

SETTINGS_PATH = "/run/registries.json"


def _settings_file(registries: Iterable[ImageRegistry]) -> SecretFile:
    return SecretFile(path=SETTINGS_PATH, content=encode(list(registries)).decode())


async def registry_files(store: ControllerStore, new: NewJob) -> tuple[SecretFile, ...]:
    """Return the file with the registry settings that a one-off job may see, if any."""
    if new.args == BUILD_COMMAND and (registries := await read_registries(store)):
        return (_settings_file(registry.without_password() for registry in registries.values()),)
    return ()
