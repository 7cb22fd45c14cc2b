"""Real apps with databases on three nodes, their review apps, and a dump of 1 GiB."""

from __future__ import annotations

import pytest

from hostd.types.jobs import Job
from tests.e2e.apps import APPS_DIR
from tests.lab.app_databases import BUILD_TIMEOUT_S, DatabaseApp
from tests.lab.support import GIT_ENV
from tests.support.waiting import wait_until
from vagrant.lab.machine import Machine

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(3600),
]
DEPLOY_SCRIPT = """
set -e
app=$1 provider=$2
shift 2
mkdir "$app"
cd "$app"
for source; do cp -r "$source/." .; done
git init -q -b main
git add .
git commit -q -m First
flynn create "$app"
flynn resource add "$provider"
git push flynn main
flynn scale web=3
"""
OLD_VISITS_SQL = "SELECT count(*) FROM diary_visit WHERE created_at = '2001-01-01'"
BATCH_COUNT, ROWS_PER_BATCH, ROW_BYTES = 16, 65536, 1024
CHECKSUM_SQL = "SELECT sum(length(data)), md5(string_agg(id || md5(data), '' ORDER BY id)) FROM filler"


@pytest.fixture(scope="module")
def diary(three_nodes: list[Machine]) -> DatabaseApp:
    """The Django sample, on a PostgreSQL cluster that has three members."""
    app = deploy(three_nodes[0], "diary", "postgres", "django", "django-postgres")
    wait_until_replicated(app)
    return app


def deploy(node: Machine, name: str, provider: str, *samples: str) -> DatabaseApp:
    """Push the combined files of `samples` as an app with one resource and three web jobs."""
    sources = (str(APPS_DIR / sample) for sample in samples)
    node.run(*GIT_ENV, "bash", "-c", DEPLOY_SCRIPT, "bash", name, provider, *sources, timeout_s=BUILD_TIMEOUT_S)
    return DatabaseApp(node, name)


def wait_until_replicated(app: DatabaseApp) -> None:
    roles = ["primary", "standby", "standby"]
    wait_until("three members are healthy", lambda: sorted(m.role for m in app.resources()[0].members) == roles, 600)


def get_page(node: Machine, app_name: str, address: str = "127.0.0.1", path: str = "/") -> str:
    return node.run("curl", "-fsS", "-m", "30", "-H", f"Host: {app_name}.flynn.test", f"http://{address}{path}")


def pages_of_all_nodes(three_nodes: list[Machine], app_name: str, path: str = "/") -> list[str]:
    """Request a page from each node's router, and directly from its web job, which a router might not choose."""
    pages = []
    for node in three_nodes:
        jobs = node.request("api/hostd.sock", "/jobs?active", list[Job])
        jobs = [
            job for job in jobs if (job.spec.labels.get("app_name"), job.spec.labels.get("type")) == (app_name, "web")
        ]
        assert jobs, f"node {node.name} runs no web job of {app_name}"
        pages += [
            get_page(node, app_name, address, path)
            for address in ("127.0.0.1", f"{jobs[0].host_ip}:{jobs[0].ports[0]}")
        ]
    return pages


def push_review_app(parent: DatabaseApp, branch: str) -> DatabaseApp:
    push_command = (*GIT_ENV, "git", "push", "flynn", f"main:refs/heads/{branch}")
    push = parent.node.try_run(*push_command, cwd=f"/root/{parent.name}", timeout_s=BUILD_TIMEOUT_S)
    assert push.status == 0, push.err
    app = DatabaseApp(parent.node, f"{parent.name}-review-{branch}")
    if "Sign in as fork" in push.out + push.err:
        parent.flynn("fork", "allow", app.name, "public")
    wait_until(f"{app.name} serves", lambda: "The diary has" in get_page(app.node, app.name), 60)
    return app


def test_node_app_runs_queued_jobs_from_every_node(three_nodes: list[Machine]) -> None:
    app = deploy(three_nodes[0], "queue", "redis", "bullmq")
    app.flynn("scale", "worker=1")
    pages = wait_until("every node serves", lambda: pages_of_all_nodes(three_nodes, app.name, "/square/12"), 120)
    assert [page.partition(": ")[2] for page in pages] == ["144\n"] * 6
    assert len(set(pages)) == 6, "job IDs must come from one queue"


def test_review_app_gets_an_empty_database_or_a_copy(diary: DatabaseApp) -> None:
    diary.query("INSERT INTO diary_visit (created_at) VALUES ('2001-01-01')")
    diary.flynn("review", "enable")
    empty_app = push_review_app(diary, "empty")
    diary.flynn("review", "enable", "--copy-data", "DATABASE_URL")
    copied_app = push_review_app(diary, "copy")
    assert [app.query(OLD_VISITS_SQL) for app in (empty_app, copied_app)] == [[(0,)], [(1,)]]
    copied_app.query("DELETE FROM diary_visit")
    assert diary.query(OLD_VISITS_SQL) == [(1,)]

    names = {resource.name for app in (empty_app, copied_app) for resource in app.resources()}
    assert len(names) == 2
    for branch in ("empty", "copy"):
        diary.node.run(*GIT_ENV, "git", "push", "flynn", "--delete", branch, cwd="/root/diary")
    wait_until("their databases are deleted", lambda: not names & {item.name for item in diary.resources("--all")}, 60)


def test_one_gibibyte_is_dumped_and_restored_unchanged(three_nodes: list[Machine]) -> None:
    source, target = (DatabaseApp.create(three_nodes[0], name) for name in ("source", "target"))
    wait_until_replicated(source)
    # Random bytes do not compress, so the stream between the two commands also exceeds 1 GiB.
    source.query("CREATE EXTENSION pgcrypto; CREATE TABLE filler (id serial PRIMARY KEY, data bytea NOT NULL)")
    for _ in range(BATCH_COUNT):
        source.query(
            f"INSERT INTO filler (data) SELECT gen_random_bytes({ROW_BYTES}) FROM generate_series(1, {ROWS_PER_BATCH})"
        )
    checksum = source.query(CHECKSUM_SQL)
    assert checksum[0][0] == 2**30
    script = "set -o pipefail; flynn -a source pg dump | flynn -a target pg restore"
    three_nodes[0].run("bash", "-c", script, timeout_s=BUILD_TIMEOUT_S)
    assert target.query(CHECKSUM_SQL) == checksum
    wait_until_replicated(target)
