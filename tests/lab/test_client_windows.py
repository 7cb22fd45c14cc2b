"""The client on Windows builds of Python, under Wine, against a real node. docs/client.md lists the limits."""

from __future__ import annotations

import json
import os
import random
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from controller.client.blocking import SyncControllerClient
from controller.model.endpoints.credentials import APPROVE_CLI_LOGIN
from controller.model.signin import CliLoginCode
from discovery.wire.http.sync_client import SyncHttpClient
from rootfs.build.client import PYTHON_VERSIONS
from tests.lab.users import browser_session
from tests.support import machine, wine
from tests.support.wine import Windows
from vagrant.lab.machine import Machine
from vagrant.lab.sandbox import sh

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.needs(machine.X86_64, machine.MICROMAMBA),
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(3000),
]

FLYNN = ("flynn", "-a", "site")
BINARY_DATA = b"\r\n\x1a\n" + random.Random(1).randbytes(3_000_000)
CONSOLE_SCRIPT = """
import ctypes, pathlib, struct, subprocess, sys, time
kernel32 = ctypes.WinDLL("kernel32")
stdin, stdout = kernel32.GetStdHandle(-10), kernel32.GetStdHandle(-11)
def state():
    mode = ctypes.c_ulong()
    modes = [kernel32.GetConsoleMode(handle, ctypes.byref(mode)) and mode.value for handle in (stdin, stdout)]
    return modes, kernel32.GetConsoleOutputCP()
before = state()
process = subprocess.Popen(sys.argv[1:])
while process.poll() is None and not pathlib.Path("resize").exists():
    time.sleep(0.1)
assert kernel32.SetConsoleWindowInfo(stdout, True, struct.pack("4h", 0, 0, 99, 29))
print(f"status={process.wait()} restored={state() == before}")
"""
"""Run a command, shrink its window to 30 by 100 once the file `resize` exists, and check the console's state."""


@pytest.fixture(scope="session", autouse=True)
def downloads() -> None:
    """Download before the tests enter the lab's network."""
    for version in PYTHON_VERSIONS:
        wine.download(version)


@pytest.fixture(scope="module")
def browser(node: Machine) -> SyncControllerClient[SyncHttpClient]:
    return browser_session(node)


@pytest.fixture(scope="module", params=PYTHON_VERSIONS)
def windows(
    request: pytest.FixtureRequest, node: Machine, browser: SyncControllerClient[SyncHttpClient]
) -> Iterator[Windows]:
    """Install the client from the cluster, sign in, and deploy the app `site`. Wine has no PowerShell or curl.exe."""
    line = json.loads(node.run("flynn", "cluster", "installer", "--json"))["powershell"]
    curl_args, python_args = (shlex.split(command)[1:] for command in line.split("|"))
    with wine.start_windows(request.param) as windows:
        (windows.work_dir / "install.py").write_text(sh("curl", *curl_args))
        with windows.console("python", *("install.py" if arg == "-" else arg for arg in python_args)) as console:
            code = console.expect(r"code:\s+(\w{4}-\w{4}-\w{4})")[1]
            browser.send(APPROVE_CLI_LOGIN(body=CliLoginCode(code=code)))
            console.expect("Signedintocluster'default'asalice")
        source = windows.work_dir / "site"
        (source / "tools").mkdir(parents=True)
        (source / "index.html").write_text(request.param)
        (source / "data.bin").write_bytes(BINARY_DATA)
        (source / "tools/grüß").write_text("#!/bin/sh\ncat\nexit 7\n")
        if b"site" not in windows.run("flynn", "apps").stdout:
            windows.run("flynn", "create", "site")
        windows.run(*FLYNN, "deploy", r"C:\work\site")
        yield windows


def test_help_and_errors_have_their_usual_form(windows: Windows) -> None:
    assert b"Get started:\n" in windows.run("flynn", "--help").stdout  # This imports every command.
    assert windows.run(*FLYNN, "ps").stderr == b""
    assert "'日本'" in windows.run("flynn", "日本", status=64).stderr.decode()


def test_deployed_script_is_executable_and_pipes_are_binary(windows: Windows) -> None:
    assert windows.run(*FLYNN, "run", "tools/grüß", stdin=BINARY_DATA, status=7).stdout == BINARY_DATA


def test_log_is_followed_until_control_c(windows: Windows, node: Machine) -> None:
    with windows.console(*FLYNN, "log", "-f") as console:
        for word in ("first", "später"):
            node.run(*FLYNN, "run", "-d", "-l", "echo", f"{word}-{windows.init_pid}")
            console.expect(f"{word}-{windows.init_pid}")
        console.type("\x03")
        assert console.process.wait(10) == 130


def test_tunnel_carries_requests_until_control_c(windows: Windows, node: Machine) -> None:
    port = node.run(*FLYNN, "exec", "web", "--", "printenv", "PORT").strip()
    with windows.console("flynn", "tunnel", f"site:{port}") as console:
        address = console.expect(r"tcp://(127.0.0.1:\d+)\s")[1]
        for name in ("index.html", "data.bin"):
            content = SyncHttpClient(f"http://{address}").request("GET", f"/{name}")
            assert content == (windows.work_dir / "site" / name).read_bytes()
        console.type("\x03")
        assert console.process.wait(30) == 130


def test_local_command_gets_variables_and_sets_the_exit_status(windows: Windows) -> None:
    result = windows.run(*FLYNN, "local", "-e", "WORD=hello", "--", "cmd", "/c", "echo %WORD%& exit 3", status=3)
    assert result.stdout.strip() == b"hello"


def test_console_is_raw_follows_a_resize_and_is_restored(windows: Windows) -> None:
    (windows.work_dir / "console.py").write_text(CONSOLE_SCRIPT)
    script = "stty raw -echo; echo größe $(stty size); head -c 3 | od -An -tx1"
    script += "; until stty size | grep -q '30 100'; do sleep 0.1; done; exit 5"
    with windows.console("python", "console.py", *FLYNN, "run", "--", "sh", "-c", script) as console:
        console.expect("größe40200")
        console.type("\x1aé")
        console.expect("1ac3a9")
        (windows.work_dir / "resize").touch()
        console.expect("status=5restored=True")


def test_files_are_copied_in_both_directions(windows: Windows, node: Machine) -> None:
    windows.run(*FLYNN, "cp", r"C:\work\site", "web:/tmp")
    script = "cd /tmp/site; stat -c %a data.bin tools tools/*; ln -s data.bin link"
    assert node.run(*FLYNN, "exec", "web", "--", "sh", "-ec", script).split() == ["644", "755", "755"]
    assert b"Skipped './link'" in windows.run(*FLYNN, "cp", "web:/tmp/site", r"C:\work\copy").stderr
    assert (windows.work_dir / "copy/data.bin").read_bytes() == BINARY_DATA


def test_download_cannot_leave_its_directory(windows: Windows, node: Machine) -> None:
    script = r"mkdir /tmp/hostile; head -c 999999 /dev/zero >'/tmp/hostile/..\..\escaped'"
    node.run(*FLYNN, "exec", "web", "--", "sh", "-ec", script)
    assert b"escaped" in windows.run(*FLYNN, "cp", "web:/tmp/hostile", ".", status=1).stderr
    assert not (windows.work_dir / "escaped").exists()


def test_proxy_command_carries_a_push_from_linux_git(windows: Windows, tmp_path: Path) -> None:
    sh("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", f"{tmp_path}/key")
    windows.run("flynn", "key", "add", "-", stdin=(tmp_path / "key.pub").read_bytes())
    drive = windows.work_dir.parent
    settings = (drive / "users/root/.ssh/flynn_config").read_text().replace('File "C:', f'File "{drive}')
    (tmp_path / "ssh").write_text(settings.replace("ProxyCommand", f"ProxyCommand {shlex.join(windows.command())}"))
    (cluster,) = json.loads(windows.run("flynn", "cluster", "list", "--json").stdout)
    script = f"""
        git init -q -b main site; cd site; cp -r {windows.work_dir}/site/. .; git add .
        git -c user.name=Alice -c user.email=alice@lab.test commit -q -m Site
        git push -f ssh://git@{cluster["git_address"]}/site.git main
    """
    ssh = f"ssh -F {tmp_path}/ssh -i {tmp_path}/key -o BatchMode=yes"  # Only the settings provide the host key.
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, env=os.environ | {"GIT_SSH_COMMAND": ssh}, check=True)
