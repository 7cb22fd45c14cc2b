"""Review apps and schedules as people use them; the wait for a schedule's minute is spent on the branches."""

from __future__ import annotations

import pytest

from tests.e2e.apps import tried
from tests.e2e.conftest import commit
from tests.support.waiting import wait_until
from vagrant.lab.sandbox import Lab

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.usefixtures("registered_key")]
REVIEW = "static-review-fix-title"


def test_a_branch_has_an_app_of_its_own_until_it_is_deleted(lab: Lab) -> None:
    with tried(lab, "static") as app:
        app.flynn("env set SECRET=real")
        app.flynn("volume add data:/data")
        app.flynn("limit set web memory=200M")
        app.flynn("healthcheck set web --path /nothing --status 404")
        app.first_push()
        app.flynn("run touch /data/real")
        app.flynn("cron add note '* * * * *' -z Europe/Berlin 'echo $SECRET >/data/note; echo noted'")

        (app.folder / "index.html").write_text("A better title")
        commit(lab, app.folder, "Better")
        push = ("git", "push", "flynn", "HEAD:refs/heads/fix/title")
        assert "flynn review enable" in lab.try_run(*push, cwd=app.folder).text
        warned = lab.run("flynn", "review", "enable", "--from", "static", cwd=app.folder).text
        assert "can now read all variables of static" in warned
        app.flynn("review enable")
        assert f"http://{REVIEW}.flynn.test" in lab.run(*push, cwd=app.folder).text
        wait_until("the branch is served", lambda: lab.curl(f"{REVIEW}.flynn.test").out == "A better title")
        assert all(app.serves() for _ in range(4))
        assert REVIEW in app.flynn("review")
        assert "real" not in app.flynn(f"-a {REVIEW} run -- sh -c 'echo $SECRET; ls /data'")
        assert "200M" in app.flynn(f"-a {REVIEW} limit")
        assert "refs/heads/main\tHEAD" in lab.run("git", "ls-remote", "--symref", "flynn", cwd=app.folder).out

        lab.run("git", "push", "flynn", "--delete", "fix/title", cwd=app.folder)
        assert REVIEW not in app.flynn("apps")
        wait_until("its route is gone", lambda: lab.status_of(f"{REVIEW}.flynn.test") == 404)

        (app.folder / "Procfile").write_text("web: false")
        commit(lab, app.folder, "Worse")
        assert "git push flynn :refs/heads/fix/title" in lab.try_run(*push, cwd=app.folder).text
        assert REVIEW in app.flynn("apps")
        lab.run("git", "push", "flynn", ":refs/heads/fix/title", cwd=app.folder)
        assert REVIEW not in app.flynn("apps")

        app.flynn("repository reset -y")
        assert lab.run("git", "ls-remote", "flynn", cwd=app.folder).out == ""

        wait_until("the schedule has run", lambda: "done" in app.flynn("cron history note"), 90)
        assert app.flynn("run cat /data/note") == "real\n"
        assert "noted" in app.flynn("log")
