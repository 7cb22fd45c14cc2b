from __future__ import annotations

import json
import shlex
import subprocess
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest

from buildpack.builder import conda, detect
from buildpack.builder import context as contract
from buildpack.builder.errors import BuildRefused
from buildpack.builder.packs import dockerfile, java, nodejs, php, python, pythondeps, ruby, rust, static
from buildpack.builder.packs.dockerfile import web_port
from buildpack.builder.packs.node import runtime
from buildpack.builder.packs.node.manager import MODERN_YARN, Manager, environment, provide_manager, wanted_manager


@pytest.mark.parametrize(
    ("version", "wanted", "does"),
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
    ],
)
def test_python_versions_fit_as_packaging_says(version: str, wanted: str, does: bool) -> None:
    assert python.satisfies(version, wanted) is does


@pytest.mark.parametrize(
    ("name", "text", "wanted"),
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
def test_a_python_version_is_found_where_people_write_it(tmp_path: Path, name: str, text: str, wanted: str) -> None:
    (tmp_path / name).write_text(text)
    assert python.wanted_version(tmp_path) == (wanted, name if wanted else "")


@pytest.mark.parametrize(
    ("text", "folder", "is_one"),
    [
        ('[project]\nname = "x"\n', "app", False),
        ('[project]\nname = "x"\n', "src", True),
        ('[build-system]\nrequires = ["hatchling"]\n', "app", True),
        ('[build-system]\nrequires = ["poetry-core"]\n[tool.poetry]\npackage-mode = false\n', "src", False),
        ("[tool.uv]\npackage = true\n", "app", True),
        ("[tool.uv]\npackage = false\n[build-system]\n", "src", False),
    ],
)
def test_a_project_is_a_package_if_it_says_so(tmp_path: Path, text: str, folder: str, is_one: bool) -> None:
    (tmp_path / folder).mkdir()
    (tmp_path / "pyproject.toml").write_text(text)
    assert pythondeps.is_package(tmp_path) is is_one


@pytest.mark.parametrize(
    ("files", "found"),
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
def test_python_takes_lock_files_first_and_settings_of_tools_for_nothing(
    tmp_path: Path, files: dict[str, str], found: list[str]
) -> None:
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    assert pythondeps.sources(tmp_path) == found


@pytest.mark.parametrize(
    ("files", "servers", "web"),
    [
        ({"manage.py": "", "site1/wsgi.py": ""}, "gunicorn", "gunicorn site1.wsgi"),
        ({"manage.py": "", "a/wsgi.py": "", "b/wsgi.py": ""}, "gunicorn", None),
        ({"app.py": "app = Flask(__name__)"}, "gunicorn", "gunicorn app:app"),
        ({"main.py": "app: FastAPI = FastAPI()"}, "gunicorn uvicorn", "uvicorn main:app --host 0.0.0.0 --port $PORT"),
        ({"app/main.py": "app = FastAPI()"}, "uvicorn", "uvicorn app.main:app --host 0.0.0.0 --port $PORT"),
        ({"main.py": "if x:\n    app = 1\napp.x = 2\napp == 3"}, "gunicorn", None),
        ({"app.py": "app = Flask(__name__)"}, "", None),
        ({"app.py": "app = Flask(__name__)", "Procfile": "worker: python bot.py"}, "gunicorn", None),
    ],
)
def test_python_starts_by_its_server(tmp_path: Path, files: dict[str, str], servers: str, web: str | None) -> None:
    for name, text in (files | {f".hostd/python/bin/{server}": "" for server in servers.split()}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert python.release(tmp_path) == ({"web": web} if web else {})


@pytest.mark.parametrize("text", ["", "pypy-3.9", "latest", "2.7.18"])
def test_a_python_version_that_is_none_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / ".python-version").write_text(text)
    with pytest.raises(BuildRefused, match=r"\.python-version"):
        python.wanted_version(tmp_path)


@pytest.mark.parametrize(
    ("files", "wanted"),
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
def test_a_node_range_is_found_where_people_write_it(tmp_path: Path, files: dict[str, str], wanted: str) -> None:
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    assert runtime.wanted_range(tmp_path, nodejs.read_package(tmp_path)) == wanted


def test_node_starts_by_its_start_script_or_server_js(tmp_path: Path) -> None:
    package = tmp_path / "package.json"
    package.write_text("{}")
    assert nodejs.release(tmp_path) == {}
    (tmp_path / "server.js").touch()
    assert nodejs.release(tmp_path) == {"web": "node server.js"}
    package.write_text(json.dumps({"scripts": {"start": "x"}}))
    assert nodejs.release(tmp_path) == {"web": "npm start"}


def test_a_plain_start_script_runs_without_npm_and_knows_its_package(tmp_path: Path) -> None:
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
        {"scripts": {"start": "node a.js"}, "config": {"colour": "red"}},
    ],
)
def test_npm_starts_what_needs_it(tmp_path: Path, package: dict[str, object]) -> None:
    (tmp_path / "package.json").write_text(json.dumps(package))
    assert nodejs.release(tmp_path) == {"web": "npm start"}


@pytest.mark.parametrize(
    ("named", "files", "wanted"),
    [
        (None, {}, Manager("npm", "npm")),
        (None, {"yarn.lock": "# yarn lockfile v1\n"}, Manager("yarn", "yarn", "1.x")),
        (None, {"yarn.lock": "#\n\n__metadata:\n  version: 6\n"}, Manager("yarn", MODERN_YARN, "3.x")),
        (None, {"yarn.lock": "__metadata:\n  version: 8\n"}, Manager("yarn", MODERN_YARN, "4.x")),
        (None, {"pnpm-lock.yaml": "lockfileVersion: 5.4\n"}, Manager("pnpm", "pnpm", "7.x")),
        (None, {"pnpm-lock.yaml": "lockfileVersion: '9.0'\n"}, Manager("pnpm", "pnpm", ">=9 <11")),
        (None, {"bun.lock": "{}"}, Manager("bun", "bun", "latest")),
        ("yarn@1.22.22", {}, Manager("yarn", "yarn", "1.22.22")),
        ("yarn@4.9.2", {"package-lock.json": "{}"}, Manager("yarn", MODERN_YARN, "4.9.2")),
        ("pnpm@9.1.0+sha256.ab12", {}, Manager("pnpm", "pnpm", "9.1.0", ("sha256", "ab12"))),
    ],
)
def test_a_package_manager_is_the_one_that_the_project_names(
    tmp_path: Path, named: str | None, files: dict[str, str], wanted: Manager
) -> None:
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    assert wanted_manager(tmp_path, {"packageManager": named} if named else {}) == wanted


def test_a_yarn_of_the_repository_is_the_apps_yarn(tmp_path: Path) -> None:
    script = tmp_path / ".yarn" / "releases" / "yarn-4.1.0.cjs"
    script.parent.mkdir(parents=True)
    script.write_text("#!/bin/sh\necho own\n")
    (tmp_path / ".yarnrc.yml").write_text('nodeLinker: pnp\nyarnPath: ".yarn/releases/yarn-4.1.0.cjs" # ours\n')
    shop = contract.Workshop(tmp_path, tmp_path, {}, {})
    assert provide_manager(shop, tmp_path, Manager("yarn", MODERN_YARN, "4.x")).is_modern_yarn
    assert subprocess.check_output([tmp_path / ".hostd/node/bin/yarn"], text=True) == "own\n"
    script.unlink()
    with pytest.raises(BuildRefused, match=r"no yarn-4\.1\.0\.cjs at yarnPath"):
        provide_manager(shop, tmp_path, Manager("yarn", MODERN_YARN))


def test_a_modern_yarn_goes_through_the_hosts_proxy(tmp_path: Path) -> None:
    shop = contract.Workshop(tmp_path, tmp_path, {}, {"https_proxy": "http://proxy:1", "NO_PROXY": "x"})
    seen = environment(Manager("yarn", MODERN_YARN), tmp_path, shop)
    assert {name: value for name, value in seen.items() if "PROXY" in name} == {"YARN_HTTPS_PROXY": "http://proxy:1"}


@pytest.mark.parametrize("named", ["deno@2.1.0", "yarn", "yarn@latest", "pnpm@9.1.0+md5.12"])
def test_a_package_manager_that_cannot_be_had_is_refused(tmp_path: Path, named: str) -> None:
    with pytest.raises(BuildRefused, match="not npm, yarn, pnpm or bun with a version"):
        wanted_manager(tmp_path, {"packageManager": named})


def test_who_has_pages_and_no_server_is_served(tmp_path: Path) -> None:
    (tmp_path / "public").mkdir()
    (tmp_path / "public" / "index.html").touch()
    assert nodejs.serves_pages(tmp_path, {}, None)
    assert not nodejs.serves_pages(
        tmp_path, {"start": "next start"}, None
    )  # a server for pages that nobody has written
    assert nodejs.serves_pages(tmp_path, {"start": "next start"}, tmp_path / "out")
    assert not nodejs.serves_pages(tmp_path, {"start": "node ."}, tmp_path / "out")
    (tmp_path / "Staticfile").touch()
    assert nodejs.serves_pages(tmp_path, {"start": "node ."}, None)


def test_two_lock_files_are_refused(tmp_path: Path) -> None:
    for name in ("package-lock.json", "yarn.lock"):
        (tmp_path / name).touch()
    with pytest.raises(BuildRefused, match=r"more than one lock file: package-lock\.json, yarn\.lock"):
        wanted_manager(tmp_path, {})


@pytest.mark.parametrize(
    ("variables", "needs", "wanted"),
    [
        ({}, True, (True, False)),
        ({}, False, (False, False)),
        ({"NPM_CONFIG_PRODUCTION": "false"}, False, (True, True)),
        ({"YARN_PRODUCTION": "true"}, True, (False, False)),
        ({"PNPM_SKIP_PRUNING": "true"}, True, (True, True)),
        ({"NODE_ENV": "development"}, False, (True, True)),
    ],
)
def test_development_packages_are_there_while_the_app_is_built(
    variables: dict[str, str], needs: bool, wanted: tuple[bool, bool]
) -> None:
    assert nodejs.development({"NODE_ENV": "production"} | variables, needs=needs) == wanted


@pytest.mark.parametrize(
    ("scripts", "does"),
    [
        ({}, False),
        ({"start": "node ."}, True),
        ({"start": "vite"}, False),
        ({"start": "PORT=3000 react-scripts start"}, False),
        ({"start": "npm run dev", "dev": "ng serve"}, False),
        ({"start": "yarn serve", "serve": "node dist/server.js"}, True),
        ({"start": "serve -s build"}, True),
    ],
)
def test_a_server_for_development_is_none(tmp_path: Path, scripts: dict[str, str], does: bool) -> None:
    assert nodejs.has_server(tmp_path, scripts) is does


@pytest.mark.parametrize("text", ["[]", "{", "", "\xff"])
def test_a_package_json_that_is_none_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / "package.json").write_text(text, encoding="latin-1")
    with pytest.raises(BuildRefused, match=r"package\.json does not parse"):
        nodejs.read_package(tmp_path)


def test_a_static_site_is_found_in_the_usual_folders(tmp_path: Path) -> None:
    assert static.detect(tmp_path) is None
    (tmp_path / "public").mkdir()
    (tmp_path / "public" / "index.html").touch()
    assert static.detect(tmp_path) == "Static"
    assert static._root(tmp_path, "") == tmp_path / "public"


@pytest.mark.parametrize("text", ["root public", "nosuch: x", "root: x\n!!"])
def test_a_staticfile_line_that_is_no_setting_is_named(tmp_path: Path, text: str) -> None:
    (tmp_path / "Staticfile").write_text(text)
    with pytest.raises(BuildRefused, match=r"Staticfile line \d"):
        static.read_staticfile(tmp_path)


@pytest.mark.parametrize("root", ["../..", "/etc", "nosuch", "a;b"])
def test_a_static_root_stays_in_the_repository(tmp_path: Path, root: str) -> None:
    (tmp_path / "a;b").mkdir()
    with pytest.raises(BuildRefused, match="not a folder of this repository"):
        static._root(tmp_path, root)


def _choose(app: Path, work: Path, url: str = "") -> detect.Detected:
    return detect.choose(app, work, url, {"PATH": "/usr/bin:/bin"})


@pytest.mark.parametrize(
    ("name", "shown"),
    [
        ("package.json", "Node.js"),
        ("requirements.txt", "Python"),
        ("pyproject.toml", "Python"),
        ("index.html", "Static"),
    ],
)
def test_the_buildpack_is_chosen_by_what_lies_in_the_root(tmp_path: Path, work: Path, name: str, shown: str) -> None:
    (tmp_path / name).touch()
    assert _choose(tmp_path, work).shown == shown


def test_an_app_that_nobody_takes_is_refused_with_what_is_understood(tmp_path: Path, work: Path) -> None:
    with pytest.raises(BuildRefused, match="no buildpack takes this app") as caught:
        _choose(tmp_path, work)
    assert "requirements.txt" in caught.value.hint


@pytest.mark.parametrize("url", ["../..", "/etc", "nosuch", "./empty"])
def test_a_buildpack_that_is_none_is_refused(tmp_path: Path, work: Path, url: str) -> None:
    (tmp_path / "empty").mkdir()
    with pytest.raises(BuildRefused, match="BUILDPACK_URL"):
        _choose(tmp_path, work, url)


def test_a_buildpack_that_does_not_take_the_app_is_refused(tmp_path: Path, work: Path) -> None:
    for verb in ("detect", "compile"):
        path = tmp_path / "pack" / "bin" / verb
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("#!/bin/sh\nexit 1\n")
        path.chmod(0o755)
    with pytest.raises(BuildRefused, match="does not take this app"):
        _choose(tmp_path, work, "pack")


def test_credentials_of_a_buildpacks_url_are_not_shown(tmp_path: Path, work: Path) -> None:
    with pytest.raises(BuildRefused) as caught:
        _choose(tmp_path, work, "http://user:secret@127.0.0.1:1/x.git#v1")
    assert "secret" not in caught.value.message + caught.value.hint
    assert "http://127.0.0.1:1/x.git" in caught.value.message


@pytest.mark.parametrize(
    ("files", "shown"),
    [
        (["Dockerfile"], "Dockerfile"),
        (["Dockerfile", "Procfile"], "Dockerfile"),
        (["Dockerfile", "package.json"], "Node.js"),
        (["Dockerfile", "requirements.txt"], "Python"),
    ],
)
def test_a_dockerfile_is_for_what_no_language_takes(tmp_path: Path, files: list[str], shown: str) -> None:
    for name in files:
        (tmp_path / name).write_text("{}")
    assert detect.choose(tmp_path, tmp_path, "", {}).shown == shown
    assert detect.choose(tmp_path, tmp_path, "dockerfile", {}).shown == "Dockerfile"


def test_a_dockerfile_gets_the_variables_that_it_names() -> None:
    text = "FROM scratch\narg A\nARG B=1 C\nRUN --mount=type=secret,id=D --mount=id=E,type=secret cat $F\n# ARG F\n"
    options, passed_on = dockerfile.variables(text, dict.fromkeys("ACDEF", "value"))
    assert options == ["--build-arg=A", "--build-arg=C", "--secret=id=D,env=D", "--secret=id=E,env=E"]
    assert passed_on == dict.fromkeys("ACDE", "value")


@pytest.mark.parametrize(
    ("exposed", "text", "port"),
    [
        (["80/tcp", "8080/tcp"], "FROM nginx\nexpose 8080", 8080),
        (["2019/tcp", "443/tcp", "80/tcp", "53/udp"], "FROM caddy", 80),
        (["80/tcp"], "FROM node AS dev\nEXPOSE 3000\nFROM nginx", 80),
        (["22/tcp", "3000/tcp"], "EXPOSE 22 3000", 3000),
        (["80/tcp", "443/tcp", "8080/tcp"], "ARG P=8080\nEXPOSE 443 ${P}", 8080),
        ([], "FROM scratch", None),
    ],
)
def test_requests_go_to_the_port_that_an_image_exposes(exposed: list[str], text: str, port: int | None) -> None:
    assert web_port(exposed, text) == port


@pytest.mark.parametrize(
    ("read", "name", "text", "found"),
    [
        (ruby.wanted_version, "Gemfile.lock", "RUBY VERSION\n   ruby 3.2.2p53\n", "3.2.2"),
        (ruby.wanted_version, "Gemfile", "ruby '~> 3.4'", "3.4"),
        (ruby.wanted_version, "Gemfile", 'ruby ">= 2.7"', ruby.DEBIAN_SERIES),
        (ruby.wanted_version, ".ruby-version", "ruby-3.4.1\n", "3.4.1"),
        (rust.wanted_version, "rust-toolchain", "1.90.0\n", "1.90.0"),
        (rust.wanted_version, "rust-toolchain.toml", '[toolchain]\nchannel = "stable"', "1"),
        (php.document_root, "Procfile", "web: vendor/bin/heroku-php-nginx -C nginx.conf www/", "www"),
        (php.document_root, "Procfile", "web: heroku-php-apache2", "."),
    ],
)
def test_files_for_heroku_are_read(
    read: Callable[[Path], str], name: str, text: str, found: str, tmp_path: Path
) -> None:
    (tmp_path / "www").mkdir()
    (tmp_path / name).write_text(text)
    assert read(tmp_path) == found


@pytest.mark.parametrize(
    "jars",
    [
        ("build/libs/shop-all.jar", "build/libs/shop.jar"),
        ("target/shop.jar", "target/original-shop.jar"),
        ("app/build/libs/app.jar",),
    ],
)
def test_java_starts_the_jar_that_has_its_dependencies(tmp_path: Path, jars: tuple[str, ...]) -> None:
    for name in jars:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        with zipfile.ZipFile(tmp_path / name, "w") as jar:
            jar.writestr("META-INF/MANIFEST.MF", "Main-Class: Shop\n")
    assert java.release(tmp_path)["web"].endswith(f"-jar {jars[0]}")


def test_the_build_names_the_java_that_was_taken_for_a_missing_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def install(name: str, versions: list[str], target: Path, *_: object) -> None:
        (target / "conda-meta").mkdir(parents=True)
        (target / "conda-meta" / f"{name}-{versions[2]}.0.15-h5ddf6bc_0.json").touch()

    monkeypatch.setattr(conda, "install", install)
    for name, text in {"system.properties": "java.runtime.version=15", "pom.xml": "", "mvnw": "true"}.items():
        (tmp_path / name).write_text(text)
    java.compile(contract.Workshop(tmp_path, tmp_path, {}, {"PATH": "/usr/bin:/bin"}))
    assert "Building with Maven and Java 17" in capsys.readouterr().out
