"""The content and lifetime of host layers."""

from __future__ import annotations

from pathlib import Path

from hostd.runtime.storage.hostlayer import HostLayers

BUNDLE = "etc/ssl/certs/ca-certificates.crt"
CERTIFICATE = b"-----BEGIN CERTIFICATE-----\nb3du\n-----END CERTIFICATE-----\n"


def write_image(directory: Path, bundle: bytes) -> list[Path]:
    (directory / BUNDLE).parent.mkdir(parents=True)
    (directory / BUNDLE).write_bytes(bundle)
    return [directory]


def test_only_an_image_with_its_own_certificates_gets_its_own_layer(tmp_path: Path) -> None:
    host_bundle, layers = Path("/", BUNDLE).read_bytes(), HostLayers(tmp_path / "host")
    layers.open()
    (shared_layer,) = layers.path.iterdir()
    assert layers.ensure(write_image(tmp_path / "same", host_bundle.replace(b"\n", b"\r\n"))) == shared_layer
    image = write_image(tmp_path / "own", CERTIFICATE * 2 + b"-----BEGIN CERTIFICATE-----\ntruncated")
    layer = layers.ensure(image)
    assert (layer / BUNDLE).read_bytes().removeprefix(host_bundle).lstrip() == CERTIFICATE
    modes = {".": 0o755, ".hostd/init": 0o755, "proc": 0o755, BUNDLE: 0o644}
    assert {name: (layer / name).stat().st_mode & 0o777 for name in modes} == modes
    assert not (layer / "etc/pki").exists()
    layers.remove_unused_layers({"own"})
    assert layers.cached_layer(image) == layer
    layers.remove_unused_layers(set())
    assert (layers.cached_layer(image), list(layers.path.iterdir())) == (None, [shared_layer])
    assert layers.cached_layer([tmp_path / "same"]) == shared_layer


def test_restart_keeps_only_the_layers_of_this_boot(tmp_path: Path) -> None:
    layers = HostLayers(tmp_path / "host")
    layers.open()
    layer, old_layer = layers.ensure(write_image(tmp_path / "own", CERTIFICATE)), layers.path / "oldboot-0"
    old_layer.mkdir()
    HostLayers(layers.path).open()
    assert (layer.exists(), old_layer.exists()) == (True, False)
