"""Tests for request validation."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Callable
from typing import Any

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import asdict, replace

from controller.model.apps import App, Link, NewApp, check_changeable
from controller.model.builds import BUILD_COMMAND
from controller.model.errors import AppProtected, ReleaseOutdated
from controller.model.formations import Scale
from controller.model.jobs import NewJob
from controller.model.names import parse_app_name
from controller.model.releases import Artifact, NewArtifact, NewRelease, ProcessType, Release, ReleaseRef
from controller.state import validation
from controller.state.admission import specs
from discovery.wire.errors import Invalid
from discovery.wire.http.server import password_of
from hostd import admission
from hostd.errors import InvalidSpec
from hostd.types.health import HealthCheck
from hostd.types.images import ImageDefaults, LayerRef
from hostd.types.jobs import SecretFile
from hostd.types.limits import Resources
from hostd.types.network import INTERNAL_ROUTER_PORTS, Port
from hostd.types.volumes import VolumeMount
from tests.controller.fake_host import LAYERS
from tests.hostd.support import VALID_SPEC


@pytest.mark.parametrize(
    "private_key",
    [
        ed25519.Ed25519PrivateKey.generate(),
        rsa.generate_private_key(65537, 2048),
        ec.generate_private_key(ec.SECP256R1()),
    ],
    ids=["ed25519", "rsa", "ecdsa"],
)
def test_common_key_types_are_parsed_with_openssh_fingerprints(private_key: ed25519.Ed25519PrivateKey) -> None:
    formats = serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH
    line = private_key.public_key().public_bytes(*formats).decode()
    key = validation.parse_ssh_key(line + " me@laptop\n", 5.0)
    blob = base64.b64decode(line.split()[1])
    assert key.fingerprint.replace(":", "") == hashlib.md5(blob).hexdigest()
    assert key.sha256 == "SHA256:" + base64.b64encode(hashlib.sha256(blob).digest()).decode().rstrip("=")
    assert (key.public_key, key.comment, key.created_at) == (line, "me@laptop", 5.0)


@given(st.text())
def test_arbitrary_text_is_rejected_as_invalid(text: str) -> None:
    with pytest.raises(Invalid):
        validation.parse_ssh_key(text, 0)


@given(st.binary())
def test_arbitrary_blob_is_parsed_or_rejected_as_invalid(blob: bytes) -> None:
    try:
        validation.parse_ssh_key("ssh-ed25519 " + base64.b64encode(blob).decode(), 0)
    except Invalid:
        pass


def test_random_app_names_are_valid() -> None:
    for _ in range(50):
        assert parse_app_name(validation.random_app_name())


@given(st.text())
def test_arbitrary_authorization_header_does_not_raise(header: str) -> None:
    password_of(header)


def test_layer_urls_must_point_to_cluster_services() -> None:
    """A host could otherwise be made to fetch from its local services or from a cloud metadata endpoint."""

    def validated_url(url: str) -> str:
        layer = LayerRef(digest="sha256:" + "1" * 64, size_bytes=1, url=url)
        return validation.validate_artifact(NewArtifact(kind="image", layers=(layer,)), 0).layers[0].url

    for url in ("", "http://blobstore.discoverd/sha256/11"):
        assert validated_url(url) == url
    for host in ("127.0.0.1:9200", "169.254.169.254", "blobstore.discoverd:22", "x@127.0.0.1", "a.b.discoverd"):
        with pytest.raises(Invalid, match="layer URL"):
            validated_url(f"http://{host}/")


@pytest.mark.parametrize(
    ("path", "size_bytes", "reason"),
    [
        ("/proc", 0, "system directory"),
        ("/a/../b", 0, "invalid mount path"),
        ("/data", 0, "more than one mount"),
        ("/small", 512, "volumes.size_bytes"),
    ],
)
def test_volume_that_no_host_would_mount_is_rejected(path: str, size_bytes: int, reason: str) -> None:
    mounts = (VolumeMount(name="data", path="/data"), VolumeMount(name="x", path=path, size_bytes=size_bytes))
    new = NewRelease(artifact_ids=(), processes={"web": ProcessType(volumes=mounts)})
    with pytest.raises(Invalid, match=reason) as controller_error:
        specs.validate_settings(new, App(id="1", name="example"), 0)
    with pytest.raises(InvalidSpec) as host_error:
        admission.check(replace(VALID_SPEC, volumes=mounts))
    assert (controller_error.value.message, controller_error.value.hint) == (
        f"process type web: {host_error.value.message}",
        host_error.value.hint,
    )
    with pytest.raises(Invalid, match=reason):
        job_with(volumes=mounts)


@pytest.mark.parametrize("field", ["memory_bytes", "cpu_quota_millicores", "io_read_ops_per_s"])
def test_limit_that_no_host_accepts_is_rejected(field: str) -> None:
    resources = replace(Resources(), **{field: 1})
    new = NewRelease(artifact_ids=(), processes={"web": ProcessType(resources=resources)})
    with pytest.raises(Invalid, match=f"{field}: .* outside the allowed range"):
        specs.validate_settings(new, App(id="1", name="example"), 0)
    with pytest.raises(Invalid, match=f"{field}: .* outside the allowed range"):
        job_with(resources=resources)


@pytest.mark.parametrize("name", ["build-cache", "1.build-cache"])
def test_release_cannot_store_data_in_the_build_cache(name: str) -> None:
    mounts = (VolumeMount(name=name, path="/data"),)
    new = NewRelease(artifact_ids=(), processes={"web": ProcessType(volumes=mounts)})
    with pytest.raises(Invalid, match="reserved for builds"):
        specs.validate_settings(new, App(id="1", name="example"), 0)
    with pytest.raises(Invalid, match="reserved for builds"):
        job_with(volumes=mounts)
    job_with(args=BUILD_COMMAND, volumes=mounts)


def test_error_states_that_a_system_app_cannot_be_deleted() -> None:
    with pytest.raises(AppProtected, match="cannot be deleted or changed through the API"):
        check_changeable(App(id="1", name="controller", meta={"system": "true"}))


@pytest.mark.parametrize(
    "config",
    [
        ImageDefaults(volumes=tuple(f"/{index}" + "/a" * 500 for index in range(10))),
        ImageDefaults(health_check=HealthCheck(kind="none")),
        ImageDefaults(health_check=HealthCheck(kind="http")),
    ],
)
def test_build_cannot_choose_arbitrary_image_settings(config: ImageDefaults) -> None:
    new = NewArtifact(kind="slug", layers=VALID_SPEC.layers, config=config)
    with pytest.raises(Invalid, match="the image's"):
        validation.validate_artifact(new, 0)


@pytest.mark.parametrize(
    ("process", "reason"),
    [
        (ProcessType(entrypoint=()), "needs a command"),
        (ProcessType(command=("a\0",)), "NUL byte"),
        (ProcessType(hostname="-a"), "hostname: invalid"),
        (ProcessType(is_singleton=True, is_global=True), "a singleton cannot"),
        (ProcessType(is_singleton=True, restart="always"), "never for a singleton"),
        (ProcessType(ports=(Port(number=INTERNAL_ROUTER_PORTS[0]),)), "reserved for databases"),
        (ProcessType(ports=(Port(target=65536),)), "ports.target: invalid"),
        (ProcessType(user_namespace="host"), "reserved for system apps"),
        (ProcessType(store_prefixes=("/a/",)), "reserved for system apps"),
        (ProcessType(capabilities_add=("NET_ADMIN",)), "reserved for system apps"),
    ],
)
def test_invalid_or_privileged_process_type_is_rejected(process: ProcessType, reason: str) -> None:
    with pytest.raises(Invalid) as raised:
        process_with(**asdict(process))
    assert reason in f"{raised.value.message} {raised.value.hint}"


APP = App(id="1", name="example", release_id="r")


def release_with(**fields: Any) -> Release:
    return specs.validate_settings(NewRelease(artifact_ids=("a",), **fields), APP, 0)


def process_with(**fields: Any) -> Release:
    return release_with(processes={"web": ProcessType(**fields)})


def artifact_with(**fields: Any) -> Artifact:
    return validation.validate_artifact(replace(NewArtifact(kind="slug", layers=LAYERS), **fields), 0)


def image_check_with(**fields: Any) -> Artifact:
    return artifact_with(config=ImageDefaults(health_check=HealthCheck(kind="command", **fields)))


def job_with(**fields: Any) -> None:
    new = replace(NewJob(args=("a",)), **fields)
    validation.check_job(new, APP)
    specs.check_one_off(APP, None, new, [artifact_with(config=ImageDefaults(cmd=("a",)))])


def scale_web(count: int) -> None:
    validation.validate_scale(Scale(processes={"web": count}), process_with(), APP, {})


@pytest.mark.parametrize(
    ("check", "valid", "invalid"),
    [
        (validation.checked_id, ["a" * 64], ["a" * 65, "a/b"]),
        (parse_app_name, ["a" * 40], ["a" * 41, "1a", "a-"]),
        (lambda id: release_with(id=id), ["v1a"], ["v1", "a/b"]),
        (lambda id: artifact_with(id=id), ["a"], ["a/b"]),
        (lambda id: validation.validate_app(NewApp(id=id), 0), ["a"], ["a/b"]),
        (lambda n: validation.validate_app(NewApp(meta={str(i): "" for i in range(n)}), 0), [64], [65]),
        (lambda n: release_with(meta={"a": "", "k" * n: ""}), [256], [257]),
        (lambda n: artifact_with(meta={"a": "v" * n}), [4096], [4097]),
        (lambda size: validation.check_app_meta({"build.memory_bytes": str(size)}), [2**27], [2**27 - 1, "1G", ""]),
        (lambda name: validation.check_links([Link(hostname=name, port=1, service="a-web")]), ["a"], ["a b"]),
        (lambda name: validation.check_links([Link(hostname="a", port=1, service=name)]), ["a--db"], ["controller"]),
        (lambda name: validation.check_links([Link(hostname="a", port=1, variable=name)]), ["A_URL"], ["A-B"]),
        (lambda layers: artifact_with(layers=layers), [LAYERS], [(), (LayerRef(digest="sha256:1", size_bytes=1),)]),
        (lambda n: artifact_with(layers=(replace(LAYERS[0], size_bytes=n),)), [0], [-1]),
        (lambda name: artifact_with(config=ImageDefaults(stop_signal=name)), ["QUIT"], ["NONE"]),
        (lambda n: artifact_with(config=ImageDefaults(volumes=("/" * n,))), [4096], [4097]),
        (lambda n: image_check_with(interval_s=n), [1], [0.9]),
        (lambda n: image_check_with(start_timeout_s=n), [3600], [3601]),
        (lambda value: process_with(env={"A": value}), ["a" * (2**17 - 1)], ["é" * 2**16, "\0"]),
        (lambda n: release_with(processes={str(i): ProcessType() for i in range(n)}), [64], [65]),
        (lambda name: release_with(processes={name: ProcessType(initial_count=1)}), ["A" * 32], ["release", "a/b"]),
        (lambda n: process_with(initial_count=n), [0, 500], [-1, 501]),
        (lambda args: process_with(entrypoint=args, command=("a",)), [()], [("\0",)]),
        (lambda n: process_with(files=tuple(SecretFile(path=f"/{i}") for i in range(n))), [64], [65]),
        (lambda path: process_with(files=(SecretFile(path=path),)), ["/a"], ["/a/../b"]),
        (lambda n: process_with(files=(SecretFile(path="/a", content="a" * 1024 * n),)), [383], [384]),
        (lambda fields: process_with(**fields), [{}], [{"has_host_network": True}, {"grants": ("hostd",)}]),
        (lambda n: process_with(ports=(Port(number=n),)), [54999], [-1, 55000]),
        (lambda n: process_with(ports=(Port(target=n),)), [65535], [-1]),
        (scale_web, [0, 500], [-1, 501]),
        (lambda n: job_with(rows=n), [1, 65535], [0, 65536]),
        (lambda n: job_with(columns=n), [1, 65535], [0, 65536]),
        (lambda name: job_with(env={name: ""}), ["A"], ["A=B"]),
        (lambda args: job_with(args=args, artifact_ids=("a",)), [()], [("a", "\0")]),
        (lambda args: job_with(args=args, process_type="web"), [()], [("a",)]),
        (lambda ids: job_with(args=(), process_type="web", artifact_ids=ids), [()], [("a",)]),
        (lambda flag: job_with(args=(), process_type="web", inherits_env=flag), [True], [False]),
    ],
)
def test_limits_are_exact(check: Callable[[Any], object], valid: list[object], invalid: list[object]) -> None:
    for value in valid:
        check(value)
    for value in invalid:
        with pytest.raises(Invalid):
            check(value)


def test_malformed_ssh_keys_are_rejected_with_the_reason() -> None:
    def line(blob: bytes) -> str:
        return "ssh-rsa " + base64.b64encode(b"\0\0\0\7" + blob).decode()

    valid = line(b"ssh-rsa\0\0\0\1a")
    assert validation.parse_ssh_key(valid, 0).comment == ""
    for text, reason in (
        (line(b"ssh-rsa"), "corrupt"),
        (line(b"ssh-dss\0\0\0\1a"), "corrupt"),
        (line(b"ssh-rsa\0\0\0\2a"), "corrupt"),
        (line(bytes(4000)), "not an SSH"),
        (f"{valid}\n{valid}", "not an SSH"),
        (f"{valid} \x1b", "control"),
        (f"{valid}!", "base64"),
        (f"x{valid}", "unsupported"),
    ):
        with pytest.raises(Invalid, match=reason):
            validation.parse_ssh_key(text, 0)


def test_base_release_must_be_current_unless_the_request_is_a_repeat() -> None:
    validation.check_base_release(ReleaseRef(release_id="r", base_id="old"), APP)
    for base_id in ("", "old"):
        with pytest.raises(ReleaseOutdated):
            validation.check_base_release(ReleaseRef(release_id="new", base_id=base_id), APP)
