"""The examples, pushed and run in the real `build` and `stack` images."""

from __future__ import annotations

import asyncio
import json
import shlex
from pathlib import Path

import pytest

from controller.model.jobs import NewJob
from controller.model.releases import Release
from tests.buildpack.conftest import GitTestServer
from tests.buildpack.image_chroot import (
    BUILD_ENV,
    BUILD_TIMEOUT_S,
    CA_BUNDLE,
    ImageChroot,
    example_files,
    push,
    request_paths,
    run_in_slug,
    unpack_slug,
)

pytestmark = [pytest.mark.slow, pytest.mark.needs_root, pytest.mark.timeout(1800)]


async def test_express_example_builds_and_serves(
    image_server: GitTestServer, image_chroot: ImageChroot, tmp_path: Path
) -> None:
    status, text = await push(image_server, example_files("nodejs"))
    assert status == 0, text
    for line in (
        "-----> Node.js app detected",
        "-----> Using Node.js 26.",
        ", for 26.x",
        "-----> Installing dependencies",
        "-----> Process web: ",
    ):
        assert line in text
    slug = unpack_slug(image_server, tmp_path / "slug")
    assert await request_paths(image_chroot, slug, ["/"]) == {"/": (200, "Hello from Flynn on port PORT\n")}
    assert await run_in_slug(image_chroot, slug, "node", "-e", "process.exit(42)") == (42, "")


async def test_flask_example_builds_and_serves(
    image_server: GitTestServer, image_chroot: ImageChroot, tmp_path: Path
) -> None:
    status, text = await push(image_server, example_files("flask"))
    assert status == 0, text
    assert "-----> Python app detected" in text
    assert "-----> Installing requirements from requirements.txt" in text
    slug = unpack_slug(image_server, tmp_path / "slug")
    responses = await request_paths(image_chroot, slug, ["/"])
    assert responses["/"][0] == 200
    assert "Hello from Flynn on port PORT" in responses["/"][1]
    script = "import os, sys, flask; print(*map(os.getenv, sys.argv[1:])); sys.exit(42)"
    names = ("WEB_CONCURRENCY", "FORWARDED_ALLOW_IPS")
    assert await run_in_slug(image_chroot, slug, "python", "-c", script, *names) == (42, "2 *\n")


@pytest.mark.parametrize("language", ["ruby", "go", "rust", "php"])
async def test_debian_language_example_builds_and_serves(
    image_server: GitTestServer, image_chroot: ImageChroot, tmp_path: Path, language: str
) -> None:
    has_assets = language in ("ruby", "php")
    assets = {"package.json": '{"scripts": {"build": "touch built"}}'} if has_assets else {}
    status, text = await push(image_server, example_files(language) | assets)
    assert status == 0, text
    assert "-----> Installing Debian packages:" in text
    slug = unpack_slug(image_server, tmp_path / "slug")
    assert (slug / "app/built").exists() == has_assets
    assert await request_paths(image_chroot, slug, ["/"]) == {"/": (200, "Hello from Flynn on port PORT\n")}


async def test_java_example_builds_offline_with_debian_maven(
    image_server: GitTestServer, image_chroot: ImageChroot, tmp_path: Path
) -> None:
    """Debian packages Maven's core plugins in a local repository, so the build needs no Maven Central."""
    plugins = [f"libmaven-{name}-plugin-java" for name in ("clean", "compiler", "jar", "resources")]
    extra_files = {
        "Aptfile": "\n".join([*plugins, "libsurefire-java"]),
        ".mvn/maven.config": "-o\n-Dmaven.repo.local=/usr/share/maven-repo",
        "system.properties": "java.runtime.version=21",
    }
    status, text = await push(image_server, example_files("java") | extra_files)
    assert status == 0, text
    assert "Maven and Java 21" in text
    slug = unpack_slug(image_server, tmp_path / "slug")
    assert await request_paths(image_chroot, slug, ["/"]) == {"/": (200, "Hello from Flynn on port PORT\n")}


async def test_php_detects_https_from_forwarded_header(
    image_server: GitTestServer, image_chroot: ImageChroot, tmp_path: Path
) -> None:
    status, text = await push(image_server, {"index.php": "<?php echo $_SERVER['HTTPS'] ?? 'plain';"})
    assert status == 0, text
    slug = unpack_slug(image_server, tmp_path / "slug")
    for protocol, expected in (("http", "plain"), ("https", "on")):
        responses = await request_paths(image_chroot, slug, ["/"], **{"X-Forwarded-Proto": protocol})
        assert responses == {"/": (200, expected)}


async def test_static_example_hides_internal_files(
    image_server: GitTestServer, image_chroot: ImageChroot, tmp_path: Path
) -> None:
    status, text = await push(
        image_server, example_files("static") | {"Procfile": "", "404.html": "not found", "sub/index.html": "s"}
    )
    assert status == 0, text
    assert "-----> Process web: " in text
    slug = unpack_slug(image_server, tmp_path / "slug")
    paths = ["/", "/style.css", "/.hostd/start", "/Procfile", "/nosuch", "/sub"]
    responses = await request_paths(image_chroot, slug, paths)
    assert "Hello from Flynn" in responses["/"][1]
    assert "font-family" in responses["/style.css"][1]
    assert [responses[path][0] for path in paths] == [200, 200, 404, 404, 404, 200]
    assert responses["/nosuch"][1] == "not found"


async def test_other_node_version_is_downloaded_then_cached(
    image_server: GitTestServer, image_chroot: ImageChroot, tmp_path: Path
) -> None:
    app = {
        "package.json": json.dumps({"engines": {"node": "20.x"}, "scripts": {"start": "node s.js"}}),
        "s.js": "require('http').createServer((q,r)=>r.end(process.version)).listen(process.env.PORT)",
    }
    status, text = await push(image_server, app)
    assert status == 0, text
    assert "-----> Using Node.js 20." in text
    assert "-----> Process web: " in text
    status, text = await push(image_server, app | {"changed": ""})
    assert "Reusing the dependencies" in text
    responses = await request_paths(image_chroot, unpack_slug(image_server, tmp_path / "slug"), ["/"])
    assert responses["/"][1].startswith("v20.")


@pytest.mark.parametrize(
    ("files", "messages"),
    [
        (
            {"package.json": '{"engines": {"node": "999.x"}}'},
            ["No Node.js version satisfies '999.x'", "flynn env set BUILD_NODE_VERSION="],
        ),
        ({"package.json": '{"engines": {"node": "newest"}}'}, ["'newest' is not a version range"]),
        ({"package.json": "{"}, ["Failed to parse package.json"]),
        (
            {"requirements.txt": "", ".python-version": "3.99"},
            ["Python 3.99 is not available", "The default version is"],
        ),
        ({"requirements.txt": "", "runtime.txt": "ruby-1"}, ["runtime.txt: 'ruby-1' is not a Python version"]),
        (
            {"requirements.txt": "no-such-package-of-hostd==99"},
            ["Failed to install requirements from requirements.txt"],
        ),
        ({"Pipfile": ""}, ["Pipfile.lock is missing", "Run `pipenv lock` and commit the result"]),
        ({"requirements.txt": "python-ldap==3.4.4"}, ["APTFILE_PACKAGES='libldap-dev"]),
        ({"index.html": "", "Staticfile": "root: ../.."}, ["root '../..' is not a directory in this repository"]),
    ],
)
async def test_build_error_reports_reason_and_hint(
    image_server: GitTestServer, files: dict[str, str], messages: list[str]
) -> None:
    status, text = await push(image_server, files | {"Procfile": "web: true"})
    assert status != 0
    for message in messages:
        assert message in text, text
    assert image_server.controller.releases == []


async def test_stack_python_is_used_regardless_of_host_python(image_server: GitTestServer) -> None:
    files = {"requirements.txt": "", ".python-version": "3.13", "Procfile": "web: true"}
    status, text = await push(image_server, files)
    assert status == 0, text
    assert "-----> Using Python 3.13." in text
    assert "in .python-version" in text


_COMPILE_SCRIPT = """
import os, pathlib
from buildpack.builder import context
from buildpack.builder.packs import python
python.compile(context.BuildContext(pathlib.Path("/app"), pathlib.Path("/cache"), {}, os.environ))
"""
_PYPROJECT = """
[project]
name = "example"
version = "1"
requires-python = ">=3.11"
dependencies = ["itsdangerous==2.1.2"]
[dependency-groups]
dev = ["iniconfig"]
"""
_PIPFILE = """
[packages]
itsdangerous = "==2.1.2"
[dev-packages]
iniconfig = "*"
"""


@pytest.mark.parametrize(
    ("package_manager", "project", "text", "lock_command"),
    [
        ("uv", "pyproject.toml", _PYPROJECT, "uv lock"),
        ("poetry", "pyproject.toml", _PYPROJECT, "uvx poetry==2.5.3 -n lock"),
        ("pipenv", "Pipfile", _PIPFILE, "uvx pipenv==2026.14.2 lock"),
    ],
    ids=lambda text: text if text.isalpha() else "",
)
async def test_python_lock_file_is_honored_and_outdated_one_is_reported(
    image_chroot: ImageChroot, package_manager: str, project: str, text: str, lock_command: str
) -> None:
    script = f"""
        mkdir -p /app && cd /app && cat > {project} && {lock_command} >&2 || exit 9
        compile() {{ python3 -P -c '{_COMPILE_SCRIPT}'; }}
        compile && ls .hostd/python/lib/python*/site-packages
        echo SECOND BUILD
        sed -i s/2.1.2/2.2.0/ {project} && compile || echo REFUSED
    """
    environment = {**BUILD_ENV, "UV_CACHE_DIR": "/cache/uv"}
    bundle = dict.fromkeys(("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "PIP_CERT"), CA_BUNDLE)
    process = await asyncio.create_subprocess_exec(
        *image_chroot.command(["sh", "-c", script], environment | bundle | {"HOME": "/tmp"}),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    stdout, _ = await asyncio.wait_for(process.communicate(text.encode()), BUILD_TIMEOUT_S)
    first_output, _, second_output = stdout.decode().partition("SECOND BUILD")
    assert "itsdangerous==2.1.2" in first_output
    assert "iniconfig" not in stdout.decode()
    assert f"{package_manager} lock" in second_output  # the command that updates the lock file
    is_resolved_again = package_manager == "pipenv"
    assert ("+ itsdangerous==2.2.0" in second_output) == is_resolved_again
    assert second_output.endswith("REFUSED\n") != is_resolved_again


async def test_unpackaged_python_app_starts_without_procfile(
    image_server: GitTestServer, image_chroot: ImageChroot, tmp_path: Path
) -> None:
    files = {
        "pyproject.toml": '[project]\nname = "x"\nversion = "1"\ndependencies = ["gunicorn"]\n',
        "main.py": "from my_site import text\n\ndef serve(environment, start):\n    start('200 OK', [])\n"
        "    return [text.HELLO]\n\napp = serve\n",
        "my_site/text.py": "HELLO = b'hello'\n",
        "static/style.css": "",
        "templates/index.html": "",
    }
    status, text = await push(image_server, files)
    assert status == 0, text
    assert "-----> Process web: gunicorn" in text
    assert await request_paths(image_chroot, unpack_slug(image_server, tmp_path / "slug"), ["/"]) == {
        "/": (200, "hello")
    }


async def test_custom_buildpack_runs_with_heroku_api(
    image_server: GitTestServer, image_chroot: ImageChroot, tmp_path: Path
) -> None:
    pack = {
        "pack/bin/detect": "#!/bin/sh\necho Custom\n",
        "pack/bin/compile": '#!/bin/bash\nset -e\necho "-----> compile $# $(cat "$3/GREETING")"\n'
        'mkdir -p "$1/.profile.d"\necho "export X=$(cat "$3/GREETING")" > "$1/.profile.d/x.sh"\n'
        'test -x bin/compile\ntest ! -e "$3/PATH"\necho build >> "$2/builds"; wc -l < "$2/builds"\n',
        "pack/bin/release": "#!/bin/sh\nprintf '%s\\n' --- addons: '  - db' default_process_types:\n"
        "printf '%s\\n' '  web: \"echo \\\"hi\\\"\"' '  worker: sleep 1'\n",
        "Procfile": "web: echo $X\n",
    }
    app = image_server.controller.add_app("example")
    git = image_server.git("example")
    await git.commit(pack)
    await git("push", image_server.url("example"), "master")
    environment = {"BUILDPACK_URL": "./pack", "GREETING": "hello", "PATH": "/nonsense"}
    image_server.controller.current_releases[app.id] = Release(
        id="r", app_id=app.id, number=1, artifact_ids=(), env=environment
    )
    result = await git("push", image_server.url("example"), "master")
    assert result.status == 0, result.text
    assert "-----> Custom app detected" in result.text
    assert "-----> compile 3 hello" in result.text
    assert "-----> Process web: echo $X" in result.text
    assert "-----> Process worker: sleep 1" in result.text
    assert set(image_server.controller.releases[-1].processes) == {"web", "worker"}
    assert await run_in_slug(image_chroot, unpack_slug(image_server, tmp_path / "slug"), "sh", "-c", "echo $X") == (
        0,
        "hello\n",
    )


async def test_list_of_buildpacks_gives_an_app_two_runtimes(
    image_server: GitTestServer, image_chroot: ImageChroot, tmp_path: Path
) -> None:
    both = "node -p 1 && python -c 'import six; print(2)'"
    files = {
        "app.json": '{"buildpacks": [{"url": "heroku/nodejs"}, {"url": "heroku/python"}, {"url": "./pack"}]}',
        "package.json": "{}",
        "requirements.txt": "six\n",
        "pack/bin/detect": "#!/bin/sh\necho Custom\n",
        "pack/bin/compile": f'#!/bin/sh\n({both}) > "$1/built"\n',
        "Procfile": "worker: sleep 1\n",
    }
    status, text = await push(image_server, files)
    assert status == 0, text
    slug = unpack_slug(image_server, tmp_path / "slug")
    assert await run_in_slug(image_chroot, slug, "sh", "-c", f"cat built && {both}") == (0, "1\n2\n1\n2\n")


async def test_stack_has_tools_that_buildpacks_need(image_chroot: ImageChroot) -> None:
    tools = "autoconf automake bzip2 curl envsubst file gcc git gpg jq lsb_release make patch rsync unzip wget xz zip"
    command = image_chroot.command(["sh", "-c", f"which {tools} | wc -l"], {"PATH": "/usr/local/bin:/usr/bin:/bin"})
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    assert int((await process.communicate())[0]) == len(tools.split())


async def test_app_cannot_shadow_builder_modules(image_server: GitTestServer) -> None:
    shadowing_module = "raise SystemExit('app module was imported')"
    modules = ("json.py", "buildpack/__init__.py", "packaging/__init__.py", "tarfile.py", "platform.py")
    files = {"Staticfile": "root: public", "public/index.html": "x", **dict.fromkeys(modules, shadowing_module)}
    status, text = await push(image_server, files)
    assert status == 0, text
    assert "app module was imported" not in text


async def test_full_builder_disk_is_reported(image_server: GitTestServer, image_chroot: ImageChroot) -> None:
    def command(new: NewJob) -> list[str]:
        build_command = shlex.join(list(new.args))
        build_on_small_disk = f"mount -t tmpfs -o size=64k t /app && exec {build_command}"
        environment = {**BUILD_ENV, **new.env}
        return image_chroot.command(["sh", "-c", f"mkdir -p /app && {build_on_small_disk}"], environment)

    image_server.controller.command = command
    status, text = await push(image_server, {"index.html": "x" * 200_000})
    assert status != 0
    assert "The builder's disk is full" in text
