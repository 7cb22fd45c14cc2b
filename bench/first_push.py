"""Measure an app's first push, against the same steps on the host and against release 1.0.0.

Most apps are pushed to a cluster on which another app already uses their runtime. The very first push to a new cluster
may have to fetch that runtime, and is measured separately.
"""

from __future__ import annotations

import http.client
import os
import secrets
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from bench.idle import current_and_baseline_nodes, running_platform
from bench.measure import Row, interleave, row
from bench.push_to_200 import POLL_INTERVAL_S, fetch_page
from vagrant.lab.apps import commit, new_app
from vagrant.lab.sandbox import COMMAND_TIMEOUT_S, ROOT, Sandbox

PORT = 8000
"""The direct arm runs in the node's network namespace, with its proxy settings."""
_INSTALL_TOOLS = (
    "npm install --silent --prefix tools node@24 npm@11 && python3 -m pip install -q --target tools/python uv"
)
_LOCK_PACKAGES = """
echo '{"type": "module", "scripts": {"build": "react-router build",
  "start": "react-router-serve ./build/server/index.js"}}' > package.json
npm install --package-lock-only react-router @react-router/node @react-router/serve isbot react react-dom
npm install --package-lock-only -D @react-router/dev vite
"""
_ADD_DEPENDENCY = {"nodejs": "npm install --package-lock-only dayjs", "django": "echo tomli-w >> requirements.txt"}
_DIRECT_STEPS = {
    "nodejs": "npm ci --no-audit --no-fund && npm run build && NODE_ENV=production npm start",
    "django": "uv venv --python 3.13 && . .venv/bin/activate && uv pip install --compile-bytecode -r requirements.txt "
    "&& python manage.py collectstatic --noinput && gunicorn --workers 2 shop.wsgi",
}


def write_react_router_app(lab: Sandbox, directory: Path, path: str) -> None:
    """Create a React Router project with the newest packages. The npm that locks them is found in `path`."""
    shutil.copytree(ROOT / "tests/scaffolds/forms/react-router", directory)
    lab.run("sh", "-ec", _LOCK_PACKAGES, cwd=directory, environment={"PATH": path})


def time_until(answers: Callable[[], object], has_failed: Callable[[], object], started_s: float) -> float:
    """Poll until the app answers, and return the seconds since `started_s`. Raises `RuntimeError`."""
    while not answers():
        if has_failed() or time.monotonic() > started_s + COMMAND_TIMEOUT_S:
            raise RuntimeError("the app did not answer")
        time.sleep(POLL_INTERVAL_S)
    return time.monotonic() - started_s


def fetch_direct_page(address: str, port: int) -> str:
    """Return the home page of a server that is not behind the router, or an empty string unless the status is 200."""
    with suppress(OSError), closing(http.client.HTTPConnection(address, port, timeout=5)) as connection:
        connection.request("GET", "/")
        response = connection.getresponse()
        if response.status == 200:
            return response.read().decode()
    return ""


def time_push(lab: Sandbox, repository: Path, text: str = "") -> float:
    """Push the app that is named like its repository, and return the time until its home page contains `text`.

    It returns only after git has exited. Raises `RuntimeError` or `AssertionError` if the push fails.
    """

    def answers() -> bool:
        page = fetch_page(lab, f"{repository.name}.flynn.test")
        return bool(page) and text in page

    os.sync()
    started_s = time.monotonic()
    with ThreadPoolExecutor() as pool:
        push = pool.submit(lab.run, "git", "push", "flynn", "main", cwd=repository)
        duration_s = time_until(answers, lambda: push.done() and push.exception(), started_s)
        push.result()
    return duration_s


def push_s(lab: Sandbox, source: Path) -> float:
    """Push to a new app, which has no caches of its own, and return the time until its first answer."""
    repository = new_app(lab, f"{source.name}-{secrets.token_hex(3)}", source, "main")
    duration_s = time_push(lab, repository)
    lab.run("flynn", "delete", "--purge", "-y", "--with-volumes", cwd=repository)
    return duration_s


def cold_push_s(source: Path) -> float:
    """Start a new cluster, and return the time from its very first push until the first answer."""
    with running_platform(suffix="c") as lab:
        lab.run("flynn", "key-add")
        lab.run("hostd", "run", "--image", "build", "--", "true")  # waits until the node has unpacked its images
        return push_s(lab, source)


def deploy_other_app(lab: Sandbox, source: Path, path: str) -> None:
    """Deploy an app that needs the same runtime as `source`, and leave it running.

    It is a copy, so that the platform chooses the same version. It has one more dependency, because the blob store
    could otherwise already have the layer of dependencies that the measured push is meant to upload.
    """
    repository = new_app(lab, f"other-{source.name}", source, "main")
    lab.run("sh", "-ec", _ADD_DEPENDENCY[source.name], cwd=repository, environment={"PATH": path})
    commit(lab, repository, "Add a dependency")
    time_push(lab, repository)


def direct_s(lab: Sandbox, source: Path, path: str) -> float:
    """Install, build and start a copy of the app with empty caches, and return the time until its first answer."""
    answers = partial(fetch_direct_page, lab.host_ip, PORT)
    with tempfile.TemporaryDirectory(dir=source.parent) as work_dir:
        directory = shutil.copytree(source, Path(work_dir, "app"))
        variables = (f"PATH={path}", f"PORT={PORT}", f"npm_config_cache={work_dir}/npm", f"UV_CACHE_DIR={work_dir}/uv")
        os.sync()
        started_s = time.monotonic()
        command = ("setsid", "env", *variables, "sh", "-c", _DIRECT_STEPS[source.name])
        with lab.start(*command, cwd=directory, stdout=subprocess.DEVNULL) as process:
            try:
                return time_until(answers, lambda: process.poll() is not None, started_s)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)


def measure(rounds: int) -> list[Row]:
    """Return the rows `first_push_APP`, `first_push_APP_cold` and `first_push_APP_release`."""
    rows = []
    with current_and_baseline_nodes() as (current, release):
        work_dir = current.directory / "first-push"
        work_dir.mkdir()
        python_dir = work_dir / "python"  # Django needs a newer Python than Debian 12 has.
        subprocess.run(
            ["micromamba", "create", "-qy", "-c", "conda-forge", "-p", python_dir, "python=3.13"], check=True
        )
        path = f"{work_dir}/tools/node_modules/.bin:{work_dir}/tools/python/bin:{python_dir}/bin:{os.environ['PATH']}"
        current.run("sh", "-ec", _INSTALL_TOOLS, cwd=work_dir, environment={"PATH": path})
        write_react_router_app(current, work_dir / "nodejs", path)
        shutil.copytree(ROOT / "tests/apps/django-shop", work_dir / "django")
        for lab in (current, release):
            lab.run("flynn", "key-add")
        for name in _DIRECT_STEPS:
            for lab in (current, release):
                deploy_other_app(lab, work_dir / name, path)
            arms = {
                "cold": partial(cold_push_s, work_dir / name),
                "hostd": partial(push_s, current, work_dir / name),
                "release": partial(push_s, release, work_dir / name),
                "direct": partial(direct_s, current, work_dir / name, path),
            }
            samples = interleave(arms, rounds)
            rows += [
                row(f"first_push_{name}{suffix}", samples[arm], samples["direct"], "the same steps on the host", "s")
                for arm, suffix in (("hostd", ""), ("cold", "_cold"), ("release", "_release"))
            ]
    return rows
