"""The files of version managers, and the encodings of all files that the builder reads."""

from __future__ import annotations

from pathlib import Path

import pytest

from buildpack.builder import context, debian, source, version_files
from buildpack.builder.packs import java, nodejs, python, ruby, rust
from buildpack.builder.packs.node import runtime

TOOL_VERSIONS = """# asdf
nodejs 22.12.0 20.1.0  # The first one runs.
pnpm 9.15.0
python 3.12.4
ruby 3.4.1
java temurin-17.0.2+8
rust 1.85.0
"""
MISE = """[tools]
node = ["22.12.0", "20"]
pnpm = "9.15.0"
python = { version = "3.12.4" }
"core:ruby" = "3.4.1"
java = 17
rust = "1.85.0"
"""


def write(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        context.write(root / name, text)
    return root


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    ("name", "text"), [(".tool-versions", TOOL_VERSIONS), ("mise.toml", MISE), (".config/mise/config.toml", MISE)]
)
def test_every_language_gets_its_version_from_the_root_of_the_repository(
    tmp_path: Path, name: str, text: str, encoding: str
) -> None:
    write(tmp_path, {name: "", "api/package.json": "{}", "api/pnpm-lock.yaml": "", ".config/secret": ""})
    (tmp_path / name).write_text(text, encoding=encoding, newline="\r\n")
    assert f":(literal){name}" in source.select_subdirectory(tmp_path, "api")
    assert not (tmp_path / ".config/secret").exists()
    app = tmp_path / "api"
    assert runtime.requested_range(app, {}) == "22.12.0"
    assert nodejs.package_manager(app).version == "9.15.0"
    assert python.requested_version(app) == ("3.12.4", name)
    assert ruby.requested_version(app) == "3.4.1"
    assert java.install_inputs(context.BuildContext(app, app, {}, {})).facts == ["17"]
    assert rust.requested_version(app) == "1.85.0"


def test_app_in_a_directory_of_mise_keeps_its_files(tmp_path: Path) -> None:
    source.select_subdirectory(write(tmp_path, {"mise/config.toml": "", "mise/index.html": ""}), "mise")
    assert (tmp_path / "mise/index.html").exists()


def test_nearest_file_and_then_the_tools_own_file_wins(tmp_path: Path) -> None:
    files = {".nvmrc": "18", "api/.tool-versions": "nodejs 20\nbun 1.2.0", "api/.bun-version": "1.3.14"}
    app = write(tmp_path, files | {"api/package.json": "{}", "api/bun.lock": ""}) / "api"
    assert runtime.requested_range(app, {}) == "20"
    assert nodejs.package_manager(app).version == "1.3.14"


@pytest.mark.parametrize(
    ("name", "text", "tool", "used_version", "is_named"),
    [
        (".nvmrc", "v22", "node", "24.1.0", True),
        (".nvmrc", "22.x", "node", "22.1.0", False),
        (".nvmrc", "lts/*", "node", "24.1.0", False),
        (".tool-versions", "python 3.12.1", "python", "3.12.9", False),
        (".tool-versions", "python pypy3.10-7.3.17", "python", "3.13.5", True),
        (".ruby-version", "jruby-9.4.0.0", "ruby", "3.3", True),
        (".java-version", "1.8", "java", "8", False),
        (".sdkmanrc", "java=17.0.2-tem", "java", "21", True),
    ],
)
def test_pin_that_the_build_does_not_follow_is_named(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    name: str,
    text: str,
    tool: str,
    used_version: str,
    is_named: bool,
) -> None:
    version_files.warn_if_overridden(write(tmp_path, {name: text}), tool, used_version)
    assert (name in capsys.readouterr().out) == is_named


def test_pins_of_other_tools_and_malformed_files_are_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write(tmp_path, {".tool-versions": "golang 1.22.0\npython 3.12.1", "mise.toml": "[tools"})
    version_files.warn_of_other_tools(tmp_path, {"python"})
    text = capsys.readouterr().out
    assert ("go 1.22.0 in .tool-versions" in text, "mise.toml" in text, "python" in text) == (True, True, False)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_byte_order_mark_is_not_part_of_the_first_line(tmp_path: Path, encoding: str) -> None:
    files = {
        "Aptfile": "ffmpeg",
        "Gemfile": 'ruby "3.2.1"',
        "pyproject.toml": '[project]\nrequires-python = ">=3.11"',
        "rust-toolchain": "1.85.0",
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text, encoding=encoding)
    assert debian.read_aptfile(tmp_path) == ["ffmpeg"]
    assert ruby.requested_version(tmp_path) == "3.2.1"
    assert rust.requested_version(tmp_path) == "1.85.0"
    assert python.requested_version(tmp_path)[0] == ">=3.11"
    (tmp_path / ".python-version").write_text("3.12", encoding=encoding)
    assert python.requested_version(tmp_path)[0] == "3.12"
