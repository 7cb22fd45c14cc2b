"""Tests for importing images: every valid format gives the same image, and an invalid image is never named."""

import os
import random
import shutil
import subprocess
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from rootfs.build import recipes
from rootfs.errors import (
    BlobMismatch,
    ImageExists,
    ImageInvalid,
    ImageMissing,
    LayerInvalid,
    NameInvalid,
    RootfsError,
    StoreBusy,
)
from rootfs.layers.stream import UnpackLimits
from rootfs.oci.documents import Descriptor
from rootfs.oci.importer import ImageLimits, import_images, verify_content
from rootfs.oci.store import ImageStore
from rootfs.types import MEDIA_TAR, StoredImage, StoredImageConfig
from tests.rootfs.ociimages import (
    ARCHITECTURE,
    LAYER_ONE,
    LAYER_TWO,
    OCI_MEDIA_PREFIX,
    OTHER_ARCHITECTURE,
    ImageFiles,
    add_blob,
    archive,
    decompression_bomb,
    docker_save,
    encode_json,
    image,
    image_config,
    manifest,
    oci_layout,
    sha256_digest,
    tar_with_links,
    write_layout,
)
from tests.rootfs.tars import compress, device, file, link, tar_of


@pytest.fixture
def store(tmp_path: Path) -> ImageStore:
    return ImageStore(tmp_path / "images")


def import_archive(store: ImageStore, tmp_path: Path, content: bytes, **kwargs: Any) -> tuple[StoredImage, ...]:
    path = tmp_path / "app.tar"
    path.write_bytes(content)
    return import_images(store, path, **kwargs)


def _import_as(store: ImageStore, tmp_path: Path, files: ImageFiles, *, is_archive: bool) -> None:
    if is_archive:
        import_archive(store, tmp_path, archive(files))
    else:
        import_images(store, write_layout(tmp_path / "layout", files))


def _custom_layout(layers: tuple[bytes, ...] = (LAYER_ONE,), media_type: str = "", **kwargs: Any) -> ImageFiles:
    """Return a layout with a hand-built manifest. `kwargs` adds fields to each layer descriptor."""
    files: ImageFiles = {}
    descriptors = [
        add_blob(files, layer, media_type or OCI_MEDIA_PREFIX + "layer.v1.tar", **kwargs) for layer in layers
    ]
    document = {
        "schemaVersion": 2,
        "layers": descriptors,
        "config": add_blob(files, encode_json(image_config(*layers)), OCI_MEDIA_PREFIX + "config.v1+json"),
    }
    return oci_layout(add_blob(files, encode_json(document), OCI_MEDIA_PREFIX + "manifest.v1+json"), files=files)


def assert_complete(store: ImageStore, stored_image: StoredImage) -> None:
    assert [layer.diff_id for layer in stored_image.layers] == [sha256_digest(LAYER_ONE), sha256_digest(LAYER_TWO)]
    assert stored_image.config.entrypoint == ("/bin/echo",)
    assert stored_image.config.cmd == ("hello",)
    assert stored_image.config.env == {"A": "1", "PATH": "/bin"}
    assert (stored_image.config.working_dir, stored_image.config.user) == ("/srv", "app")
    assert (stored_image.config.volumes, stored_image.config.exposed_ports) == (("/data",), ("8080/tcp",))
    assert (stored_image.config.stop_signal, stored_image.config.labels) == ("SIGQUIT", {"a": "b"})
    for layer in stored_image.layers:
        assert sha256_digest(store.read_blob(layer.digest)) == layer.digest
    assert store.image(stored_image.name) == stored_image


@pytest.mark.parametrize("archive_compression", ["plain", "gzip", "zstd"])
@pytest.mark.parametrize("compression", ["plain", "gzip", "zstd"])
def test_oci_archive_is_imported_with_any_compression(
    store: ImageStore, tmp_path: Path, archive_compression: str, compression: str
) -> None:
    (stored_image,) = import_archive(store, tmp_path, archive(image(compression), archive_compression))
    assert stored_image.name == "app"
    assert_complete(store, stored_image)


def test_oci_directory_keeps_the_digest(store: ImageStore, tmp_path: Path) -> None:
    files = image()
    (stored_image,) = import_images(store, write_layout(tmp_path / "layout", files), name="other")
    assert_complete(store, stored_image)
    assert stored_image.digest == msgspec.json.decode(files["index.json"])["manifests"][0]["digest"]


def test_import_is_idempotent(store: ImageStore, tmp_path: Path) -> None:
    first = import_archive(store, tmp_path, archive(image()))
    assert import_archive(store, tmp_path, archive(image())) == first
    assert len(store.images()) == 1


@pytest.mark.parametrize("archive_compression", ["plain", "gzip"])
def test_docker_save_archive_is_imported(store: ImageStore, tmp_path: Path, archive_compression: str) -> None:
    (stored_image,) = import_archive(store, tmp_path, archive(docker_save(), archive_compression))
    assert stored_image.name == "app-1.2"
    assert_complete(store, stored_image)


def test_docker_save_archive_is_imported_under_each_of_its_names(store: ImageStore, tmp_path: Path) -> None:
    stored_images = import_archive(store, tmp_path, archive(docker_save(("x/one:latest", "two:3"))))
    assert [entry.name for entry in stored_images] == ["one", "two-3"]
    with pytest.raises(ImageInvalid, match="--name requires exactly one"):
        import_archive(store, tmp_path, archive(docker_save(("x/one:latest", "two:3"))), name="three")


@pytest.mark.parametrize("kind", [tarfile.SYMTYPE, tarfile.LNKTYPE])
def test_docker_save_archive_may_store_layers_as_links(store: ImageStore, tmp_path: Path, kind: bytes) -> None:
    files = docker_save()
    files["blobs/one.tar"] = files.pop("1/layer.tar")
    target = "../blobs/one.tar" if kind == tarfile.SYMTYPE else "blobs/one.tar"
    (stored_image,) = import_archive(store, tmp_path, tar_with_links(files, {"1/layer.tar": target}, kind))
    assert_complete(store, stored_image)


def test_multi_platform_index_selects_this_platform(store: ImageStore, tmp_path: Path) -> None:
    files: ImageFiles = {}
    native_entry = manifest(files) | {"platform": {"os": "linux", "architecture": ARCHITECTURE}}
    foreign_entry = manifest(files, (LAYER_ONE,), architecture=OTHER_ARCHITECTURE) | {
        "platform": {"os": "linux", "architecture": OTHER_ARCHITECTURE}
    }
    attestation = manifest(files, (LAYER_TWO,)) | {"platform": {"os": "unknown", "architecture": "unknown"}}
    inner_index = add_blob(
        files,
        encode_json({"schemaVersion": 2, "manifests": [attestation, foreign_entry, native_entry]}),
        OCI_MEDIA_PREFIX + "index.v1+json",
    )
    (stored_image,) = import_archive(store, tmp_path, archive(oci_layout(inner_index, files=files)))
    assert_complete(store, stored_image)
    v9_entry = manifest(files, (LAYER_ONE,)) | {"platform": native_entry["platform"] | {"variant": "v9"}}
    inner_index = add_blob(
        files,
        encode_json({"schemaVersion": 2, "manifests": [v9_entry, native_entry]}),
        OCI_MEDIA_PREFIX + "index.v1+json",
    )
    (baseline,) = import_archive(store, tmp_path, archive(oci_layout(inner_index, files=files)))
    assert baseline.layers == stored_image.layers
    with pytest.raises(ImageInvalid, match=f"no image for linux/{ARCHITECTURE}, only linux/{OTHER_ARCHITECTURE}"):
        import_archive(store, tmp_path, archive(oci_layout(foreign_entry, foreign_entry, files=files)))


@pytest.mark.parametrize(
    ("working_dir", "expected"), [("/srv/../opt/./app/", "/opt/app"), ("", "/"), (None, "/"), ("srv", "srv")]
)
def test_working_directory_is_normalized(
    store: ImageStore, tmp_path: Path, working_dir: str | None, expected: str
) -> None:
    files: ImageFiles = {}
    content = archive(oci_layout(manifest(files, config={"WorkingDir": working_dir}), files=files))
    (stored_image,) = import_archive(store, tmp_path, content)
    assert stored_image.config.working_dir == expected


def test_optional_fields_may_be_null(store: ImageStore, tmp_path: Path) -> None:
    fields = ("User", "ExposedPorts", "Env", "Entrypoint", "Cmd", "Volumes", "WorkingDir", "Labels", "StopSignal")
    for number, runtime in enumerate(
        (None, {}, dict.fromkeys(fields), {"Healthcheck": {"Test": ["NONE"]}, "Memory": 1})
    ):
        kwargs: dict[str, Any] = {"config": runtime, "created": None, "author": None, "history": None, "variant": "v8"}
        files: ImageFiles = {}
        content = archive(oci_layout(manifest(files, **kwargs), files=files))
        (stored_image,) = import_archive(store, tmp_path, content, name=f"image-{number}")
        assert stored_image.config == StoredImageConfig()


@pytest.mark.parametrize("platform", [{}, {"platform": {"os": "linux", "architecture": ARCHITECTURE}}])
@pytest.mark.parametrize("name", ["", "latest", "registry.test/app:1"])
def test_newer_image_is_imported_from_a_layout_written_twice(
    store: ImageStore, tmp_path: Path, name: str, platform: dict[str, Any]
) -> None:
    """skopeo leaves the older image in the index without a name."""
    files: ImageFiles = {}
    old_entry, new_entry = manifest(files, (LAYER_ONE,)) | platform, manifest(files) | platform
    if name:
        new_entry["annotations"] = {"org.opencontainers.image.ref.name": name}
    (stored_image,) = import_archive(
        store, tmp_path, archive(oci_layout(old_entry, new_entry, files=files)), name="chosen"
    )
    assert_complete(store, stored_image)


@pytest.mark.parametrize(
    "files",
    [
        _custom_layout(media_type=OCI_MEDIA_PREFIX + "layer.nondistributable.v1.tar"),
        _custom_layout(media_type="application/vnd.docker.image.rootfs.foreign.diff.tar.gzip"),
        _custom_layout(urls=["https://elsewhere.test/layer"]),
    ],
)
def test_foreign_layer_is_accepted_if_the_archive_contains_it(
    store: ImageStore, tmp_path: Path, files: ImageFiles
) -> None:
    (stored_image,) = import_archive(store, tmp_path, archive(files))
    assert store.has_blob(stored_image.layers[0].digest)


def test_layers_may_be_empty_or_repeated(store: ImageStore, tmp_path: Path) -> None:
    files: ImageFiles = {}
    empty_layer = bytes(1024)
    (stored_image,) = import_archive(
        store, tmp_path, archive(oci_layout(manifest(files, (LAYER_ONE, empty_layer, empty_layer)), files=files))
    )
    assert [layer.diff_id for layer in stored_image.layers] == [
        sha256_digest(LAYER_ONE),
        sha256_digest(empty_layer),
        sha256_digest(empty_layer),
    ]


def test_platform_image_names_are_reserved(store: ImageStore, tmp_path: Path) -> None:
    for name in recipes.load():
        with pytest.raises(NameInvalid, match="reserved for a platform image"):
            import_archive(store, tmp_path, archive(docker_save((f"x/{name}:latest",))), may_replace=True)
    assert store.images() == ()


def test_existing_name_is_replaced_only_on_request(store: ImageStore, tmp_path: Path) -> None:
    import_archive(store, tmp_path, archive(image()))
    files: ImageFiles = {}
    other_archive = archive(oci_layout(manifest(files, (LAYER_ONE,)), files=files))
    with pytest.raises(ImageExists):
        import_archive(store, tmp_path, other_archive)
    (stored_image,) = import_archive(store, tmp_path, other_archive, may_replace=True)
    assert store.images() == (stored_image,)


def test_blobs_of_a_removed_image_remain_until_collected(store: ImageStore, tmp_path: Path) -> None:
    (stored_image,) = import_archive(store, tmp_path, archive(image()))
    store.remove_image(stored_image.name)
    with pytest.raises(ImageMissing):
        store.remove_image(stored_image.name)
    assert store.remove_unused_blobs(keep=[stored_image.layers[0].digest]) > 0
    assert [path.name for path in store.blobs.iterdir()] == [stored_image.layers[0].digest[7:]]


LayoutChange = Callable[[ImageFiles], None]


def _set_json_fields(name: str, **changes: Any) -> LayoutChange:
    def change(files: ImageFiles) -> None:
        files[name] = encode_json(msgspec.json.decode(files[name]) | changes)

    return change


def _replace_text(text: str, replacement: str) -> LayoutChange:
    def change(files: ImageFiles) -> None:
        for name in [name for name, content in files.items() if text.encode() in content]:
            files[name] = files[name].replace(text.encode(), replacement.encode())

    return change


def _truncate_largest(files: ImageFiles) -> None:
    name = max(files, key=lambda name: len(files[name]))
    files[name] = files[name][:-7]


def _corrupt_largest(files: ImageFiles) -> None:
    name = max(files, key=lambda name: len(files[name]))
    content = bytearray(files[name])
    content[len(content) // 2] ^= 1
    files[name] = bytes(content)


def _delete_largest(files: ImageFiles) -> None:
    del files[max(files, key=lambda name: len(files[name]))]


@pytest.mark.parametrize(
    "change",
    [
        _truncate_largest,
        _corrupt_largest,
        _delete_largest,
        _set_json_fields("index.json", manifests=[]),
        _set_json_fields("index.json", manifests=[{"digest": "sha256:../../../etc/passwd", "size": 1}]),
        _set_json_fields("index.json", manifests=[{"digest": "sha512:" + "0" * 128, "size": 1}]),
        _set_json_fields("index.json", manifests=[{"digest": "sha256:" + "0" * 64, "size": -1}]),
        _set_json_fields("index.json", manifests=[{"digest": "sha256:" + "0" * 64, "size": 2**70}]),
        _set_json_fields("index.json", manifests=[{"digest": "sha256:" + "0" * 64, "size": 10, "mediaType": "x"}]),
        _set_json_fields("index.json", manifests="x"),
        _replace_text('"size": ', '"size": 1'),
        _replace_text('{"imageLayoutVersion":"1.0.0"}', ""),
    ],
)
def test_corrupt_layout_is_rejected(store: ImageStore, tmp_path: Path, change: LayoutChange) -> None:
    files = image()
    change(files)
    if files.get("oci-layout") == b"":
        del files["oci-layout"]
    for is_archive in (True, False):
        with pytest.raises((ImageInvalid, BlobMismatch)):
            _import_as(store, tmp_path, files, is_archive=is_archive)
    assert store.images() == ()


def _deeply_nested_indexes() -> ImageFiles:
    files: ImageFiles = {}
    inner_index = add_blob(files, encode_json({"manifests": [manifest(files)]}), OCI_MEDIA_PREFIX + "index.v1+json")
    for _ in range(6):
        inner_index = add_blob(files, encode_json({"manifests": [inner_index]}), OCI_MEDIA_PREFIX + "index.v1+json")
    return oci_layout(inner_index, files=files)


def _layout_with_config(content: bytes) -> ImageFiles:
    files: ImageFiles = {}
    descriptor = add_blob(files, LAYER_ONE, OCI_MEDIA_PREFIX + "layer.v1.tar")
    document = {
        "schemaVersion": 2,
        "layers": [descriptor],
        "config": add_blob(files, content, OCI_MEDIA_PREFIX + "config.v1+json"),
    }
    return oci_layout(add_blob(files, encode_json(document), OCI_MEDIA_PREFIX + "manifest.v1+json"), files=files)


def _schema1_layout() -> ImageFiles:
    files: ImageFiles = {}
    return oci_layout(add_blob(files, encode_json({"schemaVersion": 1, "fsLayers": []}), ""), files=files)


@pytest.mark.parametrize(
    ("files", "reason"),
    [
        (_custom_layout(media_type="application/octet-stream"), "unsupported media type"),
        (_custom_layout(()), "no layers"),
        (_custom_layout((LAYER_ONE,) * 128), "128 layers"),
        (_custom_layout((b"not a tarball" * 100,)), "cannot be read"),
        (_deeply_nested_indexes(), "deep"),
        (_schema1_layout(), "schema 1"),
        (_layout_with_config(b"[" * 1_000_000), "cannot parse"),
        (_layout_with_config(b"{" + b" " * 5_000_000 + b"}"), "expected 0 to"),
        (_layout_with_config(encode_json(image_config(LAYER_TWO))), "the image config lists"),
        (_layout_with_config(encode_json(image_config(LAYER_ONE, LAYER_ONE))), "lists 2 layers"),
        (
            _layout_with_config(encode_json(image_config(LAYER_ONE, architecture=OTHER_ARCHITECTURE))),
            "the image is for",
        ),
        (_layout_with_config(encode_json(image_config(LAYER_ONE, config={"Env": ["A=" + "x" * 200_000]}))), "too long"),
        (_layout_with_config(encode_json(image_config(LAYER_ONE, config={"Cmd": ["a\0b"]}))), "NUL byte"),
        (_layout_with_config(encode_json(image_config(LAYER_ONE, config={"Cmd": 7}))), "cannot parse"),
        (
            _layout_with_config(
                encode_json(
                    image_config(LAYER_ONE) | {"rootfs": {"type": "tree", "diff_ids": [sha256_digest(LAYER_ONE)]}}
                )
            ),
            "type 'tree'",
        ),
    ],
)
def test_invalid_image_is_rejected(store: ImageStore, tmp_path: Path, files: ImageFiles, reason: str) -> None:
    with pytest.raises(RootfsError, match=reason):
        import_archive(store, tmp_path, archive(files))
    assert store.images() == ()


@pytest.mark.parametrize(
    "layer",
    [
        tar_of(file("../x")),
        tar_of(file("a"), file("a/passwd")),
        tar_of(link("h", "/etc/passwd", is_hard=True)),
    ],
)
def test_malicious_layer_is_not_stored(store: ImageStore, tmp_path: Path, layer: bytes) -> None:
    with pytest.raises(LayerInvalid):
        import_archive(store, tmp_path, archive(_custom_layout((layer,))))
    assert not store.has_blob(sha256_digest(layer))
    assert [path.name for path in store.blobs.iterdir() if path.name.startswith(".")] == []


def test_layer_or_image_above_its_limits_is_rejected(store: ImageStore, tmp_path: Path) -> None:
    files: ImageFiles = {}
    large_layers = [tar_of(file(f"zero{i}", bytes(600_000))) for i in range(2)]
    content = archive(oci_layout(manifest(files, tuple(large_layers)), files=files))
    limits = ImageLimits(layer=UnpackLimits(ratio_exempt_bytes=500_000, ratio_max=2))
    with pytest.raises(LayerInvalid, match="more than 500000 bytes"):
        import_archive(store, tmp_path, content, limits=limits)
    with pytest.raises(ImageInvalid, match="image is too large"):
        import_archive(store, tmp_path, content, limits=ImageLimits(max_bytes=1_000_000))
    with pytest.raises(ImageInvalid, match="image is too large"):
        import_archive(store, tmp_path, content, limits=ImageLimits(entries_max=1))
    assert store.images() == ()
    import_archive(store, tmp_path, content)


def test_archive_decompression_bomb_stops_at_the_limit(
    store: ImageStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rootfs.oci.archive._LIMITS", UnpackLimits(ratio_exempt_bytes=1_000_000, ratio_max=10))
    with pytest.raises(ImageInvalid, match="more than 1000000 bytes"):
        import_archive(store, tmp_path, decompression_bomb(5_000_000))
    assert sorted(path.name for path in store.path.iterdir() if path.name != ".busy") == ["blobs", "oci-layout"]


def test_links_cannot_escape_an_archive_or_directory(store: ImageStore, tmp_path: Path) -> None:
    (tmp_path / "secret").write_bytes(LAYER_ONE)
    files = docker_save()
    del files["1/layer.tar"]
    for target in ("../../secret", str(tmp_path / "secret")):
        with pytest.raises(ImageInvalid, match="has no"):
            import_archive(store, tmp_path, tar_with_links(files, {"1/layer.tar": target}))
        source_dir = write_layout(tmp_path / "saved", files)
        (source_dir / "1").mkdir(exist_ok=True)
        (source_dir / "1/layer.tar").symlink_to(target)
        with pytest.raises(ImageInvalid, match="has no"):
            import_images(store, source_dir)
        shutil.rmtree(source_dir)
    loop = tar_with_links(files, {"1/layer.tar": "../2/loop", "2/loop": "../1/layer.tar"})
    with pytest.raises(ImageInvalid, match="has no"):
        import_archive(store, tmp_path, loop)


def test_layer_path_outside_the_source_is_rejected(store: ImageStore, tmp_path: Path) -> None:
    files = docker_save()
    files["manifest.json"] = files["manifest.json"].replace(b"1/layer.tar", b"../../etc/passwd")
    for is_archive in (True, False):
        with pytest.raises(ImageInvalid, match="has no"):
            _import_as(store, tmp_path, files, is_archive=is_archive)


def test_fifo_does_not_block_the_import(store: ImageStore, tmp_path: Path) -> None:
    source_dir = write_layout(tmp_path / "layout", image())
    (source_dir / "index.json").unlink()
    os.mkfifo(source_dir / "index.json")
    with pytest.raises(ImageInvalid):
        import_images(store, source_dir)


def test_later_archive_member_of_the_same_name_wins(store: ImageStore, tmp_path: Path) -> None:
    members = [file("/" + name, content) for name, content in image().items()]
    (stored_image,) = import_archive(store, tmp_path, tar_of(link("index.json", "nosuch"), *members))
    assert_complete(store, stored_image)
    with pytest.raises(ImageInvalid, match="index"):
        import_archive(store, tmp_path, tar_of(*members, file("./index.json", b"{}")))


@pytest.mark.parametrize(
    "content", [b"", b"\0" * 2048, b"\x1f\x8b\x08", b"PK\x03\x04" * 500, random.Random(0).randbytes(4096)]
)
def test_file_that_is_not_an_archive_is_rejected(store: ImageStore, tmp_path: Path, content: bytes) -> None:
    with pytest.raises(ImageInvalid):
        import_archive(store, tmp_path, content)


def test_invalid_derived_name_suggests_the_name_option(store: ImageStore, tmp_path: Path) -> None:
    path = tmp_path / "My App!.tar"
    path.write_bytes(archive(image()))
    with pytest.raises(NameInvalid) as raised:
        import_images(store, path)
    assert "--name" in raised.value.hint
    with pytest.raises(ImageInvalid, match="does not exist"):
        import_images(store, tmp_path / "nosuch")


@pytest.mark.parametrize(
    "destination_template", ["oci-archive:{}/x.tar:team/app:7", "docker-archive:{}/x.tar:team/app:7", "oci:{}/x.tar:7"]
)
def test_skopeo_output_is_imported(store: ImageStore, tmp_path: Path, destination_template: str) -> None:
    write_layout(tmp_path / "layout", image())
    command = [
        "skopeo",
        "--insecure-policy",
        "copy",
        "-q",
        f"oci:{tmp_path}/layout",
        destination_template.format(tmp_path),
    ]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert result.returncode == 0, result.stderr
    (stored_image,) = import_images(store, tmp_path / "x.tar")
    assert stored_image.name == ("x" if destination_template.startswith("oci:") else "app-7")
    assert_complete(store, stored_image)


def _saved(layers: ImageFiles, *contents: bytes, config_name: str = "config") -> ImageFiles:
    """Return an untagged `docker save` image whose config lists the digests of `contents`."""
    entries = [{"Config": config_name, "Layers": list(layers)}]
    return {"manifest.json": encode_json(entries), config_name: encode_json(image_config(*contents)), **layers}


def test_untagged_image_is_named_after_its_file_and_protected_from_garbage_collection(
    store: ImageStore, tmp_path: Path
) -> None:
    def collect(line: str) -> None:
        lines.append(line)
        with pytest.raises(StoreBusy):
            store.remove_unused_blobs()

    layer, lines = tar_of(file("x", b"12")), list[str]()
    blobs = [compress(layer, kind) for kind in ("plain", "gzip", "zstd")]
    files = _saved({sha256_digest(blob)[7:]: blob for blob in blobs}, layer, layer, layer)
    (path := tmp_path / "Shop.tar.gz").write_bytes(archive(files | {"oci-layout": b""}, "gzip"))
    (stored,) = import_images(store, path, limits=ImageLimits(max_bytes=6, entries_max=3), progress=collect)
    assert (stored.name, len(lines)) == ("shop", 3)
    assert [entry.media_type.removeprefix(MEDIA_TAR) for entry in stored.layers] == ["", "+gzip", "+zstd"]


def test_inconsistent_archive_is_rejected_even_if_its_layer_is_already_stored(
    store: ImageStore, tmp_path: Path
) -> None:
    store.add_blob(LAYER_ONE)
    for reason, content in {
        "the same name": archive(docker_save(("a/app", "b/app"))),
        "config 0+ has digest": archive(_saved({"a": LAYER_ONE}, LAYER_ONE, config_name="0" * 64)),
        "layer 0+ has digest": archive(_saved({"0" * 64: LAYER_ONE}, LAYER_ONE)),
        "two different diff_ids": archive(_saved({"a": LAYER_ONE, "b": LAYER_ONE}, LAYER_ONE, LAYER_TWO)),
        "bytes, expected 1": archive(_custom_layout(size=1)),
        "not a regular file": tar_of(device("null")),
        "has more than 4194304 bytes": archive({"manifest.json": b"[]".ljust(2**22 + 1)}),
        "has no image": archive({"manifest.json": b"[]".ljust(2**22)}),
    }.items():
        with pytest.raises(RootfsError, match=reason):
            import_archive(store, tmp_path, content)
    with pytest.raises(ImageInvalid, match="neither a file nor a directory"):
        import_images(store, Path(os.devnull))
    for content, size_bytes in ((b"b", 1), (b"a", 2)):
        with pytest.raises(BlobMismatch):
            verify_content(content, Descriptor(digest=sha256_digest(b"a"), size=size_bytes))


@pytest.mark.parametrize(
    ("full_name", "tags", "expected"),
    [("team/shop", ["1"], ["shop"]), ("shop:1", ["1"], ["shop-1"]), ("", ["a", "b"], ["a", "b"])],
)
def test_images_of_a_layout_are_named_by_their_annotations(
    store: ImageStore, tmp_path: Path, full_name: str, tags: list[str], expected: list[str]
) -> None:
    files: ImageFiles = {}
    annotations = [{"io.containerd.image.name": full_name, "org.opencontainers.image.ref.name": tag} for tag in tags]
    layout = oci_layout(*(manifest(files) | {"annotations": entry} for entry in annotations), files=files)
    assert [stored.name for stored in import_archive(store, tmp_path, archive(layout))] == expected


def test_directory_in_place_of_the_manifest_is_refused(store: ImageStore, tmp_path: Path) -> None:
    manifest = tmp_path / "layout" / "manifest.json"
    manifest.mkdir(parents=True)
    with pytest.raises(ImageInvalid):
        import_images(store, manifest.parent)
    assert manifest not in [fd.resolve() for fd in Path("/proc/self/fd").iterdir()]
