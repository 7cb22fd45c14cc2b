"""Fork a Django app with a dedicated database and a volume under constant writes."""

from __future__ import annotations

import shutil
from collections.abc import Iterator

import pytest

from tests.e2e.apps import APPS_DIR
from tests.support import machine
from tests.support.http_load import HttpLoad
from tests.support.waiting import wait_until
from vagrant.lab.apps import new_app, set_up_user
from vagrant.lab.forks import fill_database, psql, state_disk
from vagrant.lab.sandbox import Sandbox, open_sandbox

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(2400),
]
FILLER_SQL = "SELECT count(*), sum(hashtext(id || data)) FROM filler"
VOLUME_VIEWS = """
import os


def visit(request):
    if os.path.isdir("/data") and request.get_host().endswith(".flynn.test"):
        with open("/data/visits", "a") as file:
            file.write(request.get_host() + "\\n")
    return page(request)


def hosts(request):
    with open("/data/visits") as file:
        return HttpResponse("".join(sorted(set(file))))


urlpatterns = [path("", visit), path("hosts", hosts)]
"""


@pytest.fixture
def node(file_system: str) -> Iterator[Sandbox]:
    """A node with the app `diary`, which adds a row and a line in its volume for each request."""
    with open_sandbox("f") as sandbox, state_disk(sandbox, file_system):
        set_up_user(sandbox)
        up_result = sandbox.make("up")
        assert up_result.status == 0, up_result.text
        source = shutil.copytree(APPS_DIR / "django", sandbox.directory / "source")
        shutil.copytree(APPS_DIR / "django-postgres", source, dirs_exist_ok=True)
        with (source / "diary/urls.py").open("a") as file:
            file.write(VOLUME_VIEWS)
        sandbox.run("flynn", "key-add")
        directory = new_app(sandbox, "diary", source, "main")
        sandbox.run("flynn", "resource", "add", "postgres", "--dedicated", cwd=directory)
        sandbox.run("git", "push", "flynn", "main", cwd=directory)
        sandbox.run("flynn", "volume", "add", "data:/data", cwd=directory)
        wait_until("the app serves", lambda: sandbox.http_status("diary.flynn.test") == 200, 60)
        yield sandbox


@pytest.mark.parametrize("file_system", ["ext4", pytest.param("xfs", marks=pytest.mark.needs(machine.XFS))])
@pytest.mark.parametrize("database_mib", [64, 1024])
def test_original_keeps_serving_and_its_restore_has_only_its_own_rows(
    node: Sandbox, file_system: str, database_mib: int
) -> None:
    fill_database(node, "diary", database_mib)
    filler = psql(node, "diary", f"CREATE TABLE writer AS SELECT 'before' AS name; {FILLER_SQL}")
    node.run("flynn", "-a", "diary", "pg", "backups", "create")
    with HttpLoad(node, "diary.flynn.test") as load:
        wait_until("the load has started", lambda: sum(load.codes.values()) > 20, 60)
        visit_count = load.codes["200"]
        node.run("flynn", "-a", "diary", "fork", "copy", "--allow", "public")
        assert psql(node, "copy", FILLER_SQL) == filler
        assert int(psql(node, "copy", "SELECT count(*) FROM diary_visit")) >= visit_count
        assert node.http_status("copy.flynn.test") == 200
        psql(node, "diary", "INSERT INTO writer VALUES ('original')")
        psql(node, "copy", "INSERT INTO writer VALUES ('fork'); DELETE FROM diary_visit")
    assert set(load.codes) == {"200"}, load.codes
    method = "using the clone" if file_system == "xfs" else "taking a base backup"
    assert method in node.run("flynn", "-a", "copy", "resource", "log", "copy-postgres", "-n", "200").text
    assert node.curl("copy.flynn.test", "/hosts").out.split() == ["copy.flynn.test", "diary.flynn.test"]
    assert node.curl("diary.flynn.test", "/hosts").out.split() == ["diary.flynn.test"]
    assert "no backups" in node.try_run("flynn", "-a", "copy", "pg", "backups", "create").text

    visits = psql(node, "diary", "SELECT count(*) FROM diary_visit")
    assert int(visits) >= load.codes["200"]
    node.run("flynn", "-a", "diary", "pg", "restore", "--at", "latest")
    checks = f"SELECT name FROM writer ORDER BY 1; SELECT count(*) FROM diary_visit; {FILLER_SQL}"
    *writers, restored_visits, restored_filler = psql(node, "diary", checks, "-r", "diary-postgres-2").split()
    assert (writers, restored_filler) == (["before", "original"], filler)
    # The platform's own requests, such as the check of a new release, also add visits.
    assert int(visits) <= int(restored_visits) <= int(psql(node, "diary", "SELECT count(*) FROM diary_visit"))
