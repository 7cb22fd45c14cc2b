from __future__ import annotations

import os
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from buildpack.builder import compile, context, detect, procfile, slug, source
from buildpack.builder.errors import BuildError
from tests.buildpack.builder.conftest import MemoryBlobServer, new_build
from tests.support.build_tools import FakeBuildTools
from tests.support.disks import mount_small_disk


def _task(directory: Path, **environment: str) -> compile.BuildTask:
    urls = dict.fromkeys(("SOURCE_URL", "SLUG_URL", "RESULT_URL"), "http://127.0.0.1:1/x")
    directories = {
        "BUILD_DIR": str(directory / "app"),
        "CACHE_DIR": str(directory / "cache"),
        "WORK_DIR": str(directory),
    }
    return compile.BuildTask.read(
        {"APP_NAME": "x", "SLUG_UNPACKED_MAX_BYTES": "1000000", **urls, **directories, **environment}
    )


def test_tools_inherit_only_proxies_and_ca_bundle(tmp_path: Path) -> None:
    job_environment = {
        "PATH": "/bin",
        "https_proxy": "http://p",
        "NO_PROXY": "x",
        "SLUG_URL": "secret",
        "PYTHONPATH": "/platform",
    }
    variables = compile.tool_environment(_task(tmp_path), job_environment)
    assert variables["https_proxy"] == "http://p"
    assert variables["NO_PROXY"] == "x"
    assert variables["HOME"] != str(tmp_path / "app")
    assert "PYTHONPATH" not in variables
    assert "secret" not in variables.values()
    assert ("PIP_CERT" in variables) == compile.CA_BUNDLE.exists()
    task = _task(tmp_path, APP_ENV='{"GIT_ASKPASS": "/app/ask"}')
    assert compile.tool_environment(task, job_environment)["GIT_ASKPASS"] == "/app/ask"


def test_buildpacks_get_heroku_stack_variables(tmp_path: Path) -> None:
    variables = compile.tool_environment(_task(tmp_path, SOURCE_VERSION="abc"), {})
    assert (variables["STACK"], variables["SOURCE_VERSION"], variables["REQUEST_ID"]) == ("heroku-24", "abc", "abc")


class _UnauthorizedHandler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(401)
        self.send_header("WWW-Authenticate", "Basic")
        self.end_headers()


def test_rejected_token_is_not_printed(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    environment = compile.tool_environment(_task(tmp_path), {"PATH": os.environ["PATH"]})
    with HTTPServer(("127.0.0.1", 0), _UnauthorizedHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://TOKEN@127.0.0.1:{server.server_port}/buildpack"
        with pytest.raises(BuildError, match="failed to clone"):
            detect.select_buildpack(tmp_path, tmp_path, url, environment)
        server.shutdown()
    stdout = capfd.readouterr().out
    assert "Authentication failed" in stdout
    assert "TOKEN" not in stdout


def test_env_dir_omits_variables_that_affect_tools(tmp_path: Path) -> None:
    names = [
        "A",
        "LDAP_URL",
        "PYTHON_ENV",
        "PATH",
        "LD_PRELOAD",
        "PYTHONPATH",
        "GIT_DIR",
        "HOME",
        "../x",
        "a b",
        "BASH_ENV",
    ]
    compile.write_env_dir(tmp_path / "env", dict.fromkeys(names, "line\nline"))
    assert sorted(os.listdir(tmp_path / "env")) == ["A", "LDAP_URL", "PYTHON_ENV"]
    assert (tmp_path / "env" / "A").read_text() == "line\nline"


@pytest.mark.parametrize(
    ("text", "types"),
    [
        ("", {}),
        (
            "---\naddons: []\ndefault_process_types:\n  web: bin/run -x 1\n  w: 'it''s'\n",
            {"web": "bin/run -x 1", "w": "it's"},
        ),
        ('default_process_types:\n    web: "say \\"hi\\""\nconfig_vars:\n    web: no\n', {"web": 'say "hi"'}),
        ("default_process_types: {}\n", {}),
        ("# c\ndefault_process_types:\n  # c\n\n  a: true\n  b: 010\n", {"a": "true", "b": "010"}),
        ("default_process_types:\naddons:\n", {}),
        ("default_process_types: null\n", {}),
        ("default_process_types:\r\n  web: a\r\n\r\n  worker: b\r\n", {"web": "a", "worker": "b"}),
        ("default_process_types:\n  web: a\n    b\n  w: |\n    c\n", {"web": "a b", "w": "c"}),
        ("Releasing: now: [\n---\nconfig_vars:\n  A: %b: c\ndefault_process_types:\n\tweb: a\ndone\n", {"web": "a"}),
    ],
)
def test_default_types_are_parsed_from_release_output(text: str, types: dict[str, str]) -> None:
    assert compile.parse_default_process_types(text) == types


def test_procfile_is_optional_but_must_be_a_file(tmp_path: Path) -> None:
    assert procfile.read(tmp_path) == {}
    (tmp_path / "Procfile").mkdir()
    with pytest.raises(BuildError, match="Failed to read"):
        procfile.read(tmp_path)


def test_oversized_cache_is_cleared(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "npm").mkdir()
    (tmp_path / "npm" / "x").write_bytes(b"x" * 100_000)
    compile.limit_cache_size(tmp_path)
    assert (tmp_path / "npm" / "x").exists()
    monkeypatch.setattr(compile, "CACHE_MAX_BYTES", 10_000)
    compile.limit_cache_size(tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_disk_usage_counts_hard_links_once(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(b"x" * 100_000)
    usage_bytes = slug.disk_usage_bytes(tmp_path)
    (tmp_path / "b").hardlink_to(tmp_path / "a")
    assert slug.disk_usage_bytes(tmp_path) == usage_bytes >= 100_000


@pytest.mark.needs_root
def test_cache_above_half_of_its_volume_is_cleared(tmp_path: Path) -> None:
    with mount_small_disk(tmp_path) as cache:
        compile.clear_cache_of_other_stack(cache, "trixie")
        (cache / "x").write_bytes(b"x" * 200_000)
        compile.limit_cache_size(cache)
        assert (cache / "x").exists()
        (cache / "y").write_bytes(b"x" * 200_000)
        compile.limit_cache_size(cache)
        assert os.listdir(cache) == [".stack"]


def test_cache_is_cleared_once_when_stack_changes(tmp_path: Path) -> None:
    (tmp_path / "python").mkdir()
    (tmp_path / "python" / "wheel").touch()
    compile.clear_cache_of_other_stack(tmp_path, "trixie")
    assert not (tmp_path / "python").exists()
    (tmp_path / "python").mkdir()
    compile.clear_cache_of_other_stack(tmp_path, "trixie")
    assert (tmp_path / "python").exists()
    compile.clear_cache_of_other_stack(tmp_path, "forky")
    assert not (tmp_path / "python").exists()


def test_slugignore_removes_matches_only_inside_app(tmp_path: Path) -> None:
    app = tmp_path / "app"
    for name in ("docs/a.md", "src/docs/b.md", "keep.py", "notes.psd", "tests/x"):
        (app / name).parent.mkdir(parents=True, exist_ok=True)
        (app / name).touch()
    (tmp_path / "outside").touch()
    (app / ".slugignore").write_text("# c\n/docs\n*.psd\ntests\n../outside\n")
    source.apply_slugignore(app)
    remaining = sorted(str(path.relative_to(app)) for path in app.rglob("*") if path.is_file())
    assert remaining == [".slugignore", "keep.py", "src/docs/b.md"]
    assert (tmp_path / "outside").exists()


def test_unreachable_blob_store_is_reported(tmp_path: Path) -> None:
    with pytest.raises(BuildError, match="the blob store is unreachable"):
        source.unpack(_task(tmp_path).source_url, tmp_path / "app")


def test_only_pointer_files_are_fetched_from_the_first_complete_copy(
    tools: FakeBuildTools, blob_server: MemoryBlobServer
) -> None:
    id = "a" * 64
    pointer = f"version https://git-lfs.github.com/spec/v1\noid sha256:{id}\nsize 4\n"
    app = new_build(tools, {"a/big": pointer, "README": f"{pointer}is an example", ".gitattributes": "* text"}).app
    (app / "link").symlink_to("a/big")
    assert source.find_lfs_pointers(app) == {}
    (app / "a/.gitattributes").write_text("big filter=lfs")
    pointers = source.find_lfs_pointers(app)
    assert pointers == {app / "a/big": (id, 4)}
    blob_server.blobs |= {f"short/sha256/{id}": b"da", f"complete/sha256/{id}": b"data"}
    urls = [blob_server.url(name).partition("?")[0] for name in ("empty", "short", "complete", "short")]
    source.fetch_lfs_objects(pointers, urls, "ticket")
    assert (app / "a/big").read_text() == "data"
    for names, listing in (("abc", "a, b, c"), ("abcde", "a, b, c and 2 more")):
        new_build(tools, dict.fromkeys(names, ""))
        with pytest.raises(BuildError, match=f"missing for {listing}$"):
            source.fetch_lfs_objects({app / name: (id, 4) for name in names}, [], "ticket")


def test_slugignore_skips_blank_lines_and_comments_and_does_not_follow_a_link(tools: FakeBuildTools) -> None:
    app = new_build(tools, {".slugignore": "\n/\n#a\n link/ \n*.log", "#a": "", "d/kept": "", "d/a.log": ""}).app
    (app / "link").symlink_to("d")
    source.apply_slugignore(app)
    assert {path.name for path in app.rglob("*")} == {".slugignore", "#a", "d", "kept"}
    (app / "d/.hostd").symlink_to("missing")
    with pytest.raises(BuildError, match="APP_BASE"):
        source.check_subdirectory(app, "d")


def test_new_cache_volume_is_not_cleared_and_a_link_is_not_followed(tmp_path: Path) -> None:
    (cache := tmp_path / "cache").mkdir()
    (cache / "lost+found").mkdir()
    compile.clear_cache_of_other_stack(cache, "old")
    assert (cache / "lost+found").exists()
    context.write(tmp_path / "outside/file", "")
    (cache / "link").symlink_to(tmp_path / "outside")
    compile.clear_cache_of_other_stack(cache, "new")
    assert (os.listdir(cache), os.listdir(tmp_path / "outside")) == ([".stack"], ["file"])


@pytest.mark.parametrize(
    "entry",
    [
        *("web: a: secret", "web: 'secret", "- secret", "web: [secret]", 'web: "a\\nb: secret"', "web: " + "[" * 2000),
        *(f'web: "\\U{code_point:08X}"' for code_point in (sys.maxunicode + 1, 2**32 - 1)),
    ],
    ids=lambda entry: entry[:20],
)
def test_invalid_default_types_are_refused_and_not_quoted(entry: str) -> None:
    with pytest.raises(BuildError, match="invalid default_process_types") as caught:
        compile.parse_default_process_types(f"default_process_types:\n  {entry}\n")
    assert "secret" not in str(caught.value)


def test_build_variables_override_the_apps_and_port_is_omitted(tmp_path: Path) -> None:
    compile.write_env_dir(tmp_path, dict.fromkeys(("A", "B", "C", "PORT"), "app"))
    ctx = context.BuildContext(tmp_path, tmp_path, context.read_env_dir(tmp_path), {"B": "build", "C": "build"})
    assert ctx.with_app_env(C="step").environment == {"A": "app", "B": "build", "C": "step"}
    assert ctx.with_env(C="step").environment == {"B": "build", "C": "step"}
