"""Review apps and cron jobs share one test, so that the review steps run during the wait for the cron job."""

from __future__ import annotations

import pytest

from tests.e2e.apps import sample_app
from tests.support.waiting import wait_until
from vagrant.lab.apps import commit
from vagrant.lab.sandbox import Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.usefixtures("registered_key")]
REVIEW_APP = "static-review-fix-title"


def test_branch_has_a_review_app_until_it_is_deleted(sandbox: Sandbox) -> None:
    with sample_app(sandbox, "static") as app:
        app.flynn("env set SECRET=real")
        app.flynn("volume add data:/data")
        app.flynn("limit set web memory=200M")
        app.flynn("healthcheck set web --path /nothing --status 404")
        app.time_first_push()
        app.flynn("run touch /data/real")
        app.flynn("cron add note '* * * * *' -z Europe/Berlin 'echo $SECRET >/data/note; echo noted'")

        (app.directory / "index.html").write_text("A better title")
        commit(sandbox, app.directory, "Better")
        push_command = ("git", "push", "flynn", "HEAD:refs/heads/fix/title")
        assert "flynn review enable" in sandbox.try_run(*push_command, cwd=app.directory).text
        warning = sandbox.run("flynn", "review", "enable", "--from", "static", cwd=app.directory).text
        assert "--app" in warning, "the warning says that even a key with this limit can read the variables"
        app.flynn("review enable")
        assert f"http://{REVIEW_APP}.localhost" in sandbox.run(*push_command, cwd=app.directory).text
        wait_until("the branch is served", lambda: sandbox.curl(f"{REVIEW_APP}.flynn.test").out == "A better title")
        assert all(app.serves() for _ in range(4))
        assert REVIEW_APP in app.flynn("review")
        assert "real" not in app.flynn(f"-a {REVIEW_APP} run -- sh -c 'echo $SECRET; ls /data'")
        assert "200M" in app.flynn(f"-a {REVIEW_APP} limit")
        assert "refs/heads/main\tHEAD" in sandbox.run("git", "ls-remote", "--symref", "flynn", cwd=app.directory).out

        sandbox.run("git", "push", "flynn", "--delete", "fix/title", cwd=app.directory)
        assert REVIEW_APP not in app.flynn("apps")
        wait_until("the review app's route is removed", lambda: sandbox.http_status(f"{REVIEW_APP}.flynn.test") == 404)

        (app.directory / "Procfile").write_text("web: false")
        commit(sandbox, app.directory, "Worse")
        assert "git push flynn :refs/heads/fix/title" in sandbox.try_run(*push_command, cwd=app.directory).text
        assert REVIEW_APP in app.flynn("apps")
        sandbox.run("git", "push", "flynn", ":refs/heads/fix/title", cwd=app.directory)
        assert REVIEW_APP not in app.flynn("apps")

        app.flynn("repository reset -y")
        assert sandbox.run("git", "ls-remote", "flynn", cwd=app.directory).out == ""

        wait_until("the schedule has run", lambda: "done" in app.flynn("cron history note"), 90)
        assert app.flynn("run cat /data/note") == "real\n"
        assert "noted" in app.flynn("log")
