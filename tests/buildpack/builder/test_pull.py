"""The pull job against Debian's docker-registry, and the translation of what images and Dockerfiles declare."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any

import msgspec
import pytest

from buildpack.builder import registries
from buildpack.builder.errors import BuildError
from buildpack.builder.image import (
    LayerUploader,
    default_processes,
    health_check,
    image_defaults,
    publish_directory,
    web_port,
)
from buildpack.builder.packs.docker.private_images import replace_images
from buildpack.builder.pull import job
from buildpack.builder.pull.job import cache_images
from buildpack.builder.slug import PackedLayer, unpack_limit_bytes
from buildpack.types import BuildResult
from controller.model.builds import IMAGE_PORT_LABEL, PULL_COMMAND
from controller.model.release_notices import image_notices
from controller.model.releases import ProcessType, Release
from hostd.types.health import HealthCheck
from hostd.types.images import ImageDefaults
from hostd.types.volumes import VolumeMount
from rootfs.oci.skopeo import Skopeo
from tests.buildpack.builder.conftest import MemoryBlobServer
from tests.rootfs.ociimages import OTHER_ARCHITECTURE, image, sha256_digest, write_layout
from tests.rootfs.registries import PASSWORD, USER, create_certificate, fake_registry, push, real_registry
from tests.support.build_tools import FakeBuildTools


def test_images_are_cached_from_a_mirror_with_a_login_and_a_private_ca(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificate, combined_pem = create_certificate(tmp_path)
    settings_file, cache, outside = tmp_path / "settings", tmp_path / "cache", tmp_path / "outside"
    monkeypatch.setenv("REGISTRIES_FILE", str(settings_file))
    for directory in (cache, outside):
        directory.mkdir()
    (cache / registries.PULLED_IMAGES_DIR).symlink_to(outside)
    reference = "127.0.0.1:1/app"
    with real_registry(tmp_path / "registry", certificate=combined_pem) as host:

        def pull(**changes: str) -> subprocess.CompletedProcess[str]:
            mirror = {"host": host, "username": USER, "password": PASSWORD, "ca_pem": certificate.read_text()}
            settings_file.write_text(json.dumps([{"host": "127.0.0.1:1", "mirror": f"{host}/hub"}, mirror | changes]))
            env = {
                **os.environ,
                "PULL_BASES": json.dumps([reference]),
                "CACHE_DIR": str(cache),
                "TMPDIR": str(tmp_path),
            }
            return subprocess.run([sys.executable, *PULL_COMMAND[2:]], env=env, capture_output=True, text=True)

        versions = set()
        for author in ("first", "second"):
            push(host, write_layout(tmp_path / author, image(author=author)), "hub/app")
            result = pull()
            assert result.returncode == 0, result
            (version,) = (cache / registries.PULLED_IMAGES_DIR).iterdir()
            assert registries.pulled_image(cache, reference) == version
            versions.add(version)
        assert len(versions) == 2
        assert "--ca-file" in pull(ca_pem="").stdout
        assert "with a valid password" in pull(password="expired").stdout
        monkeypatch.setenv("PULL_DIGESTS_ONLY", "true")
        name, digest = pull().stdout.split()
        assert (name, f"Digest: {digest}" in result.stdout) == (reference, True)
        assert not pull(password="expired").stdout
    assert registries.has_login(reference)
    assert not registries.has_login("example.test/app")
    assert not list(outside.iterdir())


def test_images_of_a_dockerfile_are_told_apart_from_its_stages() -> None:
    template = (
        'ARG HOST="a.test" TAG=1\nFROM --platform=linux/amd64 {} AS Build\nARG TAG=3\nFROM build\nFROM scratch\n'
        "COPY --from=0 a b\nCOPY --from={} a b\nRUN --mount=type=bind,from={},target=/x <<EOF\nFROM text\nEOF\n"
    )
    dockerfile = template.format("${HOST}/${NAME:-base}:$TAG", "tool", "$HOST/mounted")
    expected = template.format("[a.test/base:2]", "[tool]", "[a.test/mounted]")
    ids = {name: f"[{name}]" for name in ("a.test/base:2", "tool", "a.test/mounted", "build", "0", "text")}
    assert replace_images(dockerfile, {"TAG": "2"}, ids) == expected
    assert replace_images(dockerfile, {}, {}) == dockerfile


def test_health_check_has_the_defaults_of_docker() -> None:
    assert health_check({}) is None
    assert health_check({"Healthcheck": {"Test": ["NONE"]}}) is None
    config = {"Shell": ["bash", "-c"], "Healthcheck": {"Test": ["CMD-SHELL", "a b"], "Interval": 5 * 10**9}}
    check = msgspec.convert(health_check(config), HealthCheck)
    assert check.command == ("bash", "-c", "a b")
    assert (check.interval_s, check.timeout_s, check.failures_until_down) == (5, 30, 3)


def test_suggested_volumes_have_unused_names() -> None:
    web = ProcessType(volumes=(VolumeMount(name="id.data", path="/srv"),))
    release = Release(app_id="id", number=1, artifact_ids=(), processes={"web": web})
    lines = image_notices("shop", release, ImageDefaults(volumes=("/srv/x", "/a/data", "/b c/.data/")))
    assert [line.partition("volume add ")[2] for line in lines[1::2]] == ["data-2:/a/data", "'data-3:/b c/.data'"]


def test_concurrent_build_cannot_redirect_a_pull(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cache, program, mkdir = tmp_path / "cache", tmp_path / "program", Path.mkdir
    cache.mkdir()
    program.write_text("marker")

    def mkdir_and_plant_link(path: Path, *args: Any, **options: Any) -> None:
        mkdir(path, *args, **options)
        if path.parent == cache / registries.PULLED_IMAGES_DIR:
            (path / "manifest.json").symlink_to(program)

    monkeypatch.setattr(Path, "mkdir", mkdir_and_plant_link)
    with real_registry(tmp_path / "registry") as host:
        push(host, write_layout(tmp_path / "layout", image()), "app")
        (tmp_path / "settings").write_text(json.dumps([{"host": host, "username": USER, "password": PASSWORD}]))
        monkeypatch.setenv("REGISTRIES_FILE", str(tmp_path / "settings"))
        environment = {**os.environ, **registries.configure(tmp_path)}
        skopeo = Skopeo(environment=environment, login_command="", tls_hint="", is_insecure=True)
        with pytest.raises(FileExistsError):
            cache_images(skopeo, [f"{host}/app"], cache)
    assert program.read_text() == "marker"


@pytest.mark.parametrize("architecture", [registries.ARCHITECTURE, OTHER_ARCHITECTURE])
def test_pulled_image_is_published_only_for_this_platform(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    blob_server: MemoryBlobServer,
    job_environment: dict[str, str],
    capfd: pytest.CaptureFixture[str],
    architecture: str,
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    files = image(architecture=architecture)
    with fake_registry(files) as registry:
        Path(job_environment["REGISTRIES_FILE"]).write_text(json.dumps([{"host": registry.name, "is_insecure": True}]))
        job_environment |= {"LAYERS_URL": blob_server.url("layer"), "RESULT_URL": blob_server.url("result")}
        job_environment["PULL_IMAGE"] = f"{registry.name}/app"
        status = job.main()
    if architecture == OTHER_ARCHITECTURE:
        assert (status, blob_server.uploads) == (1, [])
        assert f"is an image for linux/{OTHER_ARCHITECTURE}" in "".join(capfd.readouterr())
        return
    assert (status, blob_server.uploads) == (0, ["layer--0", "layer--1", "result"])
    result = msgspec.json.decode(blob_server.blobs["result"], type=BuildResult)
    manifest = registry.files["manifests/latest"]
    assert (result.processes, result.image_digest) == ({"web": ""}, sha256_digest(manifest))
    for index, (layer, descriptor) in enumerate(zip(result.layers, json.loads(manifest)["layers"], strict=True)):
        assert {"digest": layer.digest, "size": layer.size_bytes, "mediaType": layer.media_type} == descriptor
        assert sha256_digest(blob_server.blobs[f"layer--{index}"]) == layer.digest
        assert layer.unpacked_max_bytes == 2**20 + 3 * 2**14
    assert result.image == ImageDefaults(
        entrypoint=("/bin/echo",),
        cmd=("hello",),
        env={"HOME": "/srv", "A": "1", "PATH": "/bin", "PORT": "8080"},
        working_dir="/srv",
        user="1001:1002,50",
        volumes=("/data",),
        exposed_ports=("8080/tcp",),
        stop_signal="SIGQUIT",
        labels={IMAGE_PORT_LABEL: ""},
    )


def test_images_own_variables_and_health_check_take_precedence() -> None:
    check = {"Test": ["CMD", "check"], "Interval": 60e9, "Timeout": 1e6, "StartPeriod": 10e9, "Retries": 2}
    defaults = image_defaults({"Env": ["PORT=1", "HOME=/a=b"], "ExposedPorts": ["80/tcp"], "Healthcheck": check}, [])
    assert (defaults["env"], defaults["user"], default_processes(defaults)) == (
        {"PORT": "1", "HOME": "/a=b"},
        "0:0",
        {},
    )
    assert defaults["health_check"] == {
        "kind": "command",
        "command": ["check"],
        "requires_connection": True,
        "interval_s": 60,
        "timeout_s": 1,
        "failures_until_down": 2,
        "start_timeout_s": 70,
    }
    with pytest.raises(BuildError, match="USER: the image has no user"):
        image_defaults({"User": "missing"}, [])


def test_image_has_1_to_127_layers_and_a_repeated_one_is_uploaded_once(
    tmp_path: Path, blob_server: MemoryBlobServer, job_environment: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    job_environment["LAYERS_URL"] = blob_server.url("layer")
    uploader, layer = LayerUploader(), PackedLayer("digest", 2, "", 9)
    (path := tmp_path / "layer").write_text("12")
    with pytest.raises(BuildError, match="no files"):
        uploader.finish()
    for _ in range(127):
        uploader.add(layer, path)
    with pytest.raises(BuildError, match="more than 127"):
        uploader.add(layer, path)
    assert (len(uploader.finish()), blob_server.uploads) == (127, ["layer--0"])
    assert "Image size is 2B; uploaded 1 of 127 layers (2B)" in capsys.readouterr().out
    assert unpack_limit_bytes(2**20, 1) == 2**21


@pytest.mark.parametrize(
    ("settings", "expected"),
    [({"Interval": 2e9, "Retries": -1}, (2, 1, 30)), ({"Interval": 1e15, "Retries": 5000}, (3600, 1000, 3600))],
)
def test_health_check_is_clamped(settings: dict[str, float], expected: tuple[float, ...]) -> None:
    check = msgspec.convert(health_check({"Healthcheck": {"Test": ["CMD-SHELL", "a"], **settings}}), HealthCheck)
    assert [check.interval_s, check.failures_until_down, check.start_timeout_s] == list(expected)
    assert check.command == ("/bin/sh", "-c", "a")


@pytest.mark.parametrize("test", [["CMD"], ["NONE", "a"]])
def test_sparse_image_configuration_gets_defaults(test: list[str]) -> None:
    defaults = image_defaults({"Entrypoint": ["a"], "WorkingDir": "b/", "Healthcheck": {"Test": test}}, [])
    assert msgspec.convert(defaults, ImageDefaults) == ImageDefaults(
        entrypoint=("a",), env={"HOME": "/"}, working_dir="/b", user="0:0", labels={IMAGE_PORT_LABEL: ""}
    )
    assert default_processes(defaults) == {"web": ""}
    assert web_port(["80/tcp", "90/tcp"], "EXPOSE 90 80") == 90


def test_each_registry_gets_only_its_own_settings(tmp_path: Path, job_environment: dict[str, str]) -> None:
    settings = [
        {"host": "docker.io", "username": "me", "mirror": "m.test/hub"},
        {"host": "m.test", "is_insecure": True, "ca_pem": "CA"},
    ]
    Path(job_environment["REGISTRIES_FILE"]).write_text(json.dumps(settings))
    variables = registries.configure(tmp_path)
    assert tomllib.loads(Path(variables["CONTAINERS_REGISTRIES_CONF"]).read_text())["registry"] == [
        {"location": "docker.io", "insecure": False, "mirror": [{"location": "m.test/hub", "insecure": True}]},
        {"location": "m.test", "insecure": True},
    ]
    assert json.loads(Path(variables["REGISTRY_AUTH_FILE"]).read_text()) == {"auths": {}}
    assert list(filter(registries.has_login, ("a", "index.docker.io/a", "m.test/a", "$A"))) == [
        "a",
        "index.docker.io/a",
    ]


def test_pull_job_checks_logins_and_copies_a_pinned_image_unless_it_is_cached(
    tools: FakeBuildTools, job_environment: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def copies() -> list[str]:
        assert job.main() == 0
        return [command.split()[-2] for command in tools.take_commands() if " copy " in command]

    monkeypatch.setattr(tempfile, "tempdir", str(tools.root))
    tools.add(
        "skopeo",
        'for last; do :; done; case $2 in copy) echo 1 >"${last#dir:}/blob" ;; '
        'login) [ "$4 $(cat)" = "--username=me right" ] ;; esac',
    )
    job_environment |= {"PATH": tools.path, "CACHE_DIR": str(tools.root), "PULL_BASES": '["a.test/b:1"]'}
    pinned = [f"docker://a.test/b@{sha256_digest(b'')}"]
    assert (copies(), copies()) == (pinned, [])
    (directory,) = (tools.root / registries.PULLED_IMAGES_DIR).iterdir()
    assert (directory / "blob").read_text() == "1\n"
    assert registries.pulled_image(tools.root, "a.test/b:2") is None
    directory.symlink_to(directory.rename(tools.root / "planted"))
    assert copies() == pinned
    with pytest.raises(BuildError, match="not a container image"):
        job.check_runnable(directory, "b")
    job_environment["PULL_LOGIN"] = "a.test"
    for password, status in (("right", 0), ("wrong", 1)):
        Path(job_environment["REGISTRIES_FILE"]).write_text(
            json.dumps([{"host": "a.test", "username": "me", "password": password}])
        )
        assert job.main() == status


@pytest.mark.parametrize("digest", ["sha256:../secret", "/etc/passwd", f"sha256:{'a' * 64}/..", None])
def test_digest_in_a_manifest_cannot_name_another_file(tmp_path: Path, digest: str | None) -> None:
    descriptor = {"digest": digest}
    (tmp_path / "manifest.json").write_text(json.dumps({"config": descriptor, "layers": [descriptor]}))
    with pytest.raises(BuildError, match="invalid digest"):
        job.check_runnable(tmp_path, "image")
    with pytest.raises(BuildError, match="invalid digest"):
        publish_directory(tmp_path, tmp_path)
