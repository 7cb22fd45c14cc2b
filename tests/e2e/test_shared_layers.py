"""Apps share runtimes, tools and base images, and a hostile build can neither change them nor read a private one."""

from __future__ import annotations

import json
import shlex
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.waiting import wait_until
from vagrant.lab.apps import commit
from vagrant.lab.registry import LabRegistry, open_registry
from vagrant.lab.sandbox import COMMAND_TIMEOUT_S, ProcessResult, Sandbox

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.needs_root,
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.usefixtures("registered_key"),
]
MARKER = "changed-by-another-app"
SERVER = "require('http').createServer((_, r) => r.end(process.execPath)).listen(process.env.PORT)"
# The script runs in the job itself, as if a step had left its chroot. It tries each directory that it is given.
TAMPER_SCRIPT = f"""
for directory in "$@"; do
    test -d "$directory" && echo "tried $directory"
    touch "$directory/{MARKER}"
    unshare -m sh -c 'mount -o remount,bind,rw "$0"; umount -l "$0"; touch "$0/{MARKER}"' "$directory"
    unshare -m sh -c 'mkdir -p /tmp/x; mount --bind "$0" /tmp/x; mount -o remount,bind,rw /tmp/x
        touch /tmp/x/{MARKER}' "$directory"
done 2>/dev/null
true
"""
PushFunction = Callable[..., ProcessResult]


@pytest.fixture
def push(sandbox: Sandbox) -> Iterator[PushFunction]:
    """Return a function that pushes files to an app, which it creates with the given options at the first push."""
    repositories: list[Path] = []

    def push_files(name: str, files: dict[str, str], *create_options: str) -> ProcessResult:
        repository = sandbox.directory / name
        if repository not in repositories:
            sandbox.run("git", "init", "-q", "-b", "main", str(repository))
            sandbox.run("flynn", "create", name, *create_options, cwd=repository)
            repositories.append(repository)
        for path, text in files.items():
            (repository / path).write_text(text)
        commit(sandbox, repository, "Change")
        return sandbox.try_run("git", "push", "flynn", "main", cwd=repository)

    yield push_files
    for repository in repositories:
        sandbox.run("flynn", "delete", "--purge", "-y", cwd=repository)
        sandbox.run("rm", "-r", str(repository))


def run_in_build(sandbox: Sandbox, app: str, base: str, script: str) -> str:
    """Start a Dockerfile's build, run a script in its job while a step waits, and return the script's output."""
    source = sandbox.directory / f"{app}-waiting"
    source.mkdir()
    (source / "Dockerfile").write_text(f"FROM {base}\nRUN echo waiting; nc -l -p 7777 -e true; false\n")
    with sandbox.start("flynn", "-a", app, "deploy", str(source), stdout=subprocess.DEVNULL) as deploy:
        try:
            wait_until("the step runs", lambda: "| waiting" in sandbox.run("flynn", "-a", app, "log").out, 300)
            jobs = json.loads(sandbox.run("flynn", "-a", app, "ps", "--json").out)
            job_id = next(job["id"] for job in jobs if not job["type"])
            script += "\ncurl -s --noproxy '*' --retry 5 --retry-connrefused 127.0.0.1:7777"
            output = sandbox.try_run("hostd", "exec", job_id, "--", "sh", "-c", script).out
            deploy.wait(COMMAND_TIMEOUT_S)
            return output
        finally:
            deploy.kill()


def shared_markers(sandbox: Sandbox) -> list[str]:
    """Return the markers in the node's unpacked layers, outside the directory of an app."""
    found = sandbox.run("find", str(sandbox.state_dir / "layers"), "-name", MARKER).out.split()
    return [path for path in found if "/app/" not in path]


def test_node_apps_share_one_runtime_that_no_build_can_change(sandbox: Sandbox, push: PushFunction) -> None:
    script = "sh tamper.sh /opt/hostd/runtimes/node-* /opt/hostd/runtimes/node-*/bin"
    package = json.dumps({"scripts": {"build": f"{script} > report", "start": "node server.js"}})
    first = push("hostile", {"package.json": package, "server.js": SERVER, "tamper.sh": TAMPER_SCRIPT})
    assert first.status == 0, first.text
    assert "for all apps" in first.text
    assert first.text.count("Node.js app detected") == 1, "the restart of the job is not visible"
    assert "tried /opt/hostd/runtimes/node-" in sandbox.run("flynn", "-a", "hostile", "run", "cat", "report").out

    second = push("honest", {"package.json": "{}", "server.js": SERVER})
    assert second.status == 0, second.text
    assert "Downloading" not in second.text
    program = sandbox.curl("honest.flynn.test").out
    assert program.startswith("/opt/hostd/runtimes/node-")
    assert len(list((sandbox.state_dir / "layers").glob(f"*{program}"))) == 1
    assert shared_markers(sandbox) == []


def test_missing_runtime_names_its_source_and_stores_nothing(sandbox: Sandbox, push: PushFunction) -> None:
    result = push("future", {".python-version": "3.39", "requirements.txt": "", "Procfile": "web: true"})
    assert result.status != 0
    assert "Failed to download python 3.39 from conda-forge" in result.text
    assert list((sandbox.state_dir / "layers").glob("*/opt/hostd/runtimes/python-*")) == []


def test_base_image_is_stored_once_and_no_build_can_change_it(
    sandbox: Sandbox, registry: LabRegistry, push: PushFunction
) -> None:
    sandbox.run("flynn", "registry", "add", registry.address, "--insecure")
    base = f"{registry.address}/library/tiny"
    first = push("hostile", {"Dockerfile": f"FROM {base}\nRUN echo {MARKER} > /www/index.html\n"})
    assert sandbox.curl("hostile.flynn.test").out == f"{MARKER}\n", first.text
    directories = "/run/images/*/files /run/images/*/description /opt/hostd/runtimes/buildah-*"
    report = run_in_build(sandbox, "hostile", base, f"sh -c {shlex.quote(TAMPER_SCRIPT)} sh {directories}")
    assert report.count("tried ") == 3

    second = push("honest", {"Dockerfile": f"FROM {base}\nRUN ls / >> /www/index.html\n"})
    assert "uploaded 1 of 2 layers" in second.text
    assert "for all apps" not in second.text
    page = sandbox.curl("honest.flynn.test").out
    assert page.startswith("tiny\n")
    assert MARKER not in page
    assert shared_markers(sandbox) == []


def test_private_base_image_is_only_for_the_team_with_the_login(
    sandbox: Sandbox, registry: LabRegistry, push: PushFunction
) -> None:
    sandbox.run("flynn", "registry", "add", registry.address, "--insecure")
    public_base = f"{registry.address}/library/tiny"
    for team in ("owners", "others"):
        sandbox.run("flynn", "team", "create", team)
    with open_registry(sandbox.gateway, password="sesame") as private:
        base = private.add("tiny", "owners/base")
        login = ("flynn", "registry", "login", private.address, "-u", private.username, "--password-stdin")
        assert sandbox.try_run(*login, "--insecure", "--team", "owners", stdin="sesame\n").status == 0
        assert "(team owners)" in sandbox.run("flynn", "registry").out
        first = push("owner", {"Dockerfile": f"FROM {base}\n"}, "--team", "owners")
        assert first.status == 0, first.text
        digest = first.text.partition("Digest: ")[2].split()[0]

        # The cluster now has the image. Neither its name nor its digest gives it to another team.
        for dockerfile in (
            f"FROM {base}\n",
            f"FROM {base}@{digest}\n",
            f"FROM {public_base}\nCOPY --from={base} / /\n",
        ):
            refused = push("other", {"Dockerfile": dockerfile}, "--team", "others")
            assert refused.status != 0
            assert "For a private image" in refused.text
        assert sandbox.try_run("flynn", "-a", "other", "deploy", "--image", base).status != 0
        visible = run_in_build(
            sandbox, "other", public_base, "env; cat /run/registries.json; ls -d /run/images/*/files"
        )
        assert visible.count("/files\n") == 1
        assert "owners/base" not in visible
        assert private.username not in visible

        # Without the login, the stored copy no longer serves the app that has pulled it.
        sandbox.run("flynn", "registry", "logout", private.address)
        assert "For a private image" in push("owner", {"page": "new"}).text
        sandbox.run("flynn", "registry", "remove", private.address)
