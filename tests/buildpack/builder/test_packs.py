from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import zipfile
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path

import pytest

from buildpack.builder import context, debian, detect
from buildpack.builder.errors import BuildError
from buildpack.builder.image import web_port
from buildpack.builder.packs import java, nodejs, python, pythondeps, ruby, rust, static
from buildpack.builder.packs.node import runtime, workspace
from buildpack.builder.packs.node.manager import (
    MODERN_YARN,
    PackageManager,
    ensure_package_manager,
    environment,
    requested_manager,
)
from buildpack.builder.packs.node.runtime import NodeRuntime
from buildpack.builder.shared import MountedRuntime, RuntimeSpec, SharedLayers
from tests.buildpack.builder.conftest import new_build
from tests.support import machine
from tests.support.build_tools import FakeBuildTools


@pytest.mark.parametrize(
    ("version", "specifier", "expected"),
    [
        ("3.11.2", "3", True),
        ("3.11.2", "3.11", True),
        ("3.11.2", "3.1", False),
        ("3.11.2", "3.11.2", True),
        ("3.11.2", "3.11.3", False),
        ("3.11.2", ">=3.10,<4", True),
        ("3.11.2", ">=3.12", False),
        ("3.11.0", ">3.11", False),
        ("3.11.2", "~=3.10", True),
        ("3.11.2", "~=3.11.0", True),
        ("3.12.0", "~=3.11.0", False),
        ("3.11.2", "==3.11.*", True),
        ("3.11.2", "!=3.11.*", False),
        ("3.11.2", "==3.11", False),
        ("3.11.2", "<=3.11.2, !=3.11.1", True),
        ("3.11.2", "nonsense", False),
        ("3.11.2", "3.11.*", True),
        ("3.11.2", ">=3.11.0rc1", True),
        ("3.11.2", ">= 3.10, < 3.11", False),
    ],
)
def test_python_version_matches_pep_440_specifiers(version: str, specifier: str, expected: bool) -> None:
    assert python.satisfies(version, specifier) is expected


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        (".python-version", "# pyenv\n3.12\n", "3.12"),
        (".python-version", "cpython-3.12.1", "3.12.1"),
        ("runtime.txt", "python-3.11.4\n", "3.11.4"),
        ("pyproject.toml", '[project]\nname = "x"\nrequires-python = ">=3.12"\n', ">=3.12"),
        ("pyproject.toml", "[tool.x]\n", ""),
        ("pyproject.toml", '[tool.poetry.dependencies]\npython = "^3.10"\n', ">=3.10,<4"),
        ("pyproject.toml", '[tool.poetry.dependencies]\npython = "~3.11"\n', "~=3.11.0"),
        ("pyproject.toml", '[tool.poetry.dependencies]\npython = "~3.11.2,!=3.11.4"\n', "~=3.11.2,!=3.11.4"),
        ("pyproject.toml", '[tool.poetry.dependencies]\npython = "*"\n', ""),
        ("Pipfile", '[requires]\npython_version = "3.12"\n', "3.12"),
        ("pylock.toml", 'lock-version = "1.0"\nrequires-python = ">=3.12"\n', ">=3.12"),
    ],
)
def test_python_version_is_read_from_each_supported_file(tmp_path: Path, name: str, text: str, expected: str) -> None:
    (tmp_path / name).write_text(text)
    assert python.requested_version(tmp_path) == (expected, name if expected else "")


@pytest.mark.parametrize(
    ("text", "directory", "expected"),
    [
        ('[project]\nname = "x"\n', "app", False),
        ('[project]\nname = "x"\n', "src", True),
        ('[build-system]\nrequires = ["hatchling"]\n', "app", True),
        ('[build-system]\nrequires = ["poetry-core"]\n[tool.poetry]\npackage-mode = false\n', "src", False),
        ("[tool.uv]\npackage = true\n", "app", True),
        ("[tool.uv]\npackage = false\n[build-system]\n", "src", False),
    ],
)
def test_is_package_follows_project_metadata(tmp_path: Path, text: str, directory: str, expected: bool) -> None:
    (tmp_path / directory).mkdir()
    (tmp_path / "pyproject.toml").write_text(text)
    assert pythondeps.is_package(tmp_path) is expected


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"pyproject.toml": "[tool.ruff]"}, []),
        ({"pyproject.toml": "[tool.ruff]", "setup.py": ""}, ["setup.py"]),
        ({"pyproject.toml": "[tool.poetry]"}, ["pyproject.toml"]),
        ({"pyproject.toml": "[project]", "requirements.txt": ""}, ["requirements.txt", "pyproject.toml"]),
        (
            {"pyproject.toml": "[project]", "requirements.txt": "", "poetry.lock": "", "uv.lock": ""},
            ["uv.lock", "poetry.lock", "requirements.txt", "pyproject.toml"],
        ),
    ],
)
def test_python_prefers_lock_files_and_ignores_tool_settings(
    tmp_path: Path, files: dict[str, str], expected: list[str]
) -> None:
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    assert pythondeps.dependency_files(tmp_path) == expected


@pytest.mark.parametrize(
    ("files", "servers", "web"),
    [
        ({"manage.py": "", "site1/wsgi.py": ""}, "gunicorn", "gunicorn site1.wsgi"),
        ({"manage.py": "", "a/wsgi.py": "", "b/wsgi.py": ""}, "gunicorn", None),
        ({"app.py": "app = Flask(__name__)"}, "gunicorn", "gunicorn --threads 8 app:app"),
        ({"main.py": "app: FastAPI = FastAPI()"}, "gunicorn uvicorn", "uvicorn main:app --host 0.0.0.0 --port $PORT"),
        ({"app/main.py": "app = FastAPI()"}, "uvicorn", "uvicorn app.main:app --host 0.0.0.0 --port $PORT"),
        ({"main.py": "if x:\n    app = 1\napp.x = 2\napp == 3"}, "gunicorn", None),
        ({"app.py": "app = Flask(__name__)"}, "", None),
        ({"app.py": "app = Flask(__name__)"}, "gunicorn streamlit", "gunicorn --threads 8 app:app"),
        (
            {"app.py": "import streamlit as st\napp = graph.compile()"},
            "streamlit uvicorn",
            "streamlit run app.py --server.port $PORT --server.headless true",
        ),
        ({"app.py": "app = Flask(__name__)", "Procfile": "worker: python bot.py"}, "gunicorn", None),
        (
            {"app.py": "app = Flask(__name__)", "Procfile": "release: migrate"},
            "gunicorn uvicorn",
            "gunicorn --threads 8 app:app",
        ),
        (
            {"manage.py": "", "a/asgi.py": ""},
            "daphne",
            "daphne --proxy-headers --bind 0.0.0.0 --port $PORT a.asgi:application",
        ),
        ({"manage.py": "'b.settings'", "a/wsgi.py": "", "b/wsgi.py": ""}, "gunicorn", "gunicorn b.wsgi"),
        ({"src/manage.py": "", "src/a/wsgi.py": ""}, "gunicorn", "cd src && gunicorn a.wsgi"),
        ({"manage.py": "", "a/wsgi.py": "", "tool.py": "app = FastAPI()"}, "uvicorn", None),
        (
            {"Home.py": "import streamlit"},
            "streamlit",
            "streamlit run Home.py --server.port $PORT --server.headless true",
        ),
        (
            {"a.py": "import gradio\na.launch()"},
            "gradio",
            "GRADIO_SERVER_NAME=0.0.0.0 GRADIO_SERVER_PORT=$PORT python a.py",
        ),
        ({"run.py": "from shop import db, app"}, "gunicorn", "gunicorn --threads 8 run:app"),
        ({"blog.py": "site = flask.Flask('a')"}, "gunicorn", "gunicorn --threads 8 blog:site"),
        ({"app.py": "app = Dash()\nserver = app.server"}, "gunicorn", "gunicorn --threads 8 app:server"),
        (
            {"a/__init__.py": "def create_app(c=None):\n  Flask('a')"},
            "gunicorn",
            "gunicorn --threads 8 'a:create_app()'",
        ),
        ({"src/a/app.py": "app = Flask('a')"}, "gunicorn", "PYTHONPATH=$PYTHONPATH:src gunicorn --threads 8 a.app:app"),
        (dict.fromkeys(("tests/app.py", "$(id).py"), "app = Flask('a')"), "gunicorn", None),
    ],
)
def test_python_default_web_process_uses_installed_server(
    tmp_path: Path, files: dict[str, str], servers: str, web: str | None
) -> None:
    for name, text in (files | {f".hostd/python/bin/{server}": "" for server in servers.split()}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert python.release(tmp_path) == ({"web": web} if web else {})


@pytest.mark.parametrize(
    ("constraint", "expected"),
    [
        ("3.12", "3.12"),
        ("3.11.4", "3.11.4 3.11"),
        (">=3.10,<3.12", "3.11 3.10"),
        (">=3.14,<3.16", "3.14 3.15"),
        ("3.6", ""),
    ],
)
def test_python_versions_closest_to_the_stack_are_tried_first(constraint: str, expected: str) -> None:
    assert python.matching_versions(constraint, "3.13.5") == expected.split()


@pytest.mark.parametrize("text", ["", "pypy-3.9", "latest", "2.7.18"])
def test_invalid_python_version_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / ".python-version").write_text(text)
    with pytest.raises(BuildError, match=r"\.python-version"):
        python.requested_version(tmp_path)


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"package.json": '{"engines": {"node": " 20.x "}}', ".nvmrc": "18"}, "20.x"),
        ({"package.json": "{}", ".nvmrc": "v18.1.0\n"}, "18.1.0"),
        ({"package.json": "{}", ".nvmrc": "# c\n\n20"}, "20"),
        ({"package.json": "{}", ".node-version": "21"}, "21"),
        ({"package.json": "{}", ".nvmrc": "lts/*"}, ""),
        ({"package.json": '{"engines": "18"}'}, ""),
        ({"package.json": "{}"}, ""),
    ],
)
def test_node_range_is_read_from_each_supported_file(tmp_path: Path, files: dict[str, str], expected: str) -> None:
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    assert runtime.requested_range(tmp_path, nodejs.read_package(tmp_path)) == expected


def test_node_default_web_process_is_start_script_or_server_js(tmp_path: Path) -> None:
    package = tmp_path / "package.json"
    package.write_text("{}")
    assert nodejs.release(tmp_path) == {}
    (tmp_path / "server.js").touch()
    assert nodejs.release(tmp_path) == {"web": "node server.js"}
    package.write_text(json.dumps({"scripts": {"start": "x"}}))
    assert nodejs.release(tmp_path) == {"web": "npm start"}


def test_plain_start_script_runs_without_npm_but_with_its_variables(tmp_path: Path) -> None:
    package = {"name": "it's $mine", "version": "1.2.3", "scripts": {"start": "node dist/main.js"}}
    (tmp_path / "package.json").write_text(json.dumps(package))
    *variables, program, file = shlex.split(nodejs.release(tmp_path)["web"])
    assert (program, file) == ("node", "dist/main.js")
    assert {"npm_package_name=it's $mine", "npm_package_version=1.2.3"} <= set(variables)
    (tmp_path / ".npmrc").touch()
    assert nodejs.release(tmp_path) == {"web": "npm start"}


@pytest.mark.parametrize(
    "package",
    [
        {"scripts": {"start": "node a.js && node b.js"}},
        {"scripts": {"start": "node a.js $npm_config_port"}},
        {"scripts": {"start": "node a.js", "prestart": "node migrate.js"}},
        {"scripts": {"start": "node a.js"}, "config": {"color": "red"}},
    ],
)
def test_complex_start_script_runs_through_npm(tmp_path: Path, package: dict[str, object]) -> None:
    (tmp_path / "package.json").write_text(json.dumps(package))
    assert nodejs.release(tmp_path) == {"web": "npm start"}


@pytest.mark.parametrize(
    ("field", "files", "expected"),
    [
        (None, {}, PackageManager("npm", "npm")),
        (None, {"yarn.lock": "# yarn lockfile v1\n"}, PackageManager("yarn", "yarn", "1.x")),
        (None, {"yarn.lock": "#\n\n__metadata:\n  version: 6\n"}, PackageManager("yarn", MODERN_YARN, "3.x")),
        (None, {"yarn.lock": "__metadata:\n  version: 8\n"}, PackageManager("yarn", MODERN_YARN, "4.x")),
        (None, {"pnpm-lock.yaml": "lockfileVersion: 5.4\n"}, PackageManager("pnpm", "pnpm", "7.x")),
        (None, {"pnpm-lock.yaml": "lockfileVersion: '9.0'\n"}, PackageManager("pnpm", "pnpm", ">=9 <11")),
        (None, {"bun.lock": "{}"}, PackageManager("bun", "bun", "latest")),
        ("yarn@1.22.22", {}, PackageManager("yarn", "yarn", "1.22.22")),
        ("yarn@4.9.2", {"package-lock.json": "{}"}, PackageManager("yarn", MODERN_YARN, "4.9.2")),
        ("pnpm@9.1.0+sha256.ab12", {}, PackageManager("pnpm", "pnpm", "9.1.0", ("sha256", "ab12"))),
    ],
)
def test_package_manager_is_selected_by_package_json_or_lock_file(
    tmp_path: Path, field: str | None, files: dict[str, str], expected: PackageManager
) -> None:
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    assert requested_manager(tmp_path, {"packageManager": field} if field else {}) == expected


def test_yarn_path_selects_committed_yarn(tmp_path: Path) -> None:
    script = tmp_path / ".yarn" / "releases" / "yarn-4.1.0.cjs"
    script.parent.mkdir(parents=True)
    script.write_text("#!/bin/sh\necho committed\n")
    (tmp_path / ".yarnrc.yml").write_text('nodeLinker: pnp\nyarnPath: ".yarn/releases/yarn-4.1.0.cjs" # a comment\n')
    ctx = context.BuildContext(tmp_path, tmp_path, {}, {})
    node = NodeRuntime("22.1.0", tmp_path)
    assert ensure_package_manager(ctx, tmp_path, PackageManager("yarn", MODERN_YARN, "4.x"), node).is_modern_yarn
    assert subprocess.check_output([tmp_path / ".hostd/node/bin/yarn"], text=True) == "committed\n"
    script.unlink()
    with pytest.raises(BuildError, match=r"yarnPath points to yarn-4\.1\.0\.cjs, which does not exist"):
        ensure_package_manager(ctx, tmp_path, PackageManager("yarn", MODERN_YARN), node)


def test_modern_yarn_uses_host_proxy(tmp_path: Path) -> None:
    ctx = context.BuildContext(tmp_path, tmp_path, {}, {"https_proxy": "http://proxy:1", "NO_PROXY": "x"})
    variables = environment(PackageManager("yarn", MODERN_YARN), tmp_path, ctx)
    assert {name: value for name, value in variables.items() if "PROXY" in name} == {
        "YARN_HTTPS_PROXY": "http://proxy:1"
    }


@pytest.mark.parametrize("field", ["deno@2.1.0", "yarn", "yarn@latest", "pnpm@9.1.0+md5.12"])
def test_unsupported_package_manager_is_refused(tmp_path: Path, field: str) -> None:
    with pytest.raises(BuildError, match="not npm, yarn, pnpm or bun with a version"):
        requested_manager(tmp_path, {"packageManager": field})


def test_static_site_without_server_is_served_by_nginx(tmp_path: Path) -> None:
    (tmp_path / "public").mkdir()
    (tmp_path / "public" / "index.html").touch()
    assert nodejs.is_served_by_nginx(tmp_path, {}, None)
    assert not nodejs.is_served_by_nginx(tmp_path, {"start": "next start"}, None)  # the build produced no static site
    assert nodejs.is_served_by_nginx(tmp_path, {"start": "next start"}, tmp_path / "out")
    assert not nodejs.is_served_by_nginx(tmp_path, {"start": "node ."}, tmp_path / "out")
    (tmp_path / "Staticfile").touch()
    assert nodejs.is_served_by_nginx(tmp_path, {"start": "node ."}, None)


def test_two_lock_files_are_refused(tmp_path: Path) -> None:
    for name in ("package-lock.json", "yarn.lock"):
        (tmp_path / name).touch()
    with pytest.raises(BuildError, match=r"Multiple lock files found: package-lock\.json, yarn\.lock"):
        requested_manager(tmp_path, {})


@pytest.mark.parametrize(
    ("scripts", "expected"),
    [
        ({}, False),
        ({"start": "node ."}, True),
        ({"start": "vite"}, False),
        ({"start": "npx @11ty/eleventy@3 --serve"}, False),
        ({"start": "PORT=3000 react-scripts start"}, False),
        ({"start": "npm run dev", "dev": "ng serve"}, False),
        ({"start": "yarn serve", "serve": "node dist/server.js"}, True),
        ({"start": "serve -s build"}, True),
    ],
)
def test_development_server_does_not_count_as_server(tmp_path: Path, scripts: dict[str, str], expected: bool) -> None:
    assert nodejs.has_server(tmp_path, scripts) is expected


@pytest.mark.parametrize("text", ["[]", "{", "", "\xff"])
def test_invalid_package_json_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / "package.json").write_text(text, encoding="latin-1")
    with pytest.raises(BuildError, match=r"Failed to parse package\.json"):
        nodejs.read_package(tmp_path)


def test_static_site_is_detected_in_common_output_directory(tmp_path: Path) -> None:
    assert static.detect(tmp_path) is None
    (tmp_path / "public").mkdir()
    (tmp_path / "public" / "index.html").touch()
    assert static.detect(tmp_path) == "Static"
    assert static._document_root(tmp_path, "") == tmp_path / "public"


@pytest.mark.parametrize("text", ["root public", "nosuch: x", "root: x\n!!"])
def test_invalid_staticfile_line_is_reported(tmp_path: Path, text: str) -> None:
    (tmp_path / "Staticfile").write_text(text)
    with pytest.raises(BuildError, match=r"Staticfile line \d"):
        static.read_staticfile(tmp_path)


@pytest.mark.parametrize("root", ["../..", "/etc", "nosuch", "a;b"])
def test_static_root_must_be_inside_repository(tmp_path: Path, root: str) -> None:
    (tmp_path / "a;b").mkdir()
    with pytest.raises(BuildError, match="not a directory in this repository"):
        static._document_root(tmp_path, root)


def _select_buildpack(app: Path, work_dir: Path, url: str = "") -> detect.Detection:
    return detect.select_buildpack(app, work_dir, url, {"PATH": "/usr/bin:/bin"})


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("package.json", "Node.js"),
        ("requirements.txt", "Python"),
        ("pyproject.toml", "Python"),
        ("index.html", "Static"),
    ],
)
def test_buildpack_is_detected_from_root_files(tmp_path: Path, work_dir: Path, name: str, expected: str) -> None:
    (tmp_path / name).touch()
    assert _select_buildpack(tmp_path, work_dir).display_name == expected


def test_undetected_app_is_refused_with_supported_files(tmp_path: Path, work_dir: Path) -> None:
    with pytest.raises(BuildError, match="No default language could be detected") as caught:
        _select_buildpack(tmp_path, work_dir)
    assert "requirements.txt" in caught.value.hint


@pytest.mark.parametrize("url", ["../..", "/etc", "nosuch", "./empty"])
def test_invalid_buildpack_url_is_refused(tmp_path: Path, work_dir: Path, url: str) -> None:
    (tmp_path / "empty").mkdir()
    with pytest.raises(BuildError, match="BUILDPACK_URL"):
        _select_buildpack(tmp_path, work_dir, url)


def test_incompatible_custom_buildpack_is_refused(tmp_path: Path, work_dir: Path) -> None:
    for verb in ("detect", "compile"):
        path = tmp_path / "pack" / "bin" / verb
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("#!/bin/sh\nexit 1\n")
        path.chmod(0o755)
    with pytest.raises(BuildError, match="App not compatible with buildpack"):
        _select_buildpack(tmp_path, work_dir, "pack")


def test_buildpack_url_credentials_are_not_printed(tmp_path: Path, work_dir: Path) -> None:
    with pytest.raises(BuildError) as caught:
        _select_buildpack(tmp_path, work_dir, "http://user:secret@127.0.0.1:1/x.git#v1")
    assert "secret" not in caught.value.message + caught.value.hint
    assert "http://127.0.0.1:1/x.git" in caught.value.message


@pytest.mark.parametrize(
    ("files", "variables", "expected", "explanation"),
    [
        ("Dockerfile", {}, "Dockerfile", ""),
        ("Dockerfile Procfile index.html", {}, "Dockerfile", ""),
        ("Dockerfile Procfile", {}, "Dockerfile", ""),
        ("Dockerfile package.json", {}, "Dockerfile", "set BUILDPACK_URL=nodejs"),
        ("Dockerfile Procfile requirements.txt", {}, "Python", "set BUILDPACK_URL=dockerfile"),
        ("Dockerfile package.json", {"BUILDPACK_URL": "nodejs"}, "Node.js", "unset BUILDPACK_URL"),
        ("Procfile package.json", {"DOCKERFILE_PATH": "docker/web"}, "Dockerfile", "unset DOCKERFILE_PATH"),
    ],
)
def test_dockerfile_wins_unless_there_is_a_procfile(
    tmp_path: Path, files: str, variables: dict[str, str], expected: str, explanation: str
) -> None:
    for name in files.split():
        (tmp_path / name).write_text("web: a" if name == "Procfile" else "{}")
    detection = detect.choose_builder(context.BuildContext(tmp_path, tmp_path, variables, {}), tmp_path)
    assert (detection.display_name, detection.explanation.partition("flynn env ")[2]) == (expected, explanation)


@pytest.mark.parametrize(
    ("exposed_ports", "text", "port"),
    [
        (["80/tcp", "8080/tcp"], "FROM nginx\nexpose 8080", 8080),
        (["2019/tcp", "443/tcp", "80/tcp", "53/udp"], "FROM caddy", 80),
        (["80/tcp"], "FROM node AS dev\nEXPOSE 3000\nFROM nginx", 80),
        (["22/tcp", "3000/tcp"], "EXPOSE 22 3000", 3000),
        (["80/tcp", "443/tcp", "8080/tcp"], "ARG P=8080\nEXPOSE 443 ${P}", 8080),
        ([], "FROM scratch", None),
    ],
)
def test_web_port_is_chosen_from_exposed_ports(exposed_ports: list[str], text: str, port: int | None) -> None:
    assert web_port(exposed_ports, text) == port


@pytest.mark.parametrize(
    ("read_setting", "name", "text", "expected"),
    [
        (ruby.requested_version, "Gemfile.lock", "RUBY VERSION\n   ruby 3.2.2p53\n", "3.2.2"),
        (ruby.requested_version, "Gemfile", "ruby '~> 3.4'", "3.4"),
        (ruby.requested_version, "Gemfile", 'ruby ">= 2.7"', ruby.DEBIAN_SERIES),
        (ruby.requested_version, ".ruby-version", "ruby-3.4.1\n", "3.4.1"),
        (rust.requested_version, "rust-toolchain", "1.90.0\n", "1.90.0"),
        (rust.requested_version, "rust-toolchain.toml", '[toolchain]\nchannel = "stable"', "1"),
    ],
)
def test_heroku_configuration_files_are_read(
    read_setting: Callable[[Path], str], name: str, text: str, expected: str, tmp_path: Path
) -> None:
    (tmp_path / name).write_text(text)
    assert read_setting(tmp_path) == expected


@pytest.mark.parametrize(
    "jars",
    [
        ("build/libs/shop-all.jar", "build/libs/shop.jar"),
        ("target/shop.jar", "target/original-shop.jar"),
        ("app/build/libs/app.jar",),
    ],
)
def test_java_prefers_jar_with_dependencies(tmp_path: Path, jars: tuple[str, ...]) -> None:
    for name in jars:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        with zipfile.ZipFile(tmp_path / name, "w") as jar:
            jar.writestr("META-INF/MANIFEST.MF", "Main-Class: Shop\n")
    assert java.release(tmp_path)["web"].endswith(f"-jar {jars[0]}")


def test_build_reports_substituted_java_version(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    context.write(tmp_path / "jdk/conda-meta/openjdk-17.0.15-h5ddf6bc_0.json", "")
    request = RuntimeSpec("openjdk", ("15", "16", "17", "18", "19", "20"))
    shared = SharedLayers([MountedRuntime(request, "17.0.15", tmp_path / "jdk")])
    for name, text in {"system.properties": "java.runtime.version=15", "pom.xml": "", "mvnw": "true"}.items():
        (tmp_path / name).write_text(text)
    java.compile(context.BuildContext(tmp_path, tmp_path, {}, {"PATH": "/usr/bin:/bin"}, shared=shared))
    assert "Building with Maven and Java 17" in capsys.readouterr().out


@pytest.mark.needs(machine.CARGO)
def test_rust_slug_omits_programs_of_earlier_builds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(debian, "install", lambda *_: None)  # use the host's cargo
    app = tmp_path / "app"
    (app / "src").mkdir(parents=True)
    (app / "src/main.rs").write_text("fn main() {}\n")
    for name in ("old", "new", "new"):
        shutil.rmtree(app / "bin", ignore_errors=True)
        (app / "Cargo.lock").unlink(missing_ok=True)
        (app / "Cargo.toml").write_text(f'[package]\nname = "{name}"\nversion = "0.1.0"\n')
        rust.compile(context.BuildContext(app, tmp_path / "cache", {}, {**os.environ, "TMPDIR": str(tmp_path)}))
        assert [path.name for path in (app / "bin").iterdir()] == [name]


def test_committed_static_manifest_keeps_entries_that_were_not_collected_again(tmp_path: Path) -> None:
    manifest = tmp_path / "static/staticfiles.json"
    manifest.parent.mkdir()
    manifest.write_text('{"paths": {"app.css": "app.1.css", "admin.css": "admin.1.css"}}')
    with python.keep_static_manifests(tmp_path):
        manifest.write_text('{"paths": {"admin.css": "admin.2.css"}, "version": "1.1"}')
    assert manifest.read_text() == '{"paths": {"app.css": "app.1.css", "admin.css": "admin.2.css"}, "version": "1.1"}'


@pytest.mark.parametrize(
    ("names", "web", "expected"),
    [
        ("Gemfile package.json", "", "Ruby"),
        ("go.mod", "", "Go"),
        ("go.mod package.json requirements.txt", "", "Python"),
        ("go.mod main.go requirements.txt", "", "Go"),
        ("go.mod index.html", "", "Go"),
        ("Cargo.toml", "", "Rust"),
        ("pom.xml", "", "Java"),
        ("settings.gradle.kts", "", "Java"),
        ("composer.json package.json", "", "PHP"),
        ("index.php", "", "PHP"),
        ("Staticfile", "", "Static"),
        ("package.json Pipfile", "", "Python"),
        ("package.json setup.py server.js", "", "Node.js"),
        ("package.json setup.py server.js", "gunicorn a", "Python"),
        ("package.json setup.py server.js manage.py", "node .", "Node.js"),
    ],
)
def test_each_language_is_detected(tools: FakeBuildTools, names: str, web: str, expected: str) -> None:
    ctx = new_build(tools, dict.fromkeys(names.split(), "{}") | {"Procfile": web and f"web: {web}"})
    assert detect.choose_builder(ctx, tools.root).display_name == expected


@pytest.mark.parametrize("has_procfile", [False, True])
def test_manifest_matters_only_if_the_dockerfile_is_ignored(tools: FakeBuildTools, has_procfile: bool) -> None:
    ctx = new_build(tools, {"Dockerfile": "", "setup.py": "", "package.json": "{", "Procfile": "web: a" * has_procfile})
    with pytest.raises(BuildError, match="Failed to parse") if has_procfile else nullcontext():
        assert detect.choose_builder(ctx, tools.root).display_name == "Dockerfile"


def test_variables_select_a_buildpack_but_never_a_directory_outside_the_app(tools: FakeBuildTools) -> None:
    def choose(**variables: str) -> str:
        return detect.choose_builder(new_build(tools, {}, **variables), tools.root).display_name

    tools.add("git")
    for script in ("detect", "compile"):
        context.write(tools.root / "buildpack/bin" / script, "#!/bin/sh\necho Cloned")
    assert (choose(BUILDPACK_URL="heroku/go"), choose(DOCKERFILE_CONTEXT="a")) == ("go", "Dockerfile")
    for fragment, option in (("", "--recurse-submodules"), ("#v1", "--branch v1")):
        assert choose(BUILDPACK_URL=f"git@a.test:b{fragment}") == "Cloned"
        assert tools.take_commands()[0].endswith(f"{option} -- git@a.test:b /buildpack")
    for path in ("../buildpack", "missing"):
        with pytest.raises(BuildError, match="neither a git URL nor a directory"):
            choose(BUILDPACK_URL=path)


@pytest.mark.parametrize(
    ("lock_files", "text", "version"),
    [
        ("package-lock.json npm-shrinkwrap.json", "", ">1"),
        ("bun.lockb", "", ">1"),
        ("pnpm-lock.yaml", "lockfileVersion: '6.0'", ">1 8.x"),
        ("yarn.lock", "__metadata:\n  version: 4", ">1 2.x"),
        ("yarn.lock", "__metadata:\n  version: 5", ">1 3.x"),
    ],
)
def test_engines_narrow_the_package_managers_version(
    tools: FakeBuildTools, lock_files: str, text: str, version: str
) -> None:
    app = new_build(tools, dict.fromkeys(lock_files.split(), text)).app
    assert requested_manager(app, {"engines": dict.fromkeys(("npm", "bun", "pnpm", "yarn"), " >1 ")}).version == version


@pytest.mark.parametrize(("name", "expected"), [("README", "true"), (".yarn/cache/a.zip", "false")])
def test_yarn_with_node_modules_uses_the_build_cache_unless_one_is_committed(
    tools: FakeBuildTools, name: str, expected: str
) -> None:
    ctx = new_build(tools, {".yarnrc.yml": "nodeLinker: node-modules # comment", name: ""})
    assert environment(PackageManager("yarn", MODERN_YARN), ctx.app, ctx)["YARN_ENABLE_GLOBAL_CACHE"] == expected


def test_workspace_members_and_their_dependencies_are_found(tools: FakeBuildTools) -> None:
    files = {
        f"{name}/package.json": json.dumps({"name": name})
        for name in ("a", "a/app", "tool", "own", ".hidden", "node_modules/x")
    }
    files |= {"package.json": '{"devDependencies": {"tool": "1", "external": "1"}}', "list/package.json": "[]"}
    root = new_build(tools, files | dict.fromkeys(("pnpm-lock.yaml", "pnpm-workspace.yaml", "own/yarn.lock"), "")).app
    assert [workspace.root_of(root / name) for name in ("a/app", "own", "missing")] == [root, None, None]
    assert workspace.unrelated_members(root, root / "a/app") == [root / "own"]
    (root / "pnpm-lock.yaml").unlink()
    assert workspace.root_of(root) is None


def test_java_has_a_default_process_only_for_a_single_executable_jar(tmp_path: Path) -> None:
    context.write(tmp_path / "target/broken.jar", "")
    for name, manifest, has_web in (("a", "", False), ("b", "Main-Class: B", True), ("c", "Main-Class: C", False)):
        with zipfile.ZipFile(tmp_path / f"target/{name}.jar", "w") as jar:
            jar.writestr("META-INF/MANIFEST.MF", manifest)
        assert bool(java.release(tmp_path)) == has_web
