"""The options, credentials and exit statuses of the commands that fetch images."""

from __future__ import annotations

import io
import sys
from pathlib import Path

import msgspec
import pytest

from discovery.wire.errors import AlreadyExists, Invalid, NotFound, Unauthorized, Unavailable
from rootfs.build.layer_tar import pack_files
from rootfs.oci.store import ImageStore
from rootfs.prebuilt import MANIFEST_PATH, PrebuiltManifest
from rootfs.types import digest_hex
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


@pytest.mark.needs_root
async def test_preload_unpacks_only_platform_layers_and_only_before_the_first_start(
    stand_in: StandInNode, tmp_path: Path
) -> None:
    release, state_dir, layers = tmp_path / "release", stand_in.config.state_dir, {}
    (release / MANIFEST_PATH).parent.mkdir(parents=True)
    (release / "layers").mkdir()
    for name in ("base/packages", "postgres/packages"):
        layers[name] = pack_files([("name", name.encode(), 0o644)], release / "layer")
        (release / "layer").rename(release / "layers" / digest_hex(layers[name].digest))
    (release / MANIFEST_PATH).write_bytes(msgspec.json.encode(PrebuiltManifest(version="1", suite="", layers=layers)))
    (state_dir / "hostd.lock").touch()
    for unpacked_names in ([], ["base/packages"]):
        assert (await stand_in.hostd(f"image preload --unpack {release}")).status == 0
        assert [path.read_text() for path in state_dir.glob("layers/*/name")] == unpacked_names
        (state_dir / "hostd.lock").unlink(missing_ok=True)
    assert all(ImageStore(stand_in.config.images_dir).has_blob(layer.digest) for layer in layers.values())
