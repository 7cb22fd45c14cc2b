"""Tests for pulling from a real registry and from a fake one that misbehaves."""

import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rootfs.errors import (
    AccessDenied,
    BlobMismatch,
    FetchFailed,
    ImageExists,
    ImageInvalid,
    ImageMissing,
    LayerInvalid,
    NameInvalid,
    OutOfSpace,
    RootfsError,
)
from rootfs.oci.credentials import CredentialsFile, RegistryCredentials
from rootfs.oci.pull import check_login, pull
from rootfs.oci.reference import is_loopback, local_name, parse
from rootfs.oci.skopeo import Skopeo
from rootfs.oci.store import ImageStore
from rootfs.types import StoredImage
from tests.rootfs.ociimages import (
    ARCHITECTURE,
    LAYER_ONE,
    LAYER_TWO,
    OCI_MEDIA_PREFIX,
    OTHER_ARCHITECTURE,
    ImageFiles,
    add_blob,
    encode_json,
    image,
    manifest,
    oci_layout,
    sha256_digest,
    write_layout,
)
from tests.rootfs.registries import (
    PASSWORD,
    USER,
    FakeImageRegistry,
    RegistryHandler,
    create_certificate,
    fake_registry,
    push,
    real_registry,
)
from tests.rootfs.tars import file, tar_of
from tests.support.build_tools import FakeBuildTools
from tests.support.waiting import wait_until

RANDOM_CONTENT = os.urandom(3_000_000)
IMAGE_FILES = image("plain")


@pytest.fixture
def store(tmp_path: Path) -> ImageStore:
    return ImageStore(tmp_path / "images")


@pytest.fixture
def server() -> Iterator[FakeImageRegistry]:
    with fake_registry(IMAGE_FILES) as registry:
        yield registry


def pull_image(store: ImageStore, registry: str, path: str = "app", **kwargs: Any) -> StoredImage:
    return pull(store, parse(f"{registry}/{path}"), is_insecure=True, **kwargs)


def has_only_complete_blobs(store: ImageStore) -> bool:
    blobs = list(store.blobs.iterdir()) if store.blobs.is_dir() else []
    return all(path.name == sha256_digest(path.read_bytes())[7:] for path in blobs)


# --- real registry


def test_image_is_pulled_from_a_real_registry_with_a_password(store: ImageStore, tmp_path: Path) -> None:
    write_layout(tmp_path / "layout", image())
    credentials = RegistryCredentials(USER, PASSWORD)
    with real_registry(tmp_path / "registry") as name:
        push(name, tmp_path / "layout", "team/app:1.2")
        push(name, tmp_path / "layout", "team/app:docker", "--format=v2s2")
        stored_image = pull_image(store, name, "team/app:1.2", credentials=credentials)
        assert (stored_image.name, stored_image.reference) == ("app-1.2", f"{name}/team/app:1.2")
        assert [layer.diff_id for layer in stored_image.layers] == [sha256_digest(LAYER_ONE), sha256_digest(LAYER_TWO)]
        assert store.image(stored_image.reference) == stored_image
        assert pull_image(store, name, "team/app:1.2", credentials=credentials) == stored_image
        by_digest = pull_image(
            store, name, f"team/app:ignored@{stored_image.digest}", credentials=credentials, name="x"
        )
        assert by_digest.digest == stored_image.digest
        docker_image = pull_image(store, name, "team/app:docker", credentials=credentials)
        assert [layer.diff_id for layer in docker_image.layers] == [sha256_digest(LAYER_ONE), sha256_digest(LAYER_TWO)]
        assert "docker" in docker_image.layers[0].media_type
        check_login(name, credentials, is_insecure=True)
        with pytest.raises(AccessDenied, match="authentication required"):
            pull_image(store, name, "team/app:1.2", name="y")
        for attempt in (
            lambda: pull_image(store, name, "team/app:1.2", name="y", credentials=RegistryCredentials(USER, "wrong")),
            lambda: check_login(name, RegistryCredentials(USER, "wrong"), is_insecure=True),
        ):
            with pytest.raises(AccessDenied) as raised:
                attempt()
            assert "wrong" not in str(raised.value)
        assert f"refused the login of {USER}" in str(raised.value)
        with pytest.raises(ImageMissing) as missing:
            pull_image(store, name, "team/app:nosuch", credentials=credentials)
        assert missing.value.hint == "check the image's name and tag"
        with pytest.raises(FetchFailed):  # The registry serves plain HTTP, which this pull does not allow.
            pull(store, parse(f"{name}/team/app:1.2"), name="y", credentials=credentials)


def test_tls_uses_the_hosts_trusted_cas(store: ImageStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    certificate, combined_pem = create_certificate(tmp_path)
    write_layout(tmp_path / "layout", image())
    with real_registry(tmp_path / "registry", certificate=combined_pem) as name:
        push(name, tmp_path / "layout", "app:1")
        reference, credentials = parse(f"{name}/app:1"), RegistryCredentials(USER, PASSWORD)
        with pytest.raises(FetchFailed, match=r"(?i)certificate"):
            pull(store, reference, credentials=credentials)
        monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
        assert pull(store, reference, credentials=credentials).name == "app-1"


# --- fake registry


def test_second_pull_fetches_only_the_manifest(store: ImageStore, server: FakeImageRegistry) -> None:
    stored_image = pull_image(store, server.name)
    assert stored_image.name == "app"
    server.requests.clear()
    assert pull_image(store, server.name) == stored_image
    assert not server.headers_of_requests("/blobs/")
    assert not list((store.path / "partial").iterdir())


def test_multi_platform_index_selects_this_platform(store: ImageStore) -> None:
    files: ImageFiles = {}
    native_entry = manifest(files) | {"platform": {"os": "linux", "architecture": ARCHITECTURE}}
    foreign_entry = manifest(files, (LAYER_ONE,), architecture=OTHER_ARCHITECTURE) | {
        "platform": {"os": "linux", "architecture": OTHER_ARCHITECTURE}
    }
    inner_index = add_blob(
        files,
        encode_json({"schemaVersion": 2, "manifests": [foreign_entry, native_entry]}),
        OCI_MEDIA_PREFIX + "index.v1+json",
    )
    with fake_registry(oci_layout(inner_index, files=files)) as server:
        assert pull_image(store, server.name).digest == native_entry["digest"]


def test_image_from_another_reference_replaces_a_name_only_on_request(
    store: ImageStore, server: FakeImageRegistry
) -> None:
    pull_image(store, server.name)
    with fake_registry(image("zstd")) as other_registry:
        with pytest.raises(ImageExists):
            pull_image(store, other_registry.name)
        assert pull_image(store, other_registry.name, may_replace=True).reference == f"{other_registry.name}/app:latest"


def large_image() -> dict[str, bytes]:
    files: dict[str, bytes] = {}
    return oci_layout(manifest(files, (tar_of(file("noise", RANDOM_CONTENT)),), "plain"), files=files)


def test_killed_pull_leaves_no_incomplete_blob(store: ImageStore, tmp_path: Path) -> None:
    with fake_registry(large_image()) as server:

        def trickle(request: RegistryHandler) -> bool:
            if "/blobs/" not in request.path:
                return False
            content = request.server.files[request.path.rpartition("/v2/app/")[2]]
            if len(content) < 1_000_000:
                return False
            request.reply(200, content[:1_000_000], Content_Length=str(len(content)))
            time.sleep(20)
            return True

        server.faults.append(trickle)
        script = (
            "import sys; "
            "from pathlib import Path; from rootfs.oci.store import ImageStore; from rootfs.oci.pull import pull;"
            " from rootfs.oci.reference import parse; "
            "pull(ImageStore(Path(sys.argv[1])), parse(sys.argv[2]), is_insecure=True)"
        )
        partial_dir = store.path / "partial"
        with subprocess.Popen([sys.executable, "-c", script, str(store.path), f"{server.name}/app"]) as puller:
            try:
                wait_until(
                    "part of the layer is downloaded",
                    lambda: (
                        partial_dir.is_dir()
                        and any(path.stat().st_size >= 900_000 for path in partial_dir.glob("*/image/*"))
                    ),
                )
            finally:
                puller.kill()
        assert store.images() == ()
        assert has_only_complete_blobs(store)
        assert store.remove_unused_blobs() >= 900_000
        server.faults.clear()
        assert pull_image(store, server.name).name == "app"


def _reply_fault(path_substring: str, status: int, content: bytes, **headers: str) -> Any:
    def fault(request: RegistryHandler) -> bool:
        if path_substring not in request.path:
            return False
        request.reply(status, content, **headers)
        return True

    return fault


def _send_endless_blob(request: RegistryHandler) -> bool:
    if "/blobs/" not in request.path:
        return False
    request.send_response(200)
    request.end_headers()
    try:
        while True:
            request.wfile.write(b"x" * 65536)
    except OSError:
        return True


FAULTS: dict[str, tuple[Any, type[RootfsError]]] = {
    "wrong blob": (_reply_fault("/blobs/", 200, b"something else"), RootfsError),
    "endless blob": (_send_endless_blob, RootfsError),
    "malformed manifest": (_reply_fault("/manifests/", 200, b"[]"), ImageInvalid),
    "schema 1": (_reply_fault("/manifests/", 200, b'{"schemaVersion":1,"fsLayers":[]}'), ImageInvalid),
    "forbidden": (_reply_fault("/v2/", 403, b""), AccessDenied),
}


@pytest.mark.parametrize("name", FAULTS)
def test_misbehaving_registry_fails_the_pull(store: ImageStore, server: FakeImageRegistry, name: str) -> None:
    fault, expected_error = FAULTS[name]
    server.faults.append(fault)
    with pytest.raises(expected_error):
        pull_image(store, server.name)
    assert store.images() == ()
    assert has_only_complete_blobs(store)
    assert not list((store.path / "partial").iterdir())


def test_silent_registry_times_out(store: ImageStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rootfs.oci.pull.STALL_TIMEOUT_S", 1)
    with socket.create_server(("127.0.0.1", 0)) as listener, pytest.raises(FetchFailed, match="no data arrived"):
        pull_image(store, f"127.0.0.1:{listener.getsockname()[1]}")


def test_manifest_must_match_the_requested_digest(store: ImageStore, server: FakeImageRegistry) -> None:
    server.files[f"manifests/{sha256_digest(b'other')}"] = server.files["manifests/latest"]
    with pytest.raises(BlobMismatch):
        pull_image(store, server.name, f"app@{sha256_digest(b'other')}")


def test_pulled_layers_are_validated(store: ImageStore) -> None:
    files: ImageFiles = {}
    layout = oci_layout(manifest(files, (tar_of(file("../outside", b"x")),)), files=files)
    with fake_registry(layout) as server, pytest.raises(LayerInvalid):
        pull_image(store, server.name)
    assert store.images() == ()


def test_error_names_the_unreachable_registry(store: ImageStore) -> None:
    with pytest.raises(FetchFailed, match=r"127\.0\.0\.1:1.*connection refused") as caught:
        pull_image(store, "127.0.0.1:1")
    assert "check the registry's address" in caught.value.hint


# --- authentication


def _require_auth(scheme: str, authorization: str) -> Any:
    def fault(request: RegistryHandler) -> bool:
        if request.path.startswith("/token") or request.headers.get("Authorization") == authorization:
            return False
        request.reply(401, b"", WWW_Authenticate=scheme)
        return True

    return fault


def test_password_is_exchanged_for_a_token(store: ImageStore, server: FakeImageRegistry) -> None:
    server.faults.append(_require_auth(f'Bearer realm="http://{server.name}/token",service="reg"', "Bearer t0ken"))
    server.faults.append(_reply_fault("/token", 200, b'{"token":"t0ken"}'))
    pull_image(store, server.name, credentials=RegistryCredentials("me", "secret"))
    token_request = server.headers_of_requests("/token")[0]
    assert token_request["Authorization"] == RegistryCredentials("me", "secret").basic_auth_header()
    authorizations = {headers.get("Authorization", "") for path, headers in server.requests if "/token" not in path}
    assert authorizations == {"", "Bearer t0ken"}


def test_password_is_never_sent_in_clear_text(
    store: ImageStore, server: FakeImageRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.faults.append(_require_auth('Basic realm="x"', RegistryCredentials("me", "secret").basic_auth_header()))
    monkeypatch.setattr("rootfs.oci.pull.is_loopback", lambda registry: False)
    monkeypatch.setenv("no_proxy", "*")
    with pytest.raises(AccessDenied, match="clear text"):
        pull_image(store, server.name, credentials=RegistryCredentials("me", "secret"))
    assert not [headers for _, headers in server.requests if "Authorization" in headers]


def test_credentials_file_is_private_and_validated(tmp_path: Path) -> None:
    path = tmp_path / "registries.json"
    credentials_file = CredentialsFile(path)
    assert credentials_file.get("a.test") is None
    credentials_file.set("a.test", RegistryCredentials("me", "s:cret"))
    credentials_file.set("b.test", RegistryCredentials("you", ""))
    assert path.stat().st_mode & 0o777 == 0o600
    assert credentials_file.get("a.test") == RegistryCredentials("me", "s:cret")
    assert "s:cret" not in repr(credentials_file.get("a.test"))
    assert b"s:cret" not in path.read_bytes()
    assert credentials_file.remove("b.test")
    assert not credentials_file.remove("b.test")
    path.chmod(0o640)
    with pytest.raises(AccessDenied, match="by other users"):
        credentials_file.get("a.test")
    path.chmod(0o600)
    for content in (b"[]", b'{"auths":{"a.test":{"auth":"!"}}}', b"\xff"):
        path.write_bytes(content)
        with pytest.raises(AccessDenied, match="malformed"):
            credentials_file.get("a.test")
    with pytest.raises(NameInvalid):
        credentials_file.set("a.test", RegistryCredentials("a:b", ""))


# --- references


@pytest.mark.parametrize(
    ("text", "expected_reference", "expected_name"),
    [
        ("app", "d.test/app:latest", "app"),
        ("team/app:1.2", "d.test/team/app:1.2", "app-1.2"),
        ("r.test/app", "r.test/app:latest", "app"),
        ("r.test:5000/a/b/app:V1", "r.test:5000/a/b/app:V1", "app-v1"),
        ("localhost/app", "localhost/app:latest", "app"),
        ("[::1]:5000/app", "[::1]:5000/app:latest", "app"),
        ("r.test/app@sha256:" + "a" * 64, "r.test/app@sha256:" + "a" * 64, "app"),
    ],
)
def test_reference_is_expanded_and_mapped_to_a_local_name(
    text: str, expected_reference: str, expected_name: str
) -> None:
    assert str(parse(text, "d.test")) == expected_reference
    assert local_name(text) == expected_name


@pytest.mark.parametrize(
    "text",
    [
        "",
        "/",
        "a/",
        "A",
        "a//b",
        "a:",
        "a:" + "x" * 200,
        "a@sha256:1",
        "a@",
        "r.test/../x",
        "a b",
        "docker://a",
        "dir:/etc",
        "oci-archive:/a.tar",
        "-x.test/a",
        "a" * 2000,
    ],
)
def test_invalid_reference_is_rejected(text: str) -> None:
    with pytest.raises(NameInvalid):
        parse(text, "d.test")


def test_short_name_needs_a_default_registry() -> None:
    with pytest.raises(NameInvalid) as raised:
        parse("app")
    assert "default_registry" in raised.value.hint


@pytest.mark.parametrize(
    ("registry", "expected"),
    [
        ("127.0.0.1:5000", True),
        ("localhost", True),
        ("[::1]:5000", True),
        ("10.0.0.1", False),
        ("localhost.a", False),
    ],
)
def test_loopback_registries_are_recognized(registry: str, expected: bool) -> None:
    assert is_loopback(registry) == expected


def test_first_component_is_a_registry_only_before_a_slash_and_names_are_limited() -> None:
    references = [parse(text, "d.test") for text in ("my.app:1", "a" * 255, "host:1/a")]
    assert [(entry.registry, entry.has_explicit_registry) for entry in references] == [
        ("d.test", False),
        ("d.test", False),
        ("host:1", True),
    ]
    for text, reason in (("a" * 256, "invalid image name"), ("a" * 1025, "longer than"), ("https://a/b", "not a URL")):
        with pytest.raises(NameInvalid, match=reason):
            parse(text, "d.test")


def test_login_needs_a_user_and_a_secure_connection(tmp_path: Path) -> None:
    credentials_file, credentials = CredentialsFile(tmp_path / "new/auth.json"), RegistryCredentials("me", "secret")
    credentials_file.set("a.test", credentials)
    with pytest.raises(NameInvalid):
        credentials_file.set("a.test", RegistryCredentials("", "secret"))
    with pytest.raises(AccessDenied, match="clear text"):
        check_login("a.test", credentials, is_insecure=True)


def test_password_for_a_remote_registry_is_passed_on_stdin_with_tls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tools = FakeBuildTools(tmp_path)
    tools.add("skopeo", '[ "$(cat)" = sesame ]')
    monkeypatch.setenv("PATH", tools.path)
    check_login("a.test", RegistryCredentials("me", "sesame"), is_insecure=False)
    assert tools.take_commands()[0].endswith("auth.json --username=me --password-stdin -- a.test")


@pytest.mark.parametrize(
    ("stderr", "error", "message", "hint"),
    [
        ("", FetchFailed, "skopeo exited with status 3", ""),
        ('noise\nlevel=fatal msg="get \\"/a?signature=1\\" failed"', FetchFailed, 'get "/a" failed', ""),
        ("No space left", OutOfSpace, "No space left", "disk space"),
        ("toomanyrequests", FetchFailed, "toomanyrequests", "`login a.test -u USER`"),
    ],
)
def test_skopeos_last_message_selects_the_error(
    tmp_path: Path, stderr: str, error: type[RootfsError], message: str, hint: str
) -> None:
    tools = FakeBuildTools(tmp_path)
    tools.add("skopeo", f"printf %s '{stderr}' >&2; exit 3")
    with pytest.raises(error) as caught:
        Skopeo(environment={"PATH": tools.path}, login_command="login", tls_hint="").manifest(parse("a.test/b:1"))
    assert str(caught.value) == f"cannot pull a.test/b:1: {message}"
    assert hint in caught.value.hint
