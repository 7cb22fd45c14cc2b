"""What the client collects of a compose project: all that the real Compose needs, and nothing else."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest

from controller.client.compose.paths import to_local, to_posix
from controller.client.compose.project import LocalProject
from controller.compose.reader import resolve_project
from controller.model.compose import PROJECT_MAX_BYTES, ComposeInputs, ComposeResolution, ResolvedProject
from discovery.wire.errors import Forbidden, Invalid
from tests.support.compose import install_compose, read_project

FILES = {
    "compose.yaml": """
        # $UNUSED
        include:
          - ../part/compose.yaml
          - {path: [../other/a.yaml], project_directory: ../empty, env_file: ../other/vars}
        x-common: &common
          env_file: [&absolute "$PWD/${STAGE:-${EMPTY:-none}}.env", {path: absent.env, required: false}]
        services:
          web:
            <<: *common
            extends: {file: ../base/base.yaml, service: middle}
            command:\techo $$UNUSED ${EMPTY-a}
            environment: [LISTED, UNUSED=1]
            ports: [22:22]
            volumes: ["~/conf:/conf:ro", "${EMPTY:+x}./${COMPOSE_PROJECT_NAME}/:/data", "${MOUNT:?}"]
            secrets: [token]
          debug: {image: a, profiles: [debug], volumes: [./private:/private], env_file: *absolute}
        secrets: {token: {environment: TOKEN}}
        """,
    "compose.override.yaml": "services: {web: {ports: !reset [], build: {args: {ARGUMENT: }}}}",
    ".env": "# $UNUSED\r\nexport STAGE=\"${PREFIX}d\" # $UNUSED\r\nMOUNT: ./a b:/b # text\r\nL='\nUNUSED\n$UNUSED'\n",
    "prod.env": 'BARE\nQUOTED="\\$UNUSED $NESTED"\n',
    "private": "never sent",
    "../conf": "conf",
    "../base/base.yaml": """
        services:
          middle: {extends: bottom, volumes: [{type: bind, source: data, target: /base}]}
          bottom: {build: {context: app, dockerfile: ./ci/Dockerfile}, env_file: base.env}
          unused: {image: a, env_file: ../shop/private}
        """,
    "../base/base.env": "BASE=1",
    "../base/app/ci/Dockerfile": "",
    "../part/compose.yaml": "services: {part: {build: {target: a}, env_file: $INCLUDED.env}}",
    "../part/.env": "INCLUDED=part",
    "../part/part.env": "A=1",
    "../other/a.yaml": "services: {other: {image: a, volumes: ['./$DIRECTORY:/d']}}",
    "../other/vars": "DIRECTORY=d",
    "../empty/.keep": "",
}
USED = {"EMPTY": "", "LISTED": "l", "TOKEN": "t", "ARGUMENT": "a", "PREFIX": "pro", "BARE": "b", "NESTED": "n"}


@pytest.fixture(autouse=True)
def _project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install_compose(tmp_path, monkeypatch)
    for name, text in FILES.items():
        (tmp_path / "shop" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "shop" / name).write_text(text)
    monkeypatch.chdir(tmp_path / "shop")
    for name, value in (USED | {"UNUSED": "never sent", "HOME": str(tmp_path), "PWD": str(Path.cwd())}).items():
        monkeypatch.setenv(name, value)


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {
            "COMPOSE_FILE": "compose.yaml:compose.override.yaml",
            "COMPOSE_PROFILES": "debug",
            "COMPOSE_PROJECT_NAME": "other",
        },
    ],
)
def test_copies_resolve_as_the_originals_do(settings: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in settings.items():
        monkeypatch.setenv(name, value)
    original = subprocess.check_output(["docker-compose", "config", "--format=json"], text=True).replace("$$", "$")
    local = LocalProject()
    Path("prod.env").unlink()  # The file names it by its absolute path.
    project, contexts = local.complete(resolve_project(local.inputs))
    assert json.loads(project.document)["services"] == json.loads(original)["services"]
    assert (project.name, project.variables) == (json.loads(original)["name"], {"TOKEN": "t"})
    assert contexts == [str(Path("../base/app").resolve())]
    assert local.inputs.variables.keys() - settings.keys() == {*USED, "PWD"}
    assert "never sent" not in repr(local.inputs)
    assert ("never sent" in repr(project)) == ("COMPOSE_PROFILES" in settings)


def test_server_cannot_ask_for_a_path_that_the_project_does_not_name(tmp_path: Path) -> None:
    local, context = LocalProject(), f"{tmp_path}/base/app"
    project = ResolvedProject(name="shop", directory="/", document="{}")
    requests: list[dict[str, Any]] = [
        *({"mounts": (path,)} for path in ("/etc/passwd", "private", f"{tmp_path}/shop", f"{tmp_path}/conf/..")),
        {"mounts": (context,)},  # That would include the files that git ignores.
        {"builds": ((context, "../../shop/private"),)},
        *({"builds": ((f"{tmp_path}/{name}", "Dockerfile"),)} for name in ("shop", "base", "base/data")),
    ]
    for request in requests:
        with pytest.raises(Forbidden, match="does not name"):
            local.complete(ComposeResolution(project=project, **request))


def test_mount_of_the_hosts_files_is_never_read() -> None:
    Path("a.yaml").write_text("services: {a: {image: a, volumes: [/etc/passwd:/p:ro, /proc/self/environ:/e:ro]}}")
    assert {(path.kind, path.files) for path in read_project("a.yaml").paths.values()} == {("system", ())}


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("include: [a.yaml]", "cycle"),
        ("include: [absent.yaml]", "absent.yaml does not exist"),
        ("\0", "not text"),
        pytest.param("#" * PROJECT_MAX_BYTES, "together exceed", id="large"),
    ],
)
def test_unusable_project_is_refused_before_it_is_sent(text: str, reason: str) -> None:
    Path("a.yaml").write_text(text)
    with pytest.raises(Invalid, match=reason):
        LocalProject(["a.yaml"])


@pytest.mark.parametrize("path", ["relative", "/../outside"])
def test_copy_cannot_leave_its_directory(path: str) -> None:
    with pytest.raises(Invalid, match="normalized absolute"):
        resolve_project(ComposeInputs(contents=((path, b""),), files=(path,)))


@pytest.mark.parametrize(("local", "posix"), [(r"C:\a b\c", "/C/a b/c"), (r"\\nas\share\a", "/UNC/nas/share/a")])
def test_windows_path_has_a_posix_form(local: str, posix: str) -> None:
    assert to_posix(local, is_windows=True) == posix
    assert to_local(posix, is_windows=True).as_posix() == local.replace("\\", "/")


def test_extended_build_without_a_context_is_accepted() -> None:
    Path("a.yaml").write_text("services: {a: {extends: {file: ../part/b.yaml, service: b}}}")
    Path("../part/b.yaml").write_text("services: {b: {build: {target: b}}}")
    assert [*read_project("a.yaml").paths] == [f"{Path.cwd()}/Dockerfile"]


def assert_resolves_as_the_original() -> None:
    original = subprocess.check_output(["docker-compose", "config", "--format=json"], text=True).replace("$$", "$")
    local = LocalProject()
    copy = json.loads(local.complete(resolve_project(local.inputs))[0].document)
    for key in ("name", "services"):
        assert copy[key] == json.loads(original)[key]


@pytest.mark.parametrize(
    "text",
    [
        "x-a: &e private\nx-b: &e prod.env\nservices: {a: {image: a, env_file: *e}}",
        "x-a: &e prod.env\nservices: {a: {image: a}}\n---\nservices: {a: {env_file: *e}}",
        r"""services: {a: {image: a, command: ["it\'s"]}}""",
        "services: {a: {image: a, volumes: ['C:/data:/data']}}",
    ],
)
def test_client_accepts_what_compose_accepts(text: str) -> None:
    Path("compose.override.yaml").unlink()
    Path("compose.yaml").write_text(text)
    assert_resolves_as_the_original()


def test_project_behind_a_symlink_has_the_name_of_the_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "current").symlink_to("shop")
    monkeypatch.setenv("PWD", str(tmp_path / "current"))
    assert_resolves_as_the_original()
    monkeypatch.setenv("PWD", str(tmp_path))  # A program that changes its directory need not update the variable.
    assert LocalProject().inputs.files[0] == f"{tmp_path}/shop/compose.yaml"


@pytest.mark.parametrize("env_files", [[], [".env"]])
def test_env_file_can_be_a_pipe(env_files: list[str]) -> None:
    """Secret managers provide one, as in `--env-file <(sops -d prod.env)`."""
    reader, writer = os.pipe()
    with os.fdopen(reader):
        os.write(writer, b"PASSWORD=secret")
        os.close(writer)
        Path(".env").unlink()
        Path(".env").symlink_to(f"/dev/fd/{reader}")
        inputs = LocalProject(env_files=env_files).inputs
    assert [dict(inputs.contents)[path] for path in inputs.env_files] == [b"PASSWORD=secret"]
