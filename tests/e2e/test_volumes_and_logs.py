"""A volume fills up and is enlarged, and a log is read by time."""

from __future__ import annotations

import json
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest

from discovery import clock
from tests.support.hints import hint_command
from tests.support.waiting import wait_until
from vagrant.lab.registry import LabRegistry
from vagrant.lab.sandbox import Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(900)]
CONFIG = """
name: files
source: {image: "IMAGE"}
processes:
  web: {count: 2, command: exec httpd -f -p $PORT -h /data, volumes: [{name: data, path: /data, size_bytes: 64M}]}
"""


def flynn(sandbox: Sandbox, *args: str) -> str:
    return sandbox.run("flynn", "-a", "files", *args).out


@pytest.fixture(scope="module", autouse=True)
def app(sandbox: Sandbox, registry: LabRegistry) -> Iterator[None]:
    (sandbox.directory / "files.yaml").write_text(CONFIG.replace("IMAGE", registry.add("tiny", name="team/files:v1")))
    flynn(sandbox, "registry", "add", registry.address, "--insecure")
    flynn(sandbox, "apply", "files.yaml", "-y")
    yield
    flynn(sandbox, "delete", "--purge", "-y", "--with-volumes")


def test_hint_of_a_full_volume_gives_the_jobs_more_space(sandbox: Sandbox) -> None:
    def hints() -> list[str]:
        problems = json.loads(sandbox.try_run("flynn", "problems", "--json").out)
        return [problem["hint"] for problem in problems if problem["kind"] == "app-volume"]

    def df_kib() -> tuple[int, int]:
        _, size, used, *_ = flynn(sandbox, "exec", "web", "--", "df", "-Pk", "/data").splitlines()[1].split()
        return int(size), int(used)

    flynn(sandbox, "exec", "web", "--", "sh", "-c", "cat /dev/zero > /data/file; sync")
    (volume,) = json.loads(flynn(sandbox, "volume", "--json"))
    assert volume["usage"]["used_bytes"] == df_kib()[1] * 1024
    (hint,) = wait_until("the volume is reported", hints, timeout_s=90)
    result = sandbox.try_run(*hint_command(hint, "resize"))
    if result.status:  # Without CAP_SYS_RESOURCE, the kernel does not enlarge a mounted volume.
        sandbox.run(*hint_command(result.text, "--stop"))
    size_kib, used_kib = df_kib()
    assert size_kib > 110 * 1024
    assert used_kib > 45 * 1024
    assert " 128M " in flynn(sandbox, "volume")
    wait_until("the problem ends", lambda: not hints(), timeout_s=90)


def test_log_is_selected_by_time(sandbox: Sandbox) -> None:
    def words(*options: str) -> list[str]:
        return [line for line in flynn(sandbox, "log", "-r", "-t", "run", *options).splitlines() if " " not in line]

    times: list[str] = []
    for word in ("first", "second", "third"):
        times.append(datetime.fromtimestamp(clock.now_s(), UTC).isoformat())
        flynn(sandbox, "run", "--detached", "echo", word)
        wait_until("the line is logged", lambda: len(words()) == len(times))

    assert words("--since", times[1]) == ["second", "third"]
    assert words("--since", "1h", "--until", times[2]) == ["first", "second"]
    assert words("--until", "1h") == []
