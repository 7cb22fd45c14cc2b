"""Lists of buildpacks, Dokku's predeploy script, and the files of other platforms."""

from __future__ import annotations

import json
import subprocess
from dataclasses import replace

import pytest

from buildpack.builder import chain, context
from buildpack.builder.errors import BuildError
from tests.buildpack.builder.conftest import new_build
from tests.buildpack.builder.support import RunJob
from tests.buildpack.builder.support import run_job as run_job
from tests.support.build_tools import FakeBuildTools

GITHUB = "https://github.com"
SOURCE = {"requirements.txt": "", "package.json": '{"scripts": {"build": "x"}}', "Dockerfile": ""}


def pack(name: str, compile: str = "", detect: str = "") -> dict[str, str]:
    return {
        f"{name}/bin/detect": f"#!/bin/sh -e\n{detect}\necho {name}",
        f"{name}/bin/compile": f"#!/bin/sh -e\n{compile}",
        f"{name}/bin/release": f"#!/bin/sh\necho 'default_process_types:\n  {name}: run'",
    }


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        (["heroku/python"], "Python"),
        (["heroku-community/apt", "heroku/nodejs", f"{GITHUB}/heroku/heroku-buildpack-python.git#v200"], "Python"),
        (["urn:buildpack:heroku/python", "https://a.test/buildpacks/heroku/nodejs.tgz"], "python + nodejs"),
        (["heroku/ruby", "heroku/nodejs", f"{GITHUB}/dokku/buildpack-nginx"], "Node.js"),
        ([f"{GITHUB}/heroku/heroku-buildpack-apt"], "Dockerfile"),
    ],
)
def test_built_in_buildpacks_replace_the_official_ones(
    tools: FakeBuildTools, entries: list[str], expected: str
) -> None:
    assert chain.choose_builder(new_build(tools, SOURCE), tools.root, entries).display_name == expected
    files = SOURCE | {".buildpacks": "# comment\r\n" + "\r\n".join(entries)}
    assert chain.choose_builder(new_build(tools, files), tools.root, ()).display_name == expected


def test_variable_and_current_dockerfile_take_precedence(tools: FakeBuildTools) -> None:
    with_dockerfile = replace(new_build(tools, SOURCE), previous=context.PreviousBuild(builder="Dockerfile"))
    for ctx, name in ((with_dockerfile, "dockerfile"), (new_build(tools, SOURCE, BUILDPACK_URL="nodejs"), "nodejs")):
        detection = chain.choose_builder(ctx, tools.root, ["heroku/python"])
        assert detection.pack.name == name
        assert detection.explanation.startswith("Ignoring the buildpacks in app.json.")


@pytest.mark.parametrize("entry", ["--upload-pack=x", "ext::sh", "../tools", "a\0", "a b", "x" * 300, "dockerfile"])
def test_invalid_entry_is_refused_with_the_way_around_the_list(tools: FakeBuildTools, entry: str) -> None:
    with pytest.raises(BuildError, match=r"^app\.json") as raised:
        chain.choose_builder(new_build(tools, {"go.mod": ""}), tools.root, [entry])
    assert raised.value.hint.endswith("flynn env set BUILDPACK_URL=go")


def test_each_buildpack_sees_the_results_of_the_earlier_ones(
    run_job: RunJob, tools: FakeBuildTools, capfd: pytest.CaptureFixture[str]
) -> None:
    repository = tools.root / "repository"
    script = 'echo "export GREETING=\'a b\'" > export; touch "$1/go.mod"; echo "worker: moved" > "$1/Procfile"'
    for name, text in pack("first", script).items():
        context.write(repository / name.removeprefix("first/"), text)
    git = "git -c user.name=a -c user.email=a@a.test"
    setup = f"git init -q; git add .; {git} commit -qm 1; git rev-parse HEAD; git rm -qr bin; {git} commit -qm 2"
    commit = subprocess.check_output(["sh", "-ec", setup], cwd=repository, text=True).strip()
    tools.add("go", "printf '#!/bin/sh\\necho $GREETING' > bin/greet; chmod +x bin/greet")
    files = pack("last", 'greet > "$1/built"', detect="test -e bin/greet")
    result = run_job(files | {".buildpacks": f"file://{repository}#{commit}\nheroku/go\n./last"})
    assert result
    assert (result.buildpack, result.processes) == ("repository + go + last", {"worker": "moved", "last": "run"})
    assert (tools.root / "build/built").read_text() == "a b\n"

    assert not run_job(pack("a") | pack("b", detect="false") | {".buildpacks": "a\nb"})
    assert "does not detect the app" in capfd.readouterr().out


@pytest.mark.parametrize(
    ("predeploy", "printed"), [("echo 'a'; cd / # comment", "a\nrelease\n"), ("false; echo a", "")]
)
def test_predeploy_runs_before_the_release_command_and_can_stop_it(
    run_job: RunJob, job_environment: dict[str, str], predeploy: str, printed: str
) -> None:
    job_environment["APP_JSON"] = json.dumps({"buildpacks": ["./web"], "predeploy": predeploy})
    for procfile in ("release: false; echo release", ""):
        result = run_job(pack("web") | {"Procfile": procfile})
        assert result
        run = subprocess.run(["sh", "-c", result.processes["release"]], capture_output=True, text=True, check=False)
        assert (run.stdout, bool(run.returncode)) == (printed if procfile else printed[:2], not printed)


def test_files_of_other_platforms_are_named_in_one_line_at_the_first_build(
    run_job: RunJob, job_environment: dict[str, str], capfd: pytest.CaptureFixture[str]
) -> None:
    for previous, count in (("", 1), ("web", 0)):
        job_environment["PREVIOUS_BUILD"] = json.dumps({"builder": previous})
        assert run_job(pack("web") | {"CHECKS": "", "DOKKU_SCALE": ""}, BUILDPACK_URL="web")
        line = " !     Ignoring CHECKS (use flynn healthcheck set), DOKKU_SCALE (use flynn scale)\n"
        assert capfd.readouterr().out.count(line) == count
