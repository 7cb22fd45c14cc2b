"""Build a Dockerfile with a 1 GB base and 20 steps, by `git push` and with buildah directly on the host.

Each round starts a new node, so the first push finds no layer in any cache. The second push changes one line of the
file that the last step copies.
"""

from __future__ import annotations

import json
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path

from bench.idle import running_platform
from bench.measure import Row, row
from bench.support.interrupts import raise_if_interrupted
from hostd.types.limits import MIB
from vagrant.lab.apps import commit, new_app
from vagrant.lab.registry import open_registry
from vagrant.lab.sandbox import Sandbox

BUILDAH_VERSION = "1.43"
BUILDAH_OPTIONS = ("--isolation=chroot", "--network=host", "--layers", "--format=docker", "--pull=newer")
BUILD_TIMEOUT_S = 1800.0
DISK_SAMPLE_INTERVAL_S = 0.2
STEPS = """\
LABEL org.opencontainers.image.title=bench
ARG USER_ID=1000
ENV PYTHONUNBUFFERED=1
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
RUN apt-get update && apt-get install -y --no-install-recommends gettext sqlite3 && rm -rf /var/lib/apt/lists/*
RUN useradd --create-home --uid $USER_ID app
WORKDIR /srv
RUN python -m venv /venv
ENV PATH=/venv/bin:$PATH
COPY requirements.txt .
RUN pip install -r requirements.txt
RUN django-admin startproject project .
RUN echo 'STATIC_ROOT = "/srv/static"' >> project/settings.py
RUN python manage.py collectstatic --noinput
RUN python -m compileall -q project
RUN mkdir data && chown -R app:app /srv
USER app
EXPOSE 8000
CMD ["gunicorn", "--bind", ":8000", "app:app"]
COPY app.py .
"""
REQUIREMENTS = "django==5.2.7\ngunicorn==23.0.0\npillow==11.3.0\npsycopg2-binary==2.9.10\n"
APP_SOURCE = 'def app(environ, start):\n    start("200 OK", [])\n    return [b"{}"]\n'


@dataclass(frozen=True)
class PushSample:
    """The times until the image was stored and until the app answered, and the peak growth of the disk until then."""

    build_s: float
    answer_s: float
    build_mib: float
    deployed_mib: float


def install_buildah(prefix: Path) -> None:
    """Install the baseline's buildah into a new directory."""
    command = ["micromamba", "create", "-qy", "-c", "conda-forge", "-p", str(prefix), f"buildah={BUILDAH_VERSION}"]
    subprocess.run(command, stdout=sys.stderr, check=True)
    (prefix / "netavark").symlink_to("/bin/false")  # required, but never run


def build_on_host(lab: Sandbox, prefix: Path, source: Path) -> tuple[float, float]:
    """Build into an empty storage. Return the duration in seconds, and the image's uncompressed size in MiB."""
    root = lab.directory / "buildah"
    buildah = [f"{prefix}/bin/buildah", f"--root={root}", f"--runroot={root}-run", "--storage-driver=overlay"]
    limits = {"nofile": resource.RLIMIT_NOFILE, "nproc": resource.RLIMIT_NPROC}  # which buildah would try to raise
    options = ["--ulimit={}={}:{}".format(name, *resource.getrlimit(limit)) for name, limit in limits.items()]
    command = ["unshare", "--mount", *buildah, "build", *BUILDAH_OPTIONS, *options, "--tls-verify=false", str(source)]
    os.sync()
    started_s = time.monotonic()
    lab.run(*command, environment={"CONTAINERS_HELPER_BINARY_DIR": str(prefix)}, timeout_s=BUILD_TIMEOUT_S)
    elapsed_s = time.monotonic() - started_s
    layers = json.loads((root / "overlay-layers/layers.json").read_bytes())
    return elapsed_s, sum(layer.get("diff-size", 0) for layer in layers) / MIB


def push(lab: Sandbox, repository: Path, answer: str) -> PushSample:
    """Push a version of the app that responds with `answer`."""
    (repository / "app.py").write_text(APP_SOURCE.format(answer))
    commit(lab, repository, answer)
    os.sync()
    used_bytes, started_s = [shutil.disk_usage(lab.state_dir).used], time.monotonic()

    def progress() -> tuple[float, float]:
        return time.monotonic() - started_s, (max(used_bytes) - used_bytes[0]) / MIB

    def follow() -> PushSample:
        built = answered = None
        with lab.start("git", "push", "flynn", "main", cwd=repository, stderr=subprocess.PIPE) as process:
            for line in process.stderr or ():
                print(f"{progress()[0]:6.1f} s {line}", end="", file=sys.stderr)
                if "Creating release" in line:
                    built = progress()
                elif built and not answered and lab.curl(f"{repository.name}.flynn.test").out == answer:
                    answered = progress()
        if process.returncode or not built or not answered:
            raise RuntimeError("the push failed")
        return PushSample(built[0], answered[0], built[1], answered[1])

    with ThreadPoolExecutor(1) as threads:
        result = threads.submit(follow)
        while not wait([result], DISK_SAMPLE_INTERVAL_S).done:
            used_bytes.append(shutil.disk_usage(lab.state_dir).used)
        return result.result()


def run_round(lab: Sandbox, base: str, prefix: Path, *, is_host_first: bool) -> dict[str, tuple[float, float]]:
    """Return our value and the baseline for each row."""
    source = lab.directory / "source"
    source.mkdir()
    (source / "Dockerfile").write_text(f"FROM {base}\n{STEPS}")
    (source / "requirements.txt").write_text(REQUIREMENTS)
    (source / "app.py").write_text(APP_SOURCE)
    repository = new_app(lab, "large", source, "main")
    lab.run("flynn", "registry", "add", base.partition("/")[0], "--insecure")
    lab.run("hostd", "run", "--image", "build", "--", "true")  # waits until the new node has unpacked its own images
    baseline = build_on_host(lab, prefix, source) if is_host_first else None
    first, second = push(lab, repository, "one"), push(lab, repository, "two")
    host_s, image_mib = baseline or build_on_host(lab, prefix, source)
    return {
        "dockerfile_build": (first.build_s, host_s),
        "dockerfile_disk": (first.build_mib, image_mib),
        "dockerfile_disk_all": (first.deployed_mib, image_mib),
        "dockerfile_change": (second.answer_s, first.answer_s),
    }


def measure(rounds: int) -> list[Row]:
    """Return the rows `dockerfile_build`, `dockerfile_disk`, `dockerfile_disk_all` and `dockerfile_change`."""
    samples = []
    with tempfile.TemporaryDirectory(prefix=f"hostd-bench-{os.getpid()}-", dir="/var/tmp") as directory:
        prefix = Path(directory, "buildah")
        install_buildah(prefix)
        for number in range(rounds):
            raise_if_interrupted()
            with running_platform() as lab, open_registry(lab.gateway) as registry:
                lab.run("flynn", "key-add")
                samples.append(run_round(lab, registry.add("python:3.13"), prefix, is_host_first=number % 2 == 1))
    baselines = {
        "dockerfile_build": ("buildah on the host", "s"),
        "dockerfile_disk": ("the image's size", "MiB"),
        "dockerfile_disk_all": ("the image's size", "MiB"),
        "dockerfile_change": ("the first push", "s"),
    }
    return [
        row(name, [sample[name][0] for sample in samples], [sample[name][1] for sample in samples], *baseline)
        for name, baseline in baselines.items()
    ]
