"""The pull job against Debian's docker-registry, and the translation of what images and Dockerfiles declare."""

from __future__ import annotations

import io
import json
import os
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from pathlib import Path

import msgspec
import pytest

from buildpack.builder import diagnosis, registries
from buildpack.builder.errors import BuildError
from buildpack.builder.image import (
    LayerUploader,
    default_processes,
    health_check,
    image_defaults,
    open_layer,
    publish_directory,
    web_port,
)
from buildpack.builder.packs.node.runtime import package_name
from buildpack.builder.pull import base_images, job
from buildpack.builder.slug import PackedLayer, unpack_limit_bytes
from buildpack.types import BuildResult
from controller.model.builds import IMAGE_PORT_LABEL, PULL_COMMAND
from controller.model.release_notices import image_notices
from controller.model.releases import ProcessType, Release
from hostd.types.health import HealthCheck
from hostd.types.images import ImageDefaults
from hostd.types.volumes import VolumeMount
from tests.buildpack.builder.conftest import MemoryBlobServer
from tests.rootfs.ociimages import OTHER_ARCHITECTURE, image, sha256_digest, write_layout
from tests.rootfs.registries import PASSWORD, USER, create_certificate, fake_registry, push, real_registry
from tests.support.build_tools import FakeBuildTools


def test_base_images_are_pulled_from_a_mirror_with_a_login_and_a_private_ca(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, blob_server: MemoryBlobServer
) -> None:
    certificate, combined_pem = create_certificate(tmp_path)
    settings_file = tmp_path / "settings"
    monkeypatch.setenv("REGISTRIES_FILE", str(settings_file))
    reference = "127.0.0.1:1/app"
    env = {"PULL_BASE": reference, "LAYERS_URL": blob_server.url("layer"), "RESULT_URL": blob_server.url("result")}
    with real_registry(tmp_path / "registry", certificate=combined_pem) as host:

        def pull(**changes: str) -> str:
            mirror = {"host": host, "username": USER, "password": PASSWORD, "ca_pem": certificate.read_text()}
            settings_file.write_text(json.dumps([{"host": "127.0.0.1:1", "mirror": f"{host}/hub"}, mirror | changes]))
            blob_server.uploads.clear()
            variables = {**os.environ, **env, "TMPDIR": str(tmp_path)}
            command = [sys.executable, *PULL_COMMAND[2:]]
            return subprocess.run(command, env=variables, capture_output=True, text=True).stdout

        push(host, write_layout(tmp_path / "first", image()), "hub/app")
        text = pull()
        assert blob_server.uploads == ["layer--0", "layer--1", "layer--2", "result"], text
        result = msgspec.json.decode(blob_server.blobs["result"], type=BuildResult)
        assert result.base_image
        assert (result.base_image.reference, result.base_image.is_private) == (reference, True)
        (tmp_path / "description").write_bytes(blob_server.blobs["layer--2"])
        description = json.loads(subprocess.check_output(["tar", "-xOf", tmp_path / "description", "./image.json"]))
        assert description["layers"] == msgspec.to_builtins(list(result.layers[:2]))

        env["KNOWN_IDENTITIES"] = result.base_image.identity
        pull()
        assert blob_server.uploads == ["result"]
        assert "--ca-file" in pull(ca_pem="")
        assert "with a valid password" in pull(password="expired")
        assert not blob_server.uploads
        push(host, write_layout(tmp_path / "second", image(author="second")), "hub/app")
        text = pull()
        assert len(blob_server.uploads) == 4

        env = {"PULL_BASES": json.dumps([reference])}
        name, digest = pull().split()
        assert (name, f"Digest: {digest}" in text) == (reference, True)
        assert not pull(password="expired")
    assert registries.has_login(reference)
    assert not registries.has_login("example.test/app")


def test_files_of_owners_that_no_job_has_are_given_to_root(tmp_path: Path) -> None:
    with tarfile.open(tmp_path / "layer", "w", format=tarfile.PAX_FORMAT) as tar:
        for name, uid, gid in (("small", 65535, 7), ("large", 65536, 7), ("pax", 5, 2**30)):
            member = tarfile.TarInfo(name)
            member.uid, member.gid, member.size = uid, gid, 1
            tar.addfile(member, io.BytesIO(name.encode()))
    with open_layer(base_images._without_large_ids(tmp_path / "layer", tmp_path / "copy")) as tar:
        copied = [(item.uid, item.gid, content.read()) for item in tar if (content := tar.extractfile(item))]
    assert copied == [(65535, 7, b"s"), (0, 7, b"l"), (5, 0, b"p")]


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


@pytest.fixture
def pull_environment(
    tools: FakeBuildTools,
    blob_server: MemoryBlobServer,
    job_environment: dict[str, str],
    monkeypatch: pytest.MonkeyPatch,
) -> dict[str, str]:
    monkeypatch.setattr(tempfile, "tempdir", str(tools.root))
    job_environment |= {"LAYERS_URL": blob_server.url("layer"), "RESULT_URL": blob_server.url("result")}
    job_environment |= {"PATH": tools.path, "RUNTIMES_DIR": str(tools.root / "runtimes")}
    return job_environment


def install_from_conda(tools: FakeBuildTools, script: str) -> None:
    """Make uv stand in for the conda installer. `script` runs in the new runtime's directory."""
    prefix = tools.root / "runtimes/installed"
    result = json.dumps({"version": "3.4.1", "prefix": str(prefix), "identity": "solution"})
    tools.add("uv", f"echo '{result}' >$HOME/conda-result.json; mkdir -p {prefix}/bin; cd {prefix}; {script}")


def test_runtime_uses_the_stacks_compiler_and_is_uploaded_only_if_it_is_new(
    tools: FakeBuildTools, blob_server: MemoryBlobServer, pull_environment: dict[str, str]
) -> None:
    config = "lib/ruby/a/b/rbconfig.rb"
    script = (
        f"mkdir -p lib/ruby/a/b compiler_compat; : >compiler_compat/ld; echo CC=x86_64-conda-linux-gnu-cc >{config}"
    )
    install_from_conda(tools, script)
    pull_environment["PULL_RUNTIME"] = '{"name": "ruby", "versions": ["3.4.1", "3.4"], "has_sqlite_icu": false}'
    assert (job.main(), blob_server.uploads) == (0, ["layer--0", "result"])
    assert '"versions": ["3.4.1", "3.4"]' in tools.take_commands()[0]
    result = msgspec.json.decode(blob_server.blobs["result"], type=BuildResult)
    assert result.runtime
    prefix = Path(result.runtime.prefix)
    assert ((prefix / config).read_text(), os.listdir(prefix / "compiler_compat")) == ("CC=cc\n", [])
    blob_server.uploads.clear()
    pull_environment["KNOWN_IDENTITIES"] = "other solution"
    assert (job.main(), blob_server.uploads) == (0, ["result"])


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("echo conda-forge has no such version; exit 1", "Failed to download python 3.9 from conda-forge"),
        ("echo conda-forge has no such version; exit 1", "Request another version"),
        ("printf '#!/bin/sh\\necho True' >bin/python3; chmod +x bin/python3", "a working SQLite without ICU"),
    ],
)
def test_missing_or_wrong_runtime_is_not_uploaded(
    tools: FakeBuildTools,
    blob_server: MemoryBlobServer,
    pull_environment: dict[str, str],
    capfd: pytest.CaptureFixture[str],
    script: str,
    message: str,
) -> None:
    install_from_conda(tools, script)
    pull_environment["PULL_RUNTIME"] = '{"name": "python", "versions": ["3.9"], "has_sqlite_icu": false}'
    assert (job.main(), blob_server.uploads) == (1, [])
    assert message in capfd.readouterr().out


@pytest.mark.parametrize("is_out_of_memory", [False, True])
def test_node_with_another_checksum_is_not_uploaded_and_a_lack_of_memory_is_named(
    tools: FakeBuildTools,
    blob_server: MemoryBlobServer,
    pull_environment: dict[str, str],
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    is_out_of_memory: bool,
) -> None:
    blob_server.blobs["node.tgz"] = b"damaged"
    description = {"dist": {"tarball": blob_server.url("node.tgz"), "integrity": "sha512-other"}}
    blob_server.blobs[package_name()] = json.dumps({"versions": {"22.1.0": description}}).encode()
    tools.add("npm", "")
    tools.add("node", f"echo http://127.0.0.1:{blob_server.server_port}/")  # This is `npm config get registry`.
    pull_environment["PULL_RUNTIME"] = '{"name": "node", "versions": ["22"], "has_sqlite_icu": false}'
    monkeypatch.setattr(diagnosis, "has_oom_kill", lambda: is_out_of_memory)
    assert (job.main(), blob_server.uploads) == (1, [])
    assert ("hostd swap enable" if is_out_of_memory else "does not have the checksum") in capfd.readouterr().out

    pull_environment["MEMORY_LIMIT_BYTES"] = str(128 * 1024**2)
    assert (job.main(), blob_server.uploads) == (1, [])
    assert "could spare only 128 MiB" in capfd.readouterr().out
    pull_environment |= {"SWAP_LIMIT_BYTES": str(1024**3), "KNOWN_IDENTITIES": "22.1.0"}
    assert (job.main(), blob_server.uploads) == (0, ["result"])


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


@pytest.mark.usefixtures("pull_environment")
def test_pull_job_checks_logins_and_copies_a_pinned_image(
    tools: FakeBuildTools, job_environment: dict[str, str], capfd: pytest.CaptureFixture[str]
) -> None:
    tools.add("skopeo", 'case $2 in login) [ "$4 $(cat)" = "--username=me right" ] ;; esac')
    job_environment["PULL_BASE"] = "a.test/b:1"
    assert job.main() == 1
    assert "not a container image" in capfd.readouterr().out
    copies = [command.split()[-2] for command in tools.take_commands() if " copy " in command]
    assert copies == [f"docker://a.test/b@{sha256_digest(b'')}"]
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
