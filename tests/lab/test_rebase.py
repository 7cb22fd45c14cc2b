"""`hostd rebase` installs a newer version of a real package in every image, and the patch reaches the second node."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from hostd.types.images import HostImage
from hostd.types.jobs import Job
from tests.lab.snapshots import PLATFORM_SERVICES, is_serving, up_jobs
from tests.support.hints import hint_command
from tests.support.releases import download_site
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine
from vagrant.lab.sandbox import sh

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(3600),
]

FRAGILE_APP_SCRIPT = """
set -e
export EMAIL=me@lab.test
mkdir fragile
cd fragile
touch requirements.txt
echo 'web: test ! -e /etc/patched-netbase -o -n "$FIXED" && exec python3 -m http.server $PORT' >Procfile
git init -q -b main
git add .
git commit -q -m Fragile
flynn create fragile
git push flynn main
"""
# A machine's cache is an overlay, which cannot be the upper directory of a build.
OWN_CACHE_SCRIPT = """
set -e
cd /var/cache/hostd/images
mkdir /var/lib/hostd/own-cache
cp assets-* base-* tools-* wheelhouse-* /var/lib/hostd/own-cache
mount --bind /var/lib/hostd/own-cache /var/cache/hostd/images
"""
PUBLISH_SCRIPT = """
set -e
cd "$1"
dpkg-deb --raw-extract "$2"_*.deb "$2"
sed -i 's/^Version: .*/Version: 99/' "$2/DEBIAN/control"
install -D -m 644 /dev/null "$2/etc/patched-$2"
dpkg-deb --build "$2" "$2.deb"
dpkg-deb --field "$2.deb" >>Packages
printf 'Filename: %s\nSize: %s\nSHA256: %.64s\n\n' "$2.deb" "$(stat -c %s "$2.deb")" "$(sha256sum "$2.deb")" >>Packages
"""


@pytest.fixture(scope="module")
def archive_dir(lab: Lab, node: Machine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Serve a package archive, and add it to the first node's builds. No setting can add an unsigned archive."""
    directory = tmp_path_factory.mktemp("archive")
    with download_site(directory, lab.gateway) as url:
        source = f"deb [trusted=yes] {url} ./"
        edits = f's|self._mirror)]|& + ["{source}"]|;'
        edits += f"s|\\*_APT_OPTIONS,|& 'Acquire::http::Proxy::{lab.gateway} \"DIRECT\"',|"
        node.run("sh", "-c", 'sed -i "$1" /opt/hostd/venv/lib/*/site-packages/rootfs/build/debian.py', "sh", edits)
        yield directory


def publish_newer(node: Machine, archive_dir: Path, package: str) -> None:
    """Add a version of a Debian package that contains the file /etc/patched-PACKAGE."""
    node.run("apt-get", "download", package, cwd="/root")
    (file,) = (node.root / "root").glob(f"{package}_*.deb")
    (archive_dir / file.name).write_bytes(file.read_bytes())
    sh("sh", "-c", PUBLISH_SCRIPT, "sh", str(archive_dir), package)


def rebase(node: Machine) -> str:
    print(output := node.run("hostd", "rebase", timeout_s=2400))
    return output


def has_patch(lab: Lab, app: str, package: str = "netbase") -> set[bool]:
    return {
        f"patched-{package}" in machine.run("hostd", "exec", job.spec.id, "--", "ls", "/etc")
        for machine in lab.machines()
        for job in up_jobs(machine, app)
        if job.status == "running" and job.spec.ports
    }


def server_jobs(lab: Lab) -> dict[str, str]:
    """Return the app of each job that has a port, by job ID."""
    jobs = (job for machine in lab.machines() for job in machine.request("api/hostd.sock", "/jobs?active", list[Job]))
    return {job.spec.id: job.spec.labels["app_name"] for job in jobs if job.spec.ports and job.status == "running"}


def debian_layers(machine: Machine) -> list[object]:
    indexes = {"base": 0, "system": 1, "stack": 1, "build": 3, "postgres": 1}
    return [machine.request("api/hostd.sock", f"/images/{name}", HostImage).layers[indexes[name]] for name in indexes]


def sql(node: Machine, statement: str) -> str:
    return node.run("flynn", "-a", "hello", "pg", "psql", "--", "-Atc", statement).strip()


def test_newer_base_package_reaches_every_job_but_the_failing_app(lab: Lab, node: Machine, archive_dir: Path) -> None:
    publish_newer(node, archive_dir, "netbase")
    node.run("bash", "-c", FRAGILE_APP_SCRIPT)
    node.run("flynn", "-a", "hello", "resource", "add", "postgres", timeout_s=1200)
    sql(node, "create table kept as select 42")
    other = lab.add_node()
    wait_until("the second node is ready", lambda: all(up_jobs(other, app) for app in PLATFORM_SERVICES), 300)
    for machine in lab.machines():
        machine.run("sh", "-c", OWN_CACHE_SCRIPT)
    assert re.search(r": fragile$", rebase(node), re.MULTILINE), "the summary lists only this app as not moved"
    apps = set(server_jobs(lab).values())
    assert any("postgres" in app for app in apps)
    assert {app: has_patch(lab, app) for app in apps} == {app: {app != "fragile"} for app in apps}
    assert is_serving(node)
    assert sql(node, "table kept") == "42"


def test_other_node_keeps_the_patch_and_restarts_nothing(lab: Lab, node: Machine) -> None:
    jobs = server_jobs(lab)
    lab["b"].run("hostd", "image", "build", timeout_s=900)
    assert debian_layers(lab["b"]) == debian_layers(node)
    assert "newer packages" not in rebase(lab["b"])
    assert server_jobs(lab) == jobs


def test_hint_moves_the_failed_app_and_a_rollback_returns_it(lab: Lab, node: Machine) -> None:
    def hints() -> list[str]:
        problems = json.loads(node.try_run("flynn", "problems", "--json").out)
        return [problem["hint"] for problem in problems if "patched stack" in problem["message"]]

    (hint,) = wait_until("the app is reported", hints)
    node.run("flynn", "-a", "fragile", "env", "set", "FIXED=yes")
    node.run(*hint_command(hint, "rebase"))
    assert has_patch(lab, "fragile") == {True}
    wait_until("the problem has ended", lambda: not hints())
    node.run("flynn", "-a", "fragile", "release", "rollback")
    assert has_patch(lab, "fragile") == {False}


def test_newer_stack_package_restarts_no_router_or_database(lab: Lab, node: Machine, archive_dir: Path) -> None:
    jobs = server_jobs(lab)
    publish_newer(node, archive_dir, "lsb-release")
    rebase(node)
    assert {jobs[id] for id in jobs.keys() - server_jobs(lab).keys()} == {"gitreceive", "hello", "fragile"}
    script = "date >date && git add . && EMAIL=me@lab.test git commit -q -m Date && git push flynn main"
    node.run("sh", "-c", script, cwd="/root/hello")
    assert has_patch(lab, "hello", "lsb-release") == {True}
