from __future__ import annotations

import os
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from buildpack.builder import compile, detect, procfile, slug, source
from buildpack.builder.errors import BuildRefused
from tests.hostd.disk import on_small_disk


def _task(folder: Path, **environment: str) -> compile.Task:
    urls = dict.fromkeys(("SOURCE_URL", "SLUG_URL", "RESULT_URL"), "http://127.0.0.1:1/x")
    folders = {"BUILD_DIR": str(folder / "app"), "CACHE_DIR": str(folder / "cache"), "WORK_DIR": str(folder)}
    return compile.Task.read({"APP_NAME": "x", "SLUG_UNPACKED_BYTES_MAX": "1000000", **urls, **folders, **environment})


def test_tools_see_proxies_and_the_ca_bundle_but_nothing_else_of_the_builder(tmp_path: Path) -> None:
    outer = {"PATH": "/bin", "https_proxy": "http://p", "NO_PROXY": "x", "SLUG_URL": "secret", "PYTHONPATH": "/ours"}
    seen = compile.tool_environment(_task(tmp_path), outer)
    assert seen["https_proxy"] == "http://p"
    assert seen["NO_PROXY"] == "x"
    assert seen["HOME"] != str(tmp_path / "app")
    assert "PYTHONPATH" not in seen
    assert "secret" not in seen.values()
    assert ("PIP_CERT" in seen) == compile.CA_BUNDLE.exists()
    task = _task(tmp_path, APP_ENV='{"GIT_ASKPASS": "/app/ask"}')
    assert compile.tool_environment(task, outer)["GIT_ASKPASS"] == "/app/ask"


def test_buildpacks_see_a_stack_that_they_know(tmp_path: Path) -> None:
    seen = compile.tool_environment(_task(tmp_path, SOURCE_VERSION="abc"), {})
    assert (seen["STACK"], seen["SOURCE_VERSION"], seen["REQUEST_ID"]) == ("heroku-24", "abc", "abc")


class _Locked(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(401)
        self.send_header("WWW-Authenticate", "Basic")
        self.end_headers()


def test_a_token_that_opens_no_repository_is_not_shown(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    environment = compile.tool_environment(_task(tmp_path), {"PATH": os.environ["PATH"]})
    with HTTPServer(("127.0.0.1", 0), _Locked) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://TOKEN@127.0.0.1:{server.server_port}/buildpack"
        with pytest.raises(BuildRefused, match="cannot be cloned"):
            detect.choose(tmp_path, tmp_path, url, environment)
        server.shutdown()
    shown = capfd.readouterr().out
    assert "Authentication failed" in shown
    assert "TOKEN" not in shown


def test_the_apps_environment_becomes_files_without_what_bends_tools(tmp_path: Path) -> None:
    names = ["A", "DATABASE_URL", "PATH", "LD_PRELOAD", "PYTHONPATH", "GIT_DIR", "HOME", "../x", "a b", "BASH_ENV"]
    compile.write_env_dir(tmp_path / "env", dict.fromkeys(names, "line\nline"))
    assert sorted(os.listdir(tmp_path / "env")) == ["A", "DATABASE_URL"]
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
        ("# c\ndefault_process_types:\n  # c\n\n  a: b: c\n", {"a": "b: c"}),
    ],
)
def test_default_types_are_read_as_buildpacks_print_them(text: str, types: dict[str, str]) -> None:
    assert compile.default_types(text) == types


def test_a_procfile_that_is_no_file_is_refused_and_none_is_fine(tmp_path: Path) -> None:
    assert procfile.read(tmp_path) == {}
    (tmp_path / "Procfile").mkdir()
    with pytest.raises(BuildRefused, match="cannot be read"):
        procfile.read(tmp_path)


def test_a_cache_that_grew_too_large_is_emptied(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "npm").mkdir()
    (tmp_path / "npm" / "x").write_bytes(b"x" * 100_000)
    compile.bound_cache(tmp_path)
    assert (tmp_path / "npm" / "x").exists()
    monkeypatch.setattr(compile, "CACHE_BYTES_MAX", 10_000)
    compile.bound_cache(tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_a_file_with_two_names_takes_the_disk_once(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(b"x" * 100_000)
    once = slug.disk_use(tmp_path)
    (tmp_path / "b").hardlink_to(tmp_path / "a")
    assert slug.disk_use(tmp_path) == once >= 100_000


def test_a_cache_that_takes_half_of_its_volume_is_emptied(tmp_path: Path) -> None:
    with on_small_disk(tmp_path) as cache:
        (cache / "x").write_bytes(b"x" * 200_000)
        compile.bound_cache(cache)
        assert (cache / "x").exists()
        (cache / "y").write_bytes(b"x" * 200_000)
        compile.bound_cache(cache)
        assert list(cache.iterdir()) == []


def test_a_cache_of_another_stack_is_emptied_once(tmp_path: Path) -> None:
    (tmp_path / "python").mkdir()
    (tmp_path / "python" / "wheel").touch()
    compile.clear_foreign_cache(tmp_path, "trixie")
    assert not (tmp_path / "python").exists()
    (tmp_path / "python").mkdir()
    compile.clear_foreign_cache(tmp_path, "trixie")
    assert (tmp_path / "python").exists()
    compile.clear_foreign_cache(tmp_path, "forky")
    assert not (tmp_path / "python").exists()


def test_slugignore_leaves_files_out_and_nothing_outside(tmp_path: Path) -> None:
    app = tmp_path / "app"
    for name in ("docs/a.md", "src/docs/b.md", "keep.py", "notes.psd", "tests/x"):
        (app / name).parent.mkdir(parents=True, exist_ok=True)
        (app / name).touch()
    (tmp_path / "outside").touch()
    (app / ".slugignore").write_text("# c\n/docs\n*.psd\ntests\n../outside\n")
    source.drop_ignored(app)
    left = sorted(str(path.relative_to(app)) for path in app.rglob("*") if path.is_file())
    assert left == [".slugignore", "keep.py", "src/docs/b.md"]
    assert (tmp_path / "outside").exists()


def test_a_blob_store_that_is_away_is_said(tmp_path: Path) -> None:
    with pytest.raises(BuildRefused, match="the blob store cannot be reached"):
        source.unpack(_task(tmp_path).source_url, tmp_path / "app")
