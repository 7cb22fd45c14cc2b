"""Faults on one node: killed daemons, a full disk, an interrupted installation, and an upgrade.

Every fault is triggered by an event, such as a line of output or a job's state, and never by a timer.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from buildpack.receive.pipeline.progress import WARNING_PREFIX
from discovery.types import Instance
from discovery.wire.http.sync_client import SyncHttpClient
from tests.e2e.support import (
    DOMAIN,
    RECOVERY_TIMEOUT_S,
    VersionedApp,
    job_label,
    jobs_of,
    kill_main_process,
    list_jobs,
    pids_named,
    run_with_trigger,
)
from tests.support.http_load import HttpLoad
from tests.support.waiting import wait_until
from vagrant.lab.apps import commit
from vagrant.lab.sandbox import ROOT, ProcessResult, Sandbox, cgroups, open_sandbox, sh

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(900)]
SYSTEM_JOB_COUNTS = {"controller": 1, "blobstore": 1, "router": 1, "gitreceive": 1}


def up_jobs(sandbox: Sandbox, app: str) -> dict[str, int]:
    """Return the PID of each of an app's jobs that is up, by job ID."""
    return {
        str(job["spec"]["id"]): int(str(job["pid"]))  # type: ignore[index]
        for job in list_jobs(sandbox)
        if job_label(job, "app_name") == app and job["status"] == "running" and job["is_up"]
    }


def pid_of(sandbox: Sandbox, component: str) -> int:
    """Return the PID that `hostd status` reports for a component."""
    features = json.loads(sandbox.run("hostd", "status", "--json").out)["features"]
    match = re.fullmatch(r"pid (\d+)", features[component])
    assert match is not None, features
    return int(match[1])


def kill_hostd(sandbox: Sandbox) -> None:
    pid = int((sandbox.run_dir / "hostd.pid").read_text())
    os.kill(pid, signal.SIGKILL)
    wait_until("hostd has exited", lambda: not Path(f"/proc/{pid}").exists() or _is_zombie(pid), 5)


def _is_zombie(pid: int) -> bool:
    try:
        return "\nState:\tZ" in Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return True  # already reaped


def restart_hostd(sandbox: Sandbox) -> None:
    kill_hostd(sandbox)
    sandbox.run("hostd", "up")


def find_leftovers(sandbox: Sandbox) -> list[str]:
    """Describe the jobs and resources that should not exist once the node has settled."""
    all_jobs = list_jobs(sandbox)
    job_ids = {str(job["spec"]["id"]) for job in all_jobs}  # type: ignore[index]
    leftovers = [f"{job['spec']['id']} is {job['status']}" for job in all_jobs if job["status"] != "running"]  # type: ignore[index]
    for app, count in Counter(job_label(job, "app_name") for job in all_jobs).items():
        expected = SYSTEM_JOB_COUNTS.get(app, 2 if app == "faulty" else count)
        if count != expected:
            leftovers.append(f"{app} has {count} jobs, not {expected}")
    leftovers += [
        f"cgroup {name}" for name in {path.name for path in cgroups() if path.parent.name == sandbox.name} - job_ids
    ]
    leftovers += [
        f"directory {path.name}" for path in (sandbox.state_dir / "jobs").iterdir() if path.name not in job_ids
    ]
    nsenter_command = ("nsenter", f"--net=/run/netns/{sandbox.name}", "--")
    ruleset = sh(*nsenter_command, "nft", "list", "ruleset")
    leftovers += [f"rule of {name}" for name in set(re.findall(r'comment "([^"]+)"', ruleset)) - job_ids]
    link_count = len(re.findall(rf"^\d+: hte{sandbox.index}-", sh(*nsenter_command, "ip", "-o", "link"), re.MULTILINE))
    networked_job_count = sum(not job["spec"]["has_host_network"] for job in all_jobs)  # type: ignore[index]
    if not networked_job_count <= link_count <= networked_job_count + 4:
        leftovers.append(f"{link_count} links for {networked_job_count} jobs")
    mounts = re.findall(rf"{re.escape(str(sandbox.state_dir))}/jobs/([^/ ]+)", Path("/proc/mounts").read_text())
    leftovers += [f"mount of {name}" for name in set(mounts) - job_ids]
    return leftovers


def check_no_leftovers(sandbox: Sandbox) -> None:
    leftovers: list[str] = []

    def is_clean() -> bool:
        leftovers[:] = find_leftovers(sandbox)
        return not leftovers

    try:
        # The kernel keeps a finished job's network namespace until its connections to dead peers time out.
        wait_until("no leftovers remain", is_clean, 120)
    except AssertionError:
        raise AssertionError(f"leftovers: {leftovers}\n{sandbox.run('hostd', 'ps').out}") from None


@pytest.fixture(scope="module")
def faulty_app(sandbox: Sandbox) -> Iterator[VersionedApp]:
    app = VersionedApp(sandbox)
    app.create()
    yield app
    app.remove()


# hostd


def test_hostd_killed_under_load_loses_no_request_or_job(sandbox: Sandbox, faulty_app: VersionedApp) -> None:
    before = {str(job["spec"]["id"]): job["pid"] for job in list_jobs(sandbox)}  # type: ignore[index]
    with HttpLoad(sandbox, DOMAIN) as client:
        for _ in range(2):
            restart_hostd(sandbox)
        kill_one_job(sandbox, "faulty")  # adopted jobs must still be supervised
        wait_until("both jobs are up", lambda: len(up_jobs(sandbox, "faulty")) == 2, 10)
    after = {str(job["spec"]["id"]): job["pid"] for job in list_jobs(sandbox)}  # type: ignore[index]
    assert len(before.items() - after.items()) == 1
    # Only requests in flight to the killed job may fail.
    assert sum(count for code, count in client.codes.items() if code != "200") <= 8, client.codes
    check_no_leftovers(sandbox)


def test_app_keeps_serving_while_hostd_is_down_for_longer_than_its_lease(
    sandbox: Sandbox, faulty_app: VersionedApp
) -> None:
    def registered_instances() -> list[Instance]:
        client = SyncHttpClient(f"unix://{sandbox.run_dir}/discovery/discovery.sock")
        return client.request("GET", "/services/faulty-web/instances", into=list[Instance])

    jobs, pid = up_jobs(sandbox, "faulty"), int((sandbox.run_dir / "hostd.pid").read_text())
    with HttpLoad(sandbox, DOMAIN) as client:
        assert len(registered_instances()) == 2
        os.kill(pid, signal.SIGSTOP)
        try:
            wait_until("the host's lease has expired", lambda: not registered_instances(), RECOVERY_TIMEOUT_S)
            assert faulty_app.page() == f"version {faulty_app.version}"
        finally:
            restart_hostd(sandbox)
        wait_until("the jobs are registered again", lambda: len(registered_instances()) == 2, RECOVERY_TIMEOUT_S)
    assert set(client.codes) == {"200"}, client.codes
    assert up_jobs(sandbox, "faulty") == jobs
    check_no_leftovers(sandbox)


def kill_one_job(sandbox: Sandbox, app: str) -> None:
    kill_main_process(next(job for job in list_jobs(sandbox) if job_label(job, "app_name") == app))


@pytest.mark.parametrize(
    "line", ["-----> Building", "-----> Static", "-----> Compiled slug", "-----> Creating release", "web faulty-web-"]
)
def test_app_keeps_serving_when_hostd_is_killed_during_a_push(
    sandbox: Sandbox, faulty_app: VersionedApp, line: str
) -> None:
    before, page = faulty_app.page(), faulty_app.commit_new_version()
    with HttpLoad(sandbox, DOMAIN) as client:
        result = faulty_app.push_until(line, lambda _: restart_hostd(sandbox))
        faulty_app.check_serves(page if result.status == 0 else before)
    assert set(client.codes) == {"200"}, client.codes
    assert "Traceback" not in result.text
    if result.status:
        last_line = re.findall(r"remote: (.*)", result.text)[-1]
        assert last_line.startswith(WARNING_PREFIX), result.text
        assert "internal error" not in result.text
        faulty_app.check_push_deploys()
    check_no_leftovers(sandbox)


def test_scaling_completes_when_hostd_is_killed(sandbox: Sandbox, faulty_app: VersionedApp) -> None:
    scaling = sandbox.start("flynn", "scale", "web=6", cwd=faulty_app.directory, stdout=subprocess.DEVNULL)
    wait_until("the first new job exists", lambda: len(jobs_of(sandbox, "faulty")) > 2, 10)
    restart_hostd(sandbox)
    wait_until("six jobs are up", lambda: len(up_jobs(sandbox, "faulty")) == 6, 30)
    assert scaling.wait(30) == 0
    scaling = sandbox.start("flynn", "scale", "web=2", cwd=faulty_app.directory, stdout=subprocess.DEVNULL)
    wait_until("the first job is stopping", lambda: len(up_jobs(sandbox, "faulty")) < 6, 10)
    restart_hostd(sandbox)
    wait_until("two jobs remain", lambda: len(jobs_of(sandbox, "faulty")) == 2, 30)
    assert scaling.wait(30) == 0
    check_no_leftovers(sandbox)


# discovery


def test_discovery_killed_under_load_loses_no_request_or_acknowledged_write(
    sandbox: Sandbox, faulty_app: VersionedApp
) -> None:
    acknowledged_domains = []
    before = up_jobs(sandbox, "faulty")
    with HttpLoad(sandbox, DOMAIN) as client:
        for attempt in range(3):
            old_pid = pid_of(sandbox, "discovery")
            for number in range(3):
                sandbox.run("flynn", "route-add-http", f"r{attempt}-{number}.faulty.test", cwd=faulty_app.directory)
                acknowledged_domains.append(f"r{attempt}-{number}.faulty.test")
            os.kill(old_pid, signal.SIGKILL)
            wait_until("discovery has restarted", lambda old_pid=old_pid: pid_of(sandbox, "discovery") != old_pid, 10)  # type: ignore[misc]
        for domain in acknowledged_domains:
            wait_until(f"{domain} serves", lambda domain=domain: sandbox.http_status(domain) == 200, 15)  # type: ignore[misc]
    assert set(client.codes) == {"200"}, client.codes
    routes = sandbox.run("flynn", "route", cwd=faulty_app.directory).out
    assert all(domain in routes for domain in acknowledged_domains)
    assert up_jobs(sandbox, "faulty") == before
    faulty_app.check_push_deploys()
    check_no_leftovers(sandbox)


# controller


@pytest.mark.parametrize("line", ["-----> Creating release", "web faulty-web-"])
def test_deployment_resumes_after_controller_is_killed(sandbox: Sandbox, faulty_app: VersionedApp, line: str) -> None:
    page = faulty_app.commit_new_version()
    with HttpLoad(sandbox, DOMAIN) as client:
        result = faulty_app.push_until(line, lambda _: kill_one_job(sandbox, "controller"))
        faulty_app.check_serves(page if result.status == 0 else None)
    assert set(client.codes) == {"200"}, client.codes
    if line == "web faulty-web-":  # the deployment was recorded, so it must resume
        assert result.status == 0, result.text
    elif result.status:
        assert "Traceback" not in result.text
    wait_until("the controller has restarted", lambda: len(up_jobs(sandbox, "controller")) == 1, 10)
    faulty_app.check_push_deploys()
    check_no_leftovers(sandbox)


# router


def test_flynn_on_the_node_needs_no_router(sandbox: Sandbox, faulty_app: VersionedApp) -> None:
    haproxy_pids = pids_named("haproxy", job=jobs_of(sandbox, "router")[0])
    assert haproxy_pids
    for pid in haproxy_pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        assert "timed out" in sandbox.curl(DOMAIN, "/", "-m", "1").err
        assert len(up_jobs(sandbox, "faulty")) == sandbox.run("flynn", "ps", cwd=faulty_app.directory).out.count(" up ")
        sandbox.run("flynn", "route", "add", "http", "brief.faulty.test", cwd=faulty_app.directory)
        sandbox.run("flynn", "route", "remove", "brief.faulty.test", cwd=faulty_app.directory)
    finally:
        for pid in haproxy_pids:
            os.kill(pid, signal.SIGCONT)
    faulty_app.check_serves()


# spawner


def check_recovered(sandbox: Sandbox, faulty_app: VersionedApp, page: str | None = None) -> None:
    faulty_app.check_serves(page)
    for app, count in {**SYSTEM_JOB_COUNTS, "faulty": 2}.items():
        wait_until(f"{app} is up", lambda app=app, count=count: len(up_jobs(sandbox, app)) == count, 30)  # type: ignore[misc]
    faulty_app.check_push_deploys()
    check_no_leftovers(sandbox)


def test_spawner_killed_under_load_loses_no_request(sandbox: Sandbox, faulty_app: VersionedApp) -> None:
    page, old_pid = faulty_app.page(), pid_of(sandbox, "spawner")
    with HttpLoad(sandbox, DOMAIN) as client:
        os.kill(old_pid, signal.SIGKILL)
        wait_until("the spawner has restarted", lambda: pid_of(sandbox, "spawner") != old_pid, 10)
        check_recovered(sandbox, faulty_app, page)
    assert set(client.codes) == {"200"}, client.codes


def test_hostd_up_recovers_after_hostd_and_spawner_are_killed(sandbox: Sandbox, faulty_app: VersionedApp) -> None:
    """After a power cut, systemd starts only the daemon. That must be enough to recover."""
    page, spawner_pid = faulty_app.page(), pid_of(sandbox, "spawner")
    kill_hostd(sandbox)
    os.kill(spawner_pid, signal.SIGKILL)
    sandbox.run("hostd", "up")
    check_recovered(sandbox, faulty_app, page)


# full disk


@contextmanager
def small_disk(sandbox: Sandbox, size_bytes: int) -> Iterator[None]:
    """Run the node on a copy of its state on a small file system, then switch back to the original state."""
    image, mount_point = sandbox.directory / "disk.img", sandbox.directory / "disk"
    sandbox.run("hostd", "down")
    mount_point.mkdir()
    image.touch()
    os.truncate(image, size_bytes)
    sh("mkfs.ext4", "-q", "-m", "0", str(image))
    with ExitStack() as cleanup:
        cleanup.callback(sandbox.run, "hostd", "up")
        cleanup.callback(mount_point.rmdir)
        cleanup.callback(image.unlink)
        sh("mount", "-o", "loop", str(image), str(mount_point))
        try:
            sh("cp", "-a", f"{sandbox.state_dir}/.", str(mount_point), timeout_s=240)
            sh("mount", "--move", str(mount_point), str(sandbox.state_dir))
        except BaseException:
            sh("umount", str(mount_point))
            raise
        cleanup.callback(sh, "umount", str(sandbox.state_dir))
        cleanup.callback(sandbox.run, "hostd", "down")
        sandbox.run("hostd", "up")
        yield


def fill_disk(directory: Path, free_bytes: int = 0) -> Path:
    """Fill the directory's file system except for `free_bytes`, and return the path of the filler file."""
    filler = directory / "filler"
    with filler.open("wb", buffering=0) as file:
        if (filler_bytes := shutil.disk_usage(directory).free - free_bytes - 2**20) > 0:
            os.posix_fallocate(file.fileno(), 0, filler_bytes)
            file.seek(filler_bytes)
        while shutil.disk_usage(directory).free > free_bytes:
            try:
                file.write(b"x" * 4096)
            except OSError:  # the remaining blocks are reserved
                break
    return filler


def test_full_disk_is_reported_and_running_apps_keep_serving(sandbox: Sandbox, faulty_app: VersionedApp) -> None:
    before = faulty_app.page()
    with small_disk(sandbox, 2 * 1024**3):
        check_recovered(sandbox, faulty_app, before)
        _push_to_a_full_disk(sandbox, faulty_app, lambda: (fill_disk(sandbox.state_dir), faulty_app.push())[1])
        _push_to_a_full_disk(
            sandbox,
            faulty_app,
            lambda: faulty_app.push_until("-----> Building", lambda _: fill_disk(sandbox.state_dir)),
        )
        filler = fill_disk(sandbox.state_dir)
        restart_hostd(sandbox)
        kill_one_job(sandbox, "faulty")
        wait_until("one job is down", lambda: len(up_jobs(sandbox, "faulty")) == 1, 10)
        faulty_app.check_serves()
        filler.unlink()
        check_recovered(sandbox, faulty_app)
        _build_on_a_full_disk(sandbox)
    faulty_app.check_serves(before)
    wait_until("git-receive is up", lambda: len(up_jobs(sandbox, "gitreceive")) == 1, 30)


def _push_to_a_full_disk(sandbox: Sandbox, faulty_app: VersionedApp, push: Callable[[], ProcessResult]) -> None:
    page = faulty_app.page()
    faulty_app.commit_new_version()
    with HttpLoad(sandbox, DOMAIN) as client:
        result = push()
    assert result.status != 0
    assert re.search(r"disk.* full|[Nn]o space left|disk space", result.text), result.text
    assert "Traceback" not in result.text
    assert (set(client.codes), client.bodies) == ({"200"}, {page}), client.codes
    (sandbox.state_dir / "filler").unlink()
    faulty_app.check_push_deploys()
    check_no_leftovers(sandbox)


def _build_on_a_full_disk(sandbox: Sandbox) -> None:
    """Build images into an empty store, first with the shared cache and then without it."""
    store, cache = sandbox.state_dir / "other", sandbox.state_dir / "cache"
    for environment in (
        {"HOSTD_STATE_DIR": str(store)},
        {"HOSTD_STATE_DIR": str(store), "HOSTD_CACHE_DIR": str(cache)},
    ):
        filler = fill_disk(sandbox.state_dir, 8 * 2**20)
        result = sandbox.try_run("hostd", "image", "build", environment=environment)
        assert result.status != 0
        assert re.search(r"disk|space|GiB free", result.err), result.text
        assert "Traceback" not in result.text
        large_files = [
            path
            for directory in (store, cache)
            for path in directory.rglob("*")
            if path.is_file() and path.stat().st_size > 2**20
        ]
        assert not large_files
        filler.unlink()
        shutil.rmtree(store, ignore_errors=True)
        shutil.rmtree(cache, ignore_errors=True)


# Allocate most of the cache, then write until it is full. The slug would hold 5 GiB of zeros.
DISK_FILLING_COMPILE = """#!/bin/sh
fallocate -l 3600M "$2/most"
head -c 1G /dev/zero > "$2/rest"
truncate -s 5G "$1/zeros"
"""


@pytest.mark.usefixtures("registered_key")
@pytest.mark.timeout(900)
def test_build_that_fills_its_cache_and_slug_does_not_affect_other_apps(
    sandbox: Sandbox, faulty_app: VersionedApp
) -> None:
    directory = sandbox.directory / "greedy"
    (directory / "pack/bin").mkdir(parents=True)
    for name, script in (("detect", "#!/bin/sh\necho Greedy\n"), ("compile", DISK_FILLING_COMPILE)):
        (directory / "pack/bin" / name).write_text(script)
        (directory / "pack/bin" / name).chmod(0o755)
    sandbox.run("git", "init", "-q", "-b", "main", cwd=directory)
    (directory / "Procfile").write_text("web: true\n")
    commit(sandbox, directory, "Greedy")
    sandbox.run("flynn", "create", "greedy", cwd=directory)
    sandbox.run("flynn", "env", "set", "BUILDPACK_URL=./pack", cwd=directory)
    with HttpLoad(sandbox, DOMAIN) as client:
        result = run_with_trigger(
            sandbox,
            "Greedy app",
            lambda _: faulty_app.check_push_deploys(),
            "git",
            "push",
            "flynn",
            "main",
            cwd=directory,
        )
    assert result.status != 0
    assert "No space left on device" in result.text
    assert re.search(r"slug.*\b4\.0G", result.text), result.text
    assert ".slugignore" in result.text
    assert sum(client.codes.values()) > 100
    assert client.codes["200"] >= 0.99 * sum(client.codes.values()), client.codes
    assert "greedy.build-cache" in sandbox.run("hostd", "volume", "list").out
    sandbox.run("flynn", "delete", "--purge", "-y", cwd=directory)
    wait_until("the build cache is deleted", lambda: "greedy" not in sandbox.run("hostd", "volume", "list").out, 60)
    shutil.rmtree(directory)
    check_no_leftovers(sandbox)


def test_node_recovers_from_hostd_down_during_a_push(sandbox: Sandbox, faulty_app: VersionedApp) -> None:
    page = faulty_app.page()
    faulty_app.commit_new_version()
    down_results: list[ProcessResult] = []
    result = faulty_app.push_until("-----> Building", lambda _: down_results.append(sandbox.try_run("hostd", "down")))
    assert down_results[0].status == 0, down_results[0].text
    assert result.status != 0
    assert not [path for path in cgroups() if path.parent.name == sandbox.name]
    sandbox.run("hostd", "up")
    check_recovered(sandbox, faulty_app, page)


# installation


def test_interrupted_up_can_be_run_again(sandbox: Sandbox) -> None:
    with open_sandbox("-b") as other_sandbox:
        other_sandbox.environment["HOSTD_PREFIX"] = sandbox.environment["HOSTD_PREFIX"]
        for line, signal_number in (
            ("base: sha256:", signal.SIGKILL),
            ("system sha256:", signal.SIGINT),
            ("run-app controller", signal.SIGKILL),
            ("add-app controller-records", signal.SIGINT),
            ("deploy-app router", signal.SIGKILL),
            ("gen-tls-cert controller-cert pin", signal.SIGKILL),
        ):
            interrupted_run = run_with_trigger(
                other_sandbox,
                line,
                lambda process, signal_number=signal_number: os.killpg(process.pid, signal_number),  # type: ignore[misc]
                *make_up_command(),
            )
            assert interrupted_run.status != 0, interrupted_run.text
        result = other_sandbox.try_run(*make_up_command())
        assert result.status == 0, result.text
        for app, count in SYSTEM_JOB_COUNTS.items():
            assert len(up_jobs(other_sandbox, app)) == len(jobs_of(other_sandbox, app)) == count, app
        rows = other_sandbox.run("flynn", "apps", "--all").out.splitlines()[1:]
        assert sorted(row.split()[0] for row in rows) == sorted([*SYSTEM_JOB_COUNTS, "dashboard"])
        check_no_leftovers(other_sandbox)


def make_up_command(tree: Path = ROOT) -> tuple[str, ...]:
    return ("make", "-C", str(tree), "--no-print-directory", "up", "VERBOSE=1")


def test_up_with_new_version_replaces_system_jobs_without_affecting_apps(
    sandbox: Sandbox, faulty_app: VersionedApp
) -> None:
    tree = sandbox.directory / "tree"
    packages = ("hostd", "netns", "discovery", "controller", "router", "buildpack", "rootfs", "packaging")
    tree.mkdir()
    for name in (*packages, "pyproject.toml", "requirements.lock", "README.md", "docs", "Makefile"):
        sh("cp", "-r", str(ROOT / name), str(tree))
    for path in (tree / "controller" / "daemon.py", tree / "router" / "daemon.py"):
        path.write_text(path.read_text() + "\n# a new version\n")
    before = list_jobs(sandbox)
    with HttpLoad(sandbox, DOMAIN) as client:
        result = sandbox.try_run(*make_up_command(tree))
    assert result.status == 0, result.text
    assert "restarting hostd" in result.text
    system_job_ids, app_job_ids = job_ids(before, SYSTEM_JOB_COUNTS), job_ids(before, ("faulty",))
    wait_until(
        "all system jobs are replaced", lambda: not job_ids(list_jobs(sandbox), SYSTEM_JOB_COUNTS) & system_job_ids, 40
    )
    assert job_ids(list_jobs(sandbox), ("faulty",)) == app_job_ids
    assert set(client.codes) == {"200"}, client.codes
    reinstall = sandbox.make("up")  # reinstall the version under test
    assert reinstall.status == 0, reinstall.text
    faulty_app.check_push_deploys()
    check_no_leftovers(sandbox)


def job_ids(all_jobs: Iterable[dict[str, object]], apps: Collection[str]) -> set[str]:
    return {str(job["spec"]["id"]) for job in all_jobs if job_label(job, "app_name") in apps}  # type: ignore[index]
