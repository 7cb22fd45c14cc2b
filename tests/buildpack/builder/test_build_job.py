"""The build job from its environment to its uploads, in process. A script and prepared layers stand in for buildah."""

from __future__ import annotations

import json
import tarfile
from contextlib import closing
from io import BytesIO
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import zstandard

from buildpack.builder import compile, context, version_files
from buildpack.builder.errors import BuildError
from buildpack.builder.packs.docker.buildah import open_buildah
from buildpack.builder.packs.docker.storage import BuildahStorage, LayerCacheDamaged, LayerPublisher
from controller.model.builds import COMPOSE_ARGS_VARIABLE, IMAGE_PORT_LABEL, build_variables
from controller.model.shared_layers import RuntimeRequest
from hostd.types.images import ImageDefaults
from tests.buildpack.builder.conftest import MemoryBlobServer, new_build
from tests.buildpack.builder.support import (
    BASE_ID,
    BASE_LAYER,
    IMAGE_ID,
    LAYER_FILES,
    OLD_ID,
    RunJob,
    mounted_image,
    write_storage,
)
from tests.buildpack.builder.support import disk as disk
from tests.buildpack.builder.support import run_job as run_job
from tests.rootfs.ociimages import sha256_digest
from tests.rootfs.tars import file, tar_of
from tests.support.build_tools import FakeBuildTools

CUSTOM_BUILDPACK = {
    "pack/bin/detect": "#!/bin/sh\necho noise; echo Custom",
    "pack/bin/compile": '#!/bin/sh\necho run >>"$2/runs"; cat "$2/runs" "$3/A" "$3/B" bin/data >"$1/built"',
    "pack/bin/release": "#!/bin/sh\necho 'default_process_types:\n  web: default\n  clock: tick'",
    "pack/bin/data": "!",
}


def decompress(blob: bytes) -> bytes:
    return zstandard.ZstdDecompressor().decompressobj().decompress(blob)


def test_custom_buildpack_gets_its_directories_and_the_procfile_overrides_its_defaults(
    run_job: RunJob, tools: FakeBuildTools, blob_server: MemoryBlobServer, job_environment: dict[str, str]
) -> None:
    job_environment["PLACEHOLDER_ENV"] = '{"A": "placeholder", "B": "2"}'
    context.write(tools.root / "cache/pack/runs", "of another stack")
    files = CUSTOM_BUILDPACK | {"Procfile": "web: mine", "Aptfile": "# tools\nfake-a=1.0 # pinned\n\nfake-b"}
    files |= {".slugignore": "*.psd", "a.psd": "", "b.tmp": ""}
    files = {f"api/{name}": text for name, text in files.items()} | {".slugignore": "*.tmp"}
    for _ in range(2):
        result = run_job(files, BUILDPACK_URL="pack", A="1", APP_BASE="api")
    assert result
    assert (result.buildpack, result.processes) == ("Custom", {"web": "mine", "clock": "tick"})
    paths = ("api", ".gitattributes", ".gitmodules", *version_files.FILE_NAMES)
    assert result.paths == tuple(f":(literal){name}" for name in paths)
    assert tools.take_commands() == ["debian-install runtime fake-a=1.0 fake-b"] * 2
    slug = blob_server.blobs["slug"]
    assert (result.digest, result.size_bytes) == (sha256_digest(slug), len(slug))
    with tarfile.open(fileobj=BytesIO(decompress(slug))) as tar:
        names = {"app/.hostd/start", "app/.hostd/processes/clock", "app/api/built"}
        assert {*names, "app/api/a.psd", "app/api/b.tmp"}.intersection(tar.getnames()) == names
    assert (tools.root / "build/api/built").read_text() == "run\nrun\n12!"
    assert "/api" in (tools.root / "build/.hostd/start").read_text()


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"pack/bin/compile": "#!/bin/sh\nexit 1"}, "The buildpack failed to compile the app\n !     See its output"),
        ({"pack/bin/compile": "#!/bin/sh\necho No space left on device; exit 1"}, "The build ran out of disk space"),
        ({"pack/bin/release": "#!/bin/sh\necho why >&2; exit 3"}, "bin/release failed (exit status 3)\n !     why"),
        ({"Aptfile": "--allow-unauthenticated"}, "is not a Debian package name"),
    ],
)
def test_failed_build_prints_its_cause(
    run_job: RunJob, capsys: pytest.CaptureFixture[str], files: dict[str, str], message: str
) -> None:
    assert run_job(CUSTOM_BUILDPACK | files, BUILDPACK_URL="pack", A="", B="") is None
    assert message in capsys.readouterr().out


@pytest.mark.parametrize("settings", [{"IS_REBUILD": "true"}, {"STACK_ID": "new"}])
def test_rebuild_or_new_stack_clears_the_cache(
    run_job: RunJob, tools: FakeBuildTools, job_environment: dict[str, str], settings: dict[str, str]
) -> None:
    assert run_job({"index.html": ""})
    names = ("debian/a", "static/.b", "apt/lists/a", "uv.toml", "other/a")
    files = [tools.root / "cache" / name for name in names]
    for path in files:
        context.write(path, "")
    job_environment |= settings
    assert run_job({"index.html": ""})
    assert not any(path.exists() for path in files)


def test_rails_build_takes_the_key_from_an_old_slug_and_leaves_it_out_of_the_new_one(
    run_job: RunJob, tools: FakeBuildTools, blob_server: MemoryBlobServer, job_environment: dict[str, str]
) -> None:
    tools.add(
        "bundle", 'mkdir -p "$GEM_HOME/cache/bundler/git/a"; echo secret-url >"$GEM_HOME/cache/bundler/git/a/config"'
    )
    tools.add("ruby")
    key, files = "5e" * 64, {"Gemfile": "", "bin/rails": ""}
    profile = f'export SECRET_KEY_BASE="${{SECRET_KEY_BASE:-{key}}}"\n'.encode()
    for path, expected in (("app/.profile.d/rails.sh", key), ("app/api/.profile.d/rails.sh", key), ("app/a", "")):
        layer = blob_server.blobs["sha256/old"] = zstandard.compress(tar_of(file(path, profile)))
        job_environment |= {"KEY_LAYER": f"old {len(layer)}", "BLOBSTORES": blob_server.url("").partition("/?")[0]}
        result = run_job(files)
        assert result
        assert (result.needs_secret_key, result.secret_key) == (True, expected)
        uploaded = b"".join(decompress(blob_server.blobs[name]) for name in blob_server.uploads[:-1])
        assert key.encode() not in uploaded
        assert b"secret-url" not in uploaded
    del blob_server.blobs["sha256/old"]
    assert run_job(files) is None


# Dockerfiles


@pytest.mark.usefixtures("disk")
def test_compose_build_uses_only_its_arguments(run_job: RunJob, tools: FakeBuildTools) -> None:
    files = {"Dockerfile": "FROM x\nARG A B\n", "Procfile": "release: migrate", ".slugignore": "Dockerfile"}
    settings = {"DOCKERFILE_PATH": "Dockerfile", COMPOSE_ARGS_VARIABLE: '{"A": "1"}'}
    assert build_variables(settings | {"B": "secret", "APP_BASE": "/shop"}) == settings
    result = run_job(files, B="placeholder", **settings)
    assert result
    assert result.processes == {"web": ""}
    assert [word for word in " ".join(tools.take_commands()).split() if "build-arg" in word] == ["--build-arg=A"]


@pytest.mark.usefixtures("disk")
def test_dockerfile_build_publishes_only_new_layers(
    run_job: RunJob, tools: FakeBuildTools, blob_server: MemoryBlobServer, job_environment: dict[str, str]
) -> None:
    text = "FROM x AS final\nARG A SOURCE_VERSION\nRUN --mount=type=secret,id=B b\nCOPY --chmod=g+w . .\nEXPOSE 8080\n"
    files = {"Dockerfile": text, "Dockerfile.dockerignore": "logs", "Aptfile": "ignored", "logs": ""}
    result = run_job(files, A="argument", B="secret", C="private", DOCKERFILE_TARGET="final")
    assert result
    assert (result.buildpack, result.processes, result.digest) == ("Dockerfile", {"web": ""}, "")
    assert result.image == ImageDefaults(
        cmd=("/server",),
        env={"HOME": "/srv", "PORT": "8080"},
        working_dir="/",
        user="7:8",
        exposed_ports=("80/tcp", "8080/tcp"),
        labels={IMAGE_PORT_LABEL: ""},
    )
    assert blob_server.uploads == ["layers--1", "result"]
    blob = blob_server.blobs["layers--1"]
    assert decompress(blob) == tar_of(file(*LAYER_FILES["upper"]))
    base, own = result.layers
    assert msgspec.to_builtins(base) == BASE_LAYER
    assert (own.digest, own.size_bytes, own.unpacked_max_bytes) == (sha256_digest(blob), len(blob), 2**20 + 2**14)
    assert (len(result.used_images), len(result.used_runtimes), result.released_runtimes) == (1, 1, frozenset())
    pull, build, *_, prune = tools.take_commands()
    assert (pull.split()[1], prune) == ("pull", f"buildah rmi --force {OLD_ID}")
    (work_dir,) = tools.root.glob("build-*")
    options = set(build.replace(f"/{work_dir.name}", "").split())
    assert options >= {"--file=/Dockerfile", "--build-arg=A", "--secret=id=B,src=/secret-0", "--pull=never"}
    assert options >= {"--isolation=chroot", "--build-context=hostd-chmod-672b77=/context-hostd-chmod-672b77"}
    assert (work_dir / "secret-0").read_text() == "secret"
    assert (work_dir / "context-hostd-chmod-672b77/files/Aptfile").stat().st_mode & 0o020
    assert not (work_dir / "context/logs").exists()
    assert not (tools.root / "cache/dockerfile/layers/unsynced").exists()

    job_environment["KNOWN_LAYERS"] = own.digest
    (tools.root / "cache/dockerfile/layers/store/overlay-layers/upper.tar-split.gz").unlink()  # An export would fail.
    assert run_job(files, A="argument", B="secret") == result
    assert blob_server.uploads == ["result"]
    assert [command.split()[1] for command in tools.take_commands()] == ["rmi"]


@pytest.mark.usefixtures("disk")
def test_failed_dockerfile_build_got_only_declared_variables(
    run_job: RunJob, tools: FakeBuildTools, capsys: pytest.CaptureFixture[str]
) -> None:
    tools.add("buildah", "[ $1 = pull ] || { echo 'Error: the reason'; exit 125; }")
    assert run_job({"Dockerfile": "FROM x\nARG A SOURCE_VERSION TMPDIR"}, A="1", B="2", TMPDIR="/elsewhere") is None
    assert "> Error: the reason" in capsys.readouterr().out
    variables = tools.environment("buildah")
    assert [variables.get(name) for name in ("A", "B", "SOURCE_VERSION", "RESULT_URL")] == ["1", None, "abc", None]
    assert variables["TMPDIR"] == "/cache/dockerfile/layers/tmp"


@pytest.mark.parametrize("event", ["killed", "rebooted", "full", "unusable", "corrupt"])
def test_layer_cache_survives_only_a_killed_build(
    run_job: RunJob, tools: FakeBuildTools, disk: SimpleNamespace, event: str
) -> None:
    cache = tools.root / "cache/dockerfile/layers"
    assert run_job({"Dockerfile": "FROM x\nRUN a"})
    for name in ("buildah-cache-0", "leftover"):
        (cache / "tmp" / name).touch()
    if event in ("killed", "unusable"):
        tools.add("sync", "exit 1", is_recorded=False)  # The marker remains, as it does after a kill.
        assert run_job({"Dockerfile": "FROM x\nRUN a"})
        tools.add("buildah", '[ "$1" != rm ]' if event == "unusable" else "")
    elif event == "rebooted":
        (cache / "unsynced").write_text("another boot")
    elif event == "full":
        disk.used += 1
    else:
        (cache / "store/overlay/upper/diff/server").write_text("garbage")
        assert run_job({"Dockerfile": "FROM x\nRUN a"}) is None
    assert run_job({"Dockerfile": "FROM x\nRUN a"})
    assert [path.name for path in (cache / "tmp").iterdir()] == (["buildah-cache-0"] if event == "killed" else [])


@pytest.mark.usefixtures("disk")
def test_build_asks_for_its_base_images_and_then_for_buildah(
    run_job: RunJob, tools: FakeBuildTools, job_environment: dict[str, str]
) -> None:
    def required(*images: dict[str, object]) -> object:
        job_environment["SHARED_LAYERS"] = json.dumps({"images": images})
        result = run_job({"Dockerfile": f"FROM {private}\nCOPY --from={public} a b\n"})
        assert result
        assert not result.layers
        return result.required_images or result.required_runtime

    private, public = "private.test/base:1", "public.test/tool:1"
    Path(job_environment["REGISTRIES_FILE"]).write_text('[{"host": "private.test", "username": "me"}]')
    assert required() == (private, public)
    unchecked = [mounted_image(tools, reference, is_requested=False) for reference in (private, public)]
    tools.add("skopeo", "printf manifest")
    assert required(*unchecked) == (private,)
    tools.add("skopeo", "printf newer")
    assert required(*unchecked) == (private, public)
    pulled = [mounted_image(tools, reference, is_requested=True) for reference in (private, public)]
    assert required(*pulled) == RuntimeRequest(name="buildah", versions=("1.43",))


def test_build_reports_its_process_types_and_enforces_its_size_limits(
    run_job: RunJob, tools: FakeBuildTools, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_job({"index.html": "", "Procfile": "nightly: 0 3 * * * report\nworker: work"})
    text = capsys.readouterr().out
    assert "-----> Process worker: " in text
    assert "-----> Process web: " in text
    assert ("cron add nightly" in text, "cron add worker" in text) == (True, False)
    (tools.root / "cache/large").write_bytes(b"x" * 10_000)
    monkeypatch.setattr(compile, "CACHE_MAX_BYTES", 10)
    monkeypatch.setattr("buildpack.builder.slug.MAX_BYTES", 10)
    assert (
        run_job(
            {"pack/bin/detect": '#!/bin/sh\n[ -d "$HOME" ]', "pack/bin/compile": "#!/bin/sh", "Procfile": "a: b"},
            BUILDPACK_URL="/pack",
        )
        is None
    )
    text = capsys.readouterr().out
    assert "> pack app detected" in text
    assert "the limit is 10B" in text
    assert not (tools.root / "cache/large").exists()


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("echo No space left >&2; exit 2", "The builder's disk is full"),
        ("echo Wrote only 1 of 2 bytes >&2; exit 2", "The builder's disk is full"),
        ('[ "$1" = -x ] && exec /bin/tar "$@"; cat >/dev/null; exit 2', "Failed to write the slug"),
    ],
)
def test_failure_of_tar_fails_the_build(
    run_job: RunJob, tools: FakeBuildTools, capsys: pytest.CaptureFixture[str], script: str, message: str
) -> None:
    tools.add("tar", script)
    assert run_job({"index.html": ""}) is None
    assert message in capsys.readouterr().out


def test_failed_compression_is_not_taken_for_a_slug_or_a_layer(run_job: RunJob, tools: FakeBuildTools) -> None:
    tools.add("zstd", "cat >/dev/null; exit 1")
    assert run_job({"index.html": ""}) is None
    write_storage(tools.root)
    storage = BuildahStorage(tools.root)
    with pytest.raises(BuildError, match="Failed to compress"):
        storage.export("upper", tools.root / "out")
    (storage.layer_dir("upper") / "server").unlink()
    with pytest.raises(LayerCacheDamaged):
        storage.export("upper", tools.root / "out")


@pytest.mark.usefixtures("run_job")
def test_layers_of_successive_checkpoints_are_published_once(tmp_path: Path, blob_server: MemoryBlobServer) -> None:
    write_storage(tmp_path)
    with closing(LayerPublisher(tmp_path, {}, tmp_path)) as publisher:
        for id in (BASE_ID, IMAGE_ID, IMAGE_ID):
            publisher.add(id)
        assert len(publisher.finish()) == 2
    blobs = [decompress(blob_server.blobs[name]) for name in blob_server.uploads]
    assert blobs == [tar_of(file(*member)) for member in LAYER_FILES.values()]


@pytest.mark.usefixtures("disk")
def test_debians_buildah_is_the_fallback_and_the_cache_is_synced(
    tools: FakeBuildTools, job_environment: dict[str, str]
) -> None:
    job_environment["PATH"] = tools.path
    tools.add("pull-runtime", "exit 1")
    tools.add("sync")
    with open_buildah(new_build(tools, {}), tools.root) as buildah:
        assert "/usr/bin/buildah" in buildah.command
        assert Path(buildah.environment["CONTAINERS_HELPER_BINARY_DIR"], "netavark").exists()
        assert (tools.root / "home/.config/containers/policy.json").is_file()
    assert tools.take_commands()[1:] == [
        "debian-install build buildah",
        "sync /cache/layers/unsynced /cache/layers",
        "sync --file-system /cache",
    ]


@pytest.mark.parametrize(("token", "user", "name"), [("me:t", "me", "Dockerfile"), ("t", "x-access-token", "other")])
def test_fetch_job_finds_a_dockerfile_and_refuses_lfs_pointers(
    tools: FakeBuildTools,
    blob_server: MemoryBlobServer,
    job_environment: dict[str, str],
    token: str,
    user: str,
    name: str,
) -> None:
    job_environment |= {"FETCH_URL": "https://a.test:1/b", "FETCH_BRANCH": "main", "FETCH_TOKEN": token}
    job_environment |= {"ARCHIVE_URL": blob_server.url("archive"), "RESULT_URL": blob_server.url("result")}
    job_environment |= {"PATH": tools.path, "WORK_DIR": str(tools.root)}
    remote = new_build(tools, {".git/HEAD": "abc\n", f"api/{name}": "", ".gitattributes": "big filter=lfs"}).app
    tools.add("git", f'[ "$1" != checkout ] || cp -r {remote}/. .')
    assert compile.main() == 0
    result = {"commit": "abc", "commit_log": "", "has_dockerfile": name == "Dockerfile"}
    assert json.loads(blob_server.blobs["result"]) == result
    expected = {"FETCH_USER": user, "FETCH_TOKEN": "t", "GIT_ALLOW_PROTOCOL": "http:https"}
    assert tools.environment("git").items() >= expected.items()
    assert {"url.https://a.test:1/.insteadOf", "git@a.test:"} <= set(tools.environment("git").values())
    (remote / "big").write_text(f"version https://git-lfs.github.com/spec/v1\noid sha256:{IMAGE_ID}\nsize 1\n")
    assert (compile.main(), blob_server.uploads) == (1, ["archive", "result"])
