"""The audit log names real clients, and a deleted app comes back with its data."""

from __future__ import annotations

import msgspec
import pytest

from controller.model.audit import AuditEntry
from tests.e2e.apps import sample_app
from tests.support.waiting import wait_until
from vagrant.lab.sandbox import Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.usefixtures("registered_key")]
FORGED_ADDRESS, CLIENT_ADDRESS = "192.0.2.66", "127.0.0.7"
FORGING_CURL = ("curl", "-sk", "-H", f"X-Forwarded-For:{FORGED_ADDRESS}", "-H", f"X-Client-Address:{FORGED_ADDRESS}")


def audit(sandbox: Sandbox, *options: str) -> list[AuditEntry]:
    return msgspec.json.decode(sandbox.run("flynn", "audit", "--json", *options).out, type=list[AuditEntry])


def test_deleted_app_is_restored_and_every_step_is_audited(sandbox: Sandbox) -> None:
    with sample_app(sandbox, "static") as app:
        app.flynn("volume add data:/data")
        app.time_first_push()
        app.flynn("run touch /data/hunter2")
        refs = sandbox.run("git", "ls-remote", "flynn", cwd=app.directory).out

        app.flynn("delete -y --with-volumes -r ''")
        wait_until("the route is gone", lambda: sandbox.http_status(app.domain) == 404)
        assert app.push()
        app.flynn("trash restore static")
        wait_until("the app serves again", app.serves, 60)
        assert "hunter2" in app.flynn("run ls /data")
        assert sandbox.run("git", "ls-remote", "flynn", cwd=app.directory).out == refs

        entries = audit(sandbox, "-a", "static")
        assert [entry.outcome for entry in entries if entry.action == "git_push"][-3:] == ["started", "ok", "failed"]
        assert {"delete_app", "restore_app", "attach_job"} <= {entry.action for entry in entries}
        assert "hunter2" not in repr(entries)

        (controller,) = msgspec.json.decode(app.flynn("-a controller ps --json"))
        app.flynn(f"run -- {' '.join(FORGING_CURL)} https://{sandbox.host_ip}:{controller['ports'][0]}/apps/forged")
        route = ("--interface", CLIENT_ADDRESS, "--connect-to", "::127.0.0.1:")
        sandbox.run(*FORGING_CURL, *route, "https://controller.flynn.test/apps/forged")
        from_job, through_router = audit(sandbox, "-a", "forged")
        assert from_job.address != FORGED_ADDRESS
        assert through_router.address == CLIENT_ADDRESS
