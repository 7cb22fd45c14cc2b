"""Deploy images from a private registry, and build on them, with Debian's docker-registry."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.wire.errors import Invalid
from tests.e2e.support import UNKNOWN_IMAGE_PATTERN
from tests.rootfs.ociimages import (
    ARCHITECTURE,
    OCI_MEDIA_PREFIX,
    OTHER_ARCHITECTURE,
    ImageFiles,
    add_blob,
    encode_json,
    image,
    manifest,
    oci_layout,
    write_layout,
)
from tests.rootfs.tars import directory, file, link, tar_of
from tests.support.waiting import wait_until
from vagrant.lab.registry import LabRegistry, open_registry
from vagrant.lab.sandbox import COMMAND_TIMEOUT_S, ProcessResult, Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(900)]
APP, PASSWORD = "from-registry", "open-sesame-27"
CONFIG = {
    "Cmd": ["sh", "-c", "trap 'echo got USR1; exit' USR1; httpd -f -p 8080 -h /tmp & wait"],
    "User": "1000",
    "ExposedPorts": {"8080/tcp": {}},
    "Volumes": {"/state": {}, "/linked": {}},
    "StopSignal": "SIGUSR1",
    "Healthcheck": {
        "Test": ["CMD-SHELL", "test -d /state && echo checked >/tmp/index.html"],
        "StartPeriod": 200 * 10**9,
    },
}


def log_in(sandbox: Sandbox, registry: LabRegistry, password: str, *options: str) -> ProcessResult:
    command = ("flynn", "registry", "login", registry.address, "-u", registry.username, "--password-stdin")
    return sandbox.try_run(*command, *options, stdin=f"{password}\n")


@pytest.fixture(scope="module")
def private_registry(sandbox: Sandbox) -> Iterator[LabRegistry]:
    with open_registry(sandbox.gateway, password=PASSWORD) as registry:
        login = log_in(sandbox, registry, PASSWORD, "--insecure")
        assert login.status == 0, login.text
        yield registry
        sandbox.run("flynn", "registry", "remove", registry.address)


@pytest.fixture
def app(sandbox: Sandbox) -> Iterator[None]:
    sandbox.run("flynn", "create", APP, cwd=sandbox.home)
    yield
    sandbox.run("flynn", "-a", APP, "delete", "--purge", "--yes", "--with-volumes")


def push_multi_platform_image(registry: LabRegistry, layout: Path) -> tuple[str, str]:
    """Publish an index of two images with zstd layers. Return its reference and its digest."""
    files: ImageFiles = {}
    busybox = file("bin/sh", Path("/bin/busybox").read_bytes(), mode=0o755)
    layer = tar_of(busybox, link("bin/httpd", "sh"), directory("tmp", mode=0o1777), link("linked", "/tmp"))
    entries = [
        manifest(files, (layer,), "zstd", architecture=architecture, config=CONFIG)
        | {"platform": {"os": "linux", "architecture": architecture}}
        for architecture in (OTHER_ARCHITECTURE, ARCHITECTURE)
    ]
    for entry in entries:  # Otherwise skopeo adds this annotation, which changes the digest.
        entry["annotations"] = {"io.github.containers.compression.zstd": "true"}
    media_type = OCI_MEDIA_PREFIX + "index.v1+json"
    index = add_blob(
        files, encode_json({"schemaVersion": 2, "mediaType": media_type, "manifests": entries}), media_type
    )
    write_layout(layout, oci_layout(index, files=files))
    return registry.push(f"oci:{layout}", "team/app:v1", "--all", "--preserve-digests"), index["digest"]


@pytest.mark.usefixtures("app")
def test_image_is_pinned_and_runs_as_it_is_configured(
    sandbox: Sandbox, private_registry: LabRegistry, tmp_path: Path
) -> None:
    def flynn(*args: str) -> str:
        return sandbox.run("flynn", "-a", APP, *args).text

    reference, digest = push_multi_platform_image(private_registry, tmp_path)
    output = flynn("deploy", "--image", reference)
    assert sandbox.curl(f"{APP}.flynn.test").out == "checked\n"
    assert f"Image:    {reference}\nDigest:   {digest}" in flynn("release", "show")
    assert json.loads(flynn("healthcheck", "list", "--json"))["web"]["start_timeout_s"] == 290

    sandbox.run(*shlex.split(re.findall(r"flynn -a \S+ volume add \S+:/state", output)[0]))
    wait_until("the old job got the stop signal", lambda: "got USR1" in flynn("log"))
    flynn("run", "--", "sh", "-c", "echo writable >/state/file")

    private_registry.add("tiny", "team/app:v1")
    output = flynn("deploy", "--image", f"{reference}@{digest}")
    assert "uploaded 0 of 1 layers" in output
    assert "VOLUME /state" not in output


@pytest.mark.usefixtures("app")
def test_failed_pull_names_its_cause_and_changes_nothing(
    sandbox: Sandbox, private_registry: LabRegistry, tmp_path: Path
) -> None:
    foreign = private_registry.push(f"oci:{write_layout(tmp_path, image(architecture=OTHER_ARCHITECTURE))}", "a/b")
    with open_registry(sandbox.gateway, password="another") as locked_registry:
        sandbox.run("flynn", "registry", "add", locked_registry.address, "--insecure")
        for reference, cause_pattern in (
            ("dir:/run", "Invalid image reference"),
            (f"{foreign}:nosuch", UNKNOWN_IMAGE_PATTERN),
            (foreign, f"linux/{OTHER_ARCHITECTURE}"),
            (f"{locked_registry.address}/a/b", f"flynn registry login {locked_registry.address}"),
            (f"{sandbox.gateway}:1/a/b", "(?i)dial tcp|pinging|proxyconnect"),  # skopeo's words
        ):
            result = sandbox.try_run("flynn", "-a", APP, "deploy", "--image", reference)
            assert result.status != 0
            assert re.search(cause_pattern, result.text), result.text
        settings = sandbox.run("flynn", "registry", "list", "--json").out
        refusal = log_in(sandbox, locked_registry, PASSWORD)
        assert refusal.status == Invalid.exit_code, refusal.text
        assert locked_registry.username in refusal.text
        assert sandbox.run("flynn", "registry", "list", "--json").out == settings
        sandbox.run("flynn", "registry", "remove", locked_registry.address)
    assert PASSWORD not in settings + sandbox.run("flynn", "-a", APP, "log").text
    assert json.loads(sandbox.run("flynn", "-a", APP, "release", "list", "--json").out) == []


@pytest.mark.usefixtures("app")
def test_dockerfile_uses_private_images_without_seeing_the_password(
    sandbox: Sandbox, private_registry: LabRegistry, tmp_path: Path
) -> None:
    base = private_registry.add("tiny", "team/base")
    other, digest = push_multi_platform_image(private_registry, tmp_path / "layout")
    (source := tmp_path / "source").mkdir()
    (source / "Dockerfile").write_text(
        f"ARG BASE={base}\nFROM $BASE\nCOPY --from={other}@{digest} /bin/sh /copied\n"
        "RUN echo waiting; nc -l -p 7777 -e true\n"
        "HEALTHCHECK CMD test -x /copied && echo checked >/www/index.html\nSTOPSIGNAL SIGINT\nVOLUME /state\n"
    )
    command = ("flynn", "-a", APP, "deploy", str(source))
    with sandbox.start(*command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as deploy:
        try:
            wait_until("the step runs", lambda: "| waiting" in sandbox.run("flynn", "-a", APP, "log").out, 300)
            (job,) = json.loads(sandbox.run("flynn", "-a", APP, "ps", "--json").out)
            # Assume that the step has left its chroot, and can read everything in the job.
            script = "cat /run/registries.json /tmp/*/home/.config/containers/auth.json /proc/*/environ; "
            script += "curl -s --noproxy '*' --retry 5 --retry-connrefused 127.0.0.1:7777"
            visible = sandbox.try_run("hostd", "exec", job["id"], "--", "sh", "-c", script).out
            output = deploy.communicate(timeout=COMMAND_TIMEOUT_S)[0]
        finally:
            deploy.kill()
    assert '"username":"reader"' in visible
    assert '"auth":' not in visible
    assert PASSWORD not in visible
    assert "volume add state:/state" in output
    assert sandbox.curl(f"{APP}.flynn.test").out == "checked\n"
