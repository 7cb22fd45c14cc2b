"""Measure an app's first push, against the same steps on the host and against release 1.0.0."""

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

from bench.idle import current_and_baseline_nodes
from bench.measure import Row, interleave, row
from bench.push_to_200 import POLL_INTERVAL_S, fetch_page
from vagrant.lab.apps import new_app
from vagrant.lab.sandbox import COMMAND_TIMEOUT_S, ROOT, Sandbox

PORT = 8000
"""The direct arm runs in the node's network namespace, with its proxy settings."""
_PREPARATION = """
npm install --silent --prefix tools node@24 npm@11 && python3 -m pip install -q --target tools/python uv
cp -r "$1/tests/apps/django-shop" django && cp -r "$1/tests/scaffolds/forms/react-router" nodejs && cd nodejs
echo '{"type": "module", "scripts": {"build": "react-router build",
  "start": "react-router-serve ./build/server/index.js"}}' > package.json
npm install --package-lock-only react-router @react-router/node @react-router/serve isbot react react-dom
npm install --package-lock-only -D @react-router/dev vite
"""
_DIRECT_STEPS = {
    "nodejs": "npm ci --no-audit --no-fund && npm run build && NODE_ENV=production npm start",
    "django": "uv venv --python 3.13 && . .venv/bin/activate && uv pip install --compile-bytecode -r requirements.txt "
    "&& python manage.py collectstatic --noinput && gunicorn --workers 2 shop.wsgi",
}


def _time_until(answers: Callable[[], object], has_failed: Callable[[], object], started_s: float) -> float:
    while not answers():
        if has_failed() or time.monotonic() > started_s + COMMAND_TIMEOUT_S:
            raise RuntimeError("the app did not answer")
        time.sleep(POLL_INTERVAL_S)
    return time.monotonic() - started_s


def push_s(lab: Sandbox, source: Path) -> float:
    """Push to a new app, which has no caches, and return the time until its first answer."""
    name = f"{source.name}-{secrets.token_hex(3)}"
    directory = new_app(lab, name, source, "main")
    started_s = time.monotonic()
    with ThreadPoolExecutor() as pool:
        push = pool.submit(lab.run, "git", "push", "flynn", "main", cwd=directory)
        answers = partial(fetch_page, lab, f"{name}.flynn.test")
        duration_s = _time_until(answers, lambda: push.done() and push.exception(), started_s)
        push.result()
    lab.run("flynn", "delete", "--purge", "-y", "--with-volumes", cwd=directory)
    return duration_s


def direct_s(lab: Sandbox, source: Path, path: str) -> float:
    """Install, build and start a copy of the app with empty caches, and return the time until its first answer."""

    def answers() -> bool:
        with suppress(OSError), closing(http.client.HTTPConnection(lab.host_ip, PORT, timeout=5)) as connection:
            connection.request("GET", "/")
            return connection.getresponse().status == 200
        return False

    with tempfile.TemporaryDirectory(dir=source.parent) as work_dir:
        directory = shutil.copytree(source, Path(work_dir, "app"))
        variables = (f"PATH={path}", f"PORT={PORT}", f"npm_config_cache={work_dir}/npm", f"UV_CACHE_DIR={work_dir}/uv")
        started_s = time.monotonic()
        command = ("setsid", "env", *variables, "sh", "-c", _DIRECT_STEPS[source.name])
        with lab.start(*command, cwd=directory, stdout=subprocess.DEVNULL) as process:
            try:
                return _time_until(answers, lambda: process.poll() is not None, started_s)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)


def measure(rounds: int) -> list[Row]:
    """Return the rows `first_push_APP` and `first_push_APP_release`, whose first arm is release 1.0.0."""
    rows = []
    with current_and_baseline_nodes() as (current, release):
        work_dir = current.directory / "first-push"
        work_dir.mkdir()
        python_dir = work_dir / "python"  # Django needs a newer Python than Debian 12 has.
        subprocess.run(
            ["micromamba", "create", "-qy", "-c", "conda-forge", "-p", python_dir, "python=3.13"], check=True
        )
        path = f"{work_dir}/tools/node_modules/.bin:{work_dir}/tools/python/bin:{python_dir}/bin:{os.environ['PATH']}"
        current.run("env", f"PATH={path}", "sh", "-ec", _PREPARATION, "sh", str(ROOT), cwd=work_dir)
        for lab in (current, release):
            lab.run("flynn", "key-add")
        for name in _DIRECT_STEPS:
            arms = {
                "hostd": partial(push_s, current, work_dir / name),
                "release": partial(push_s, release, work_dir / name),
                "direct": partial(direct_s, current, work_dir / name, path),
            }
            samples = interleave(arms, rounds)
            rows += [
                row(f"first_push_{name}{suffix}", samples[arm], samples["direct"], "the same steps on the host", "s")
                for arm, suffix in (("hostd", ""), ("release", "_release"))
            ]
    return rows
