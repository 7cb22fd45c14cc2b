"""The options, credentials and exit statuses of the commands that fetch images."""

from __future__ import annotations

import io
import sys
from pathlib import Path

import pytest

from discovery.wire.errors import AlreadyExists, Invalid, NotFound, Unauthorized, Unavailable
from rootfs.oci.store import ImageStore
from tests.hostd.stand_in import StandInNode
from tests.rootfs.ociimages import image, write_layout
from tests.rootfs.registries import PASSWORD, USER, push, real_registry


async def test_pull_uses_a_verified_login_until_logout(
    stand_in: StandInNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO(f"{PASSWORD}\nwrong\n"))
    with real_registry(tmp_path / "registry") as registry:
        push(registry, write_layout(tmp_path / "pushed", image()), "app:latest")
        login, pull = f"login {registry} -u {USER} --password-stdin --insecure", f"pull --insecure {registry}"
        for command, status in (
            (f"import {write_layout(tmp_path / 'other', image('plain'))} --name x", 0),
            (f"import {tmp_path}/pushed --name x", AlreadyExists.exit_code),
            (f"import {tmp_path}/pushed --name ../x", Invalid.exit_code),
            (login, 0),
            (login, Unauthorized.exit_code),
            (f"{pull}/absent", NotFound.exit_code),
            (f"{pull}/app --name x", AlreadyExists.exit_code),
            (f"{pull}/app --name x --replace", 0),
            (f"pull {registry}/app", Unavailable.exit_code),  # The registry has no TLS.
            (f"logout {registry}", 0),
            (f"logout {registry}", NotFound.exit_code),
            (f"pull app --insecure --default-registry {registry}", Unauthorized.exit_code),
            ("pull app --insecure --default-registry r.test", Invalid.exit_code),
        ):
            result = await stand_in.hostd(f"image {command}")
            assert result.status == status, (command, result)
    (stored,) = ImageStore(stand_in.config.images_dir).images()
    assert (stored.name, stored.reference) == ("x", f"{registry}/app:latest")
