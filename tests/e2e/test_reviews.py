"""Review apps and schedules as people use them; the wait for a schedule's minute is spent on the branches."""

from __future__ import annotations

import pytest

from tests.e2e.apps import tried
from tests.support.waiting import wait_until
from vagrant.lab.apps import commit
from vagrant.lab.sandbox import Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.usefixtures("registered_key")]
REVIEW = "static-review-fix-title"


def test_a_branch_has_an_app_of_its_own_until_it_is_deleted(sandbox: Sandbox) -> None:
    with tried(sandbox, "static") as app:
        app.flynn("env set SECRET=real")
        app.flynn("volume add data:/data")
        app.flynn("limit set web memory=200M")
        app.flynn("healthcheck set web --path /nothing --status 404")
        app.first_push()
        app.flynn("run touch /data/real")
        app.flynn("cron add note '* * * * *' -z Europe/Berlin 'echo $SECRET >/data/note; echo noted'")

        (app.folder / "index.html").write_text("A better title")
        commit(sandbox, app.folder, "Better")
        push = ("git", "push", "flynn", "HEAD:refs/heads/fix/title")
        assert "flynn review enable" in sandbox.try_run(*push, cwd=app.folder).text
        warned = sandbox.run("flynn", "review", "enable", "--from", "static", cwd=app.folder).text
        assert "can now read all variables of static" in warned
        app.flynn("review enable")
        assert f"http://{REVIEW}.flynn.test" in sandbox.run(*push, cwd=app.folder).text
        wait_until("the branch is served", lambda: sandbox.curl(f"{REVIEW}.flynn.test").out == "A better title")
        assert all(app.serves() for _ in range(4))
        assert REVIEW in app.flynn("review")
        assert "real" not in app.flynn(f"-a {REVIEW} run -- sh -c 'echo $SECRET; ls /data'")
        assert "200M" in app.flynn(f"-a {REVIEW} limit")
        assert "refs/heads/main\tHEAD" in sandbox.run("git", "ls-remote", "--symref", "flynn", cwd=app.folder).out

        sandbox.run("git", "push", "flynn", "--delete", "fix/title", cwd=app.folder)
        assert REVIEW not in app.flynn("apps")
        wait_until("its route is gone", lambda: sandbox.http_status(f"{REVIEW}.flynn.test") == 404)

        (app.folder / "Procfile").write_text("web: false")
        commit(sandbox, app.folder, "Worse")
        assert "git push flynn :refs/heads/fix/title" in sandbox.try_run(*push, cwd=app.folder).text
        assert REVIEW in app.flynn("apps")
        sandbox.run("git", "push", "flynn", ":refs/heads/fix/title", cwd=app.folder)
        assert REVIEW not in app.flynn("apps")

        app.flynn("repository reset -y")
        assert sandbox.run("git", "ls-remote", "flynn", cwd=app.folder).out == ""

        wait_until("the schedule has run", lambda: "done" in app.flynn("cron history note"), 90)
        assert app.flynn("run cat /data/note") == "real\n"
        assert "noted" in app.flynn("log")
