"""app.json at the first push, and an app that `flynn apply` creates from an image."""

from __future__ import annotations

import json
import re

import pytest

from buildpack.builder.context import write
from tests.e2e.apps import sample_app
from tests.e2e.support import UNKNOWN_IMAGE_PATTERN
from vagrant.lab.apps import commit
from vagrant.lab.registry import LabRegistry
from vagrant.lab.sandbox import Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(900)]
APP_JSON = {
    "addons": ["papertrail"],
    "env": {"KEY": {"generator": "secret"}, "TOKEN": {"description": "From the vendor"}},
    "formation": {"web": {"quantity": 2}, "worker": {"quantity": 1}},
    "scripts": {"postdeploy": "[[ $TOKEN = right ]] && echo $KEY >> /data/seeded"},
}
ANSWERS_500 = (
    r"mkdir /tmp/cgi-bin; printf '#!/bin/sh\necho Status: 500 Error\necho\n' > /tmp/cgi-bin/index.cgi; "
    "chmod +x /tmp/cgi-bin/index.cgi; exec httpd -f -p $PORT -h /tmp"
)
CONFIG = """
name: queue
source: {image: "IMAGE"}
processes:
  server:
    count: 2
    command: echo started >> /data/log; exec httpd -f -p 7000
    ports: [{target: 7000}]
    volumes: [{name: data, path: /data}]
"""


@pytest.mark.usefixtures("registered_key")
def test_app_json_is_applied_once_across_failed_first_pushes(sandbox: Sandbox) -> None:
    with sample_app(sandbox, "static") as app:

        def push(worker: str, *, succeeds: bool) -> str:
            (app.directory / "Procfile").write_text(f"worker: {worker}\n")
            commit(sandbox, app.directory, "Change the worker")
            result = sandbox.try_run("git", "push", "flynn", "main", cwd=app.directory)
            assert (result.status == 0) == ("Application deployed" in result.text) == succeeds, result.text
            return result.text

        def exit_statuses(type: str) -> set[int]:
            jobs = json.loads(app.flynn("ps --all --json"))
            return {job["exit_status"] for job in jobs if job["type"] == type}

        (app.directory / "app.json").write_text(json.dumps(APP_JSON))
        app.flynn("volume add data:/data")
        app.flynn("limit set worker memory=100M")
        output = push("exit 1", succeeds=False)
        assert "flynn -a static env set TOKEN=VALUE" in output
        assert "papertrail" in output
        app.flynn("env set TOKEN=wrong")
        assert "postdeploy" in push("exit 2", succeeds=False)
        assert 1 in exit_statuses(""), "the script has failed"
        assert 2 not in exit_statuses("worker"), "no process starts after a failed script"
        key = app.flynn("env get KEY")
        app.flynn("env set TOKEN=right")
        assert "static-worker-" in push("exit 3", succeeds=False)
        assert 3 in exit_statuses("worker")
        assert key.strip() not in push("test -s /data/seeded && exec sleep inf", succeeds=True)
        assert app.flynn("run cat /data/seeded") == key
        assert app.flynn("scale").split() == ["web=2", "worker=1"]
        assert "100M" in app.flynn("limit")


@pytest.mark.usefixtures("registered_key")
def test_dokku_app_gets_its_schedule_check_scripts_and_buildpacks(sandbox: Sandbox) -> None:
    with sample_app(sandbox, "static") as app:

        def push(**keys: object) -> str:
            (app.directory / "app.json").write_text(json.dumps({"buildpacks": ["./first", "static"], **keys}))
            commit(sandbox, app.directory, "Change app.json")
            return sandbox.try_run("git", "push", "flynn", "main", cwd=app.directory).text

        def schedules() -> list[str]:
            return [schedule["name"] for schedule in json.loads(app.flynn("cron --json"))]

        write(app.directory / "first/bin/detect", "#!/bin/sh\necho First")
        write(app.directory / "first/bin/compile", '#!/bin/sh\necho ok > "$1/ready.txt"')
        write(app.directory / "Procfile", "release: echo release >> /data/log\n")
        write(app.directory / "CHECKS", "/")
        app.flynn("volume add data:/data")
        app.flynn("env set STATICFILE_ROOT=.")
        output = push(
            cron=[{"command": "echo cron >> /data/log", "schedule": "@yearly"}],
            healthchecks={"web": [{"type": "startup", "path": "/ready.txt"}]},
            scripts={"dokku": {name: f"echo {name} >> /data/log" for name in ("predeploy", "postdeploy")}},
        )
        assert "Application deployed" in output, output
        assert "Ignoring CHECKS" in output
        assert "/ready.txt" in app.flynn("healthcheck")
        (name,) = schedules()
        app.flynn(f"cron run {name}")
        assert app.flynn("run cat /data/log").split() == ["predeploy", "release", "postdeploy", "cron"]

        app.flynn("deployment timeout 20")
        output = push(healthchecks={"web": [{"path": "/missing.txt"}]})
        statuses = [deployment["status"] for deployment in json.loads(app.flynn("deployment --json"))]
        assert statuses.count("failed") == 1, output
        assert (schedules(), "/ready.txt" in app.flynn("healthcheck")) == ([name], True)
        assert "Application deployed" in push()
        assert (schedules(), "/ready.txt" in app.flynn("healthcheck")) == ([], False)


def test_image_starts_with_its_configuration_in_one_deployment(sandbox: Sandbox, registry: LabRegistry) -> None:
    def flynn(*args: str) -> str:
        return sandbox.run("flynn", "-a", "queue", *args).out

    image, file = registry.add("tiny", name="team/queue:v1"), sandbox.directory / "queue.yaml"
    flynn("registry", "add", registry.address, "--insecure")
    try:
        file.write_text(CONFIG.replace("IMAGE", image))
        flynn("apply", str(file), "-y")
        assert len(json.loads(flynn("deployment", "--json"))) == 1
        assert flynn("run", "cat", "/data/log").split() == ["started"] * 2
        plan = flynn("apply", str(file), "--prune")
        assert len(plan.splitlines()) == 1, "each change would have a line below the heading"

        exported = flynn("export")
        file.write_text(CONFIG.replace("IMAGE", image + "-missing") + "env: {A: b}\ndeploy_timeout_s: 99")
        assert sandbox.try_run("flynn", "apply", str(file), "-y").status != 0
        flynn("deploy", "--image", image)
        assert flynn("export") == exported
        assert flynn("scale").split() == ["server=2"]
    finally:
        sandbox.try_run("flynn", "-a", "queue", "delete", "--purge", "-y", "--with-volumes")
        sandbox.try_run("flynn", "registry", "remove", registry.address)


def test_failed_apply_creates_no_app_or_fails_again(sandbox: Sandbox, registry: LabRegistry) -> None:
    def failed_apply(image: str) -> str:
        file, web = sandbox.directory / "broken.yaml", {"command": ANSWERS_500}
        file.write_text(json.dumps({"name": "broken", "source": {"image": image}, "processes": {"web": web}}))
        result = sandbox.try_run("flynn", "apply", str(file), "-y")
        assert result.status != 0, result.text
        return result.text

    image = registry.add("tiny")
    sandbox.run("flynn", "registry", "add", registry.address, "--insecure")
    try:
        assert re.search(UNKNOWN_IMAGE_PATTERN, failed_apply(image + "-missing"))
        apps = sandbox.run("flynn", "apps").out
        assert "broken" not in apps
        assert "image-check" not in apps
        for _ in range(2):
            assert "answered 500" in failed_apply(image)
    finally:
        sandbox.try_run("flynn", "-a", "broken", "delete", "--purge", "-y")
        sandbox.try_run("flynn", "registry", "remove", registry.address)
