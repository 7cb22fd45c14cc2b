"""The `SECRET_KEY_BASE` of a real Rails app moves from its slug into a variable."""

from __future__ import annotations

import json
import secrets

import pytest

from controller.model.generated_secrets import NEEDS_KEY_META_KEY
from controller.tables import ARTIFACTS
from tests.e2e.apps import sample_app
from tests.support.waiting import wait_until
from vagrant.lab.apps import commit
from vagrant.lab.sandbox import Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.usefixtures("registered_key")
def test_rails_app_keeps_the_key_of_its_old_slug_and_does_not_pass_it_on(sandbox: Sandbox) -> None:
    key = secrets.token_hex(64)
    with sample_app(sandbox, "rails") as app:

        def key_in_use(name: str = "rails") -> str:
            return app.flynn(f"-a {name} run -- printenv SECRET_KEY_BASE").strip()

        # Make the first release what version 1.0.0 built.
        profile = app.directory / ".profile.d/rails.sh"
        profile.parent.mkdir()
        profile.write_text(f'export SECRET_KEY_BASE="${{SECRET_KEY_BASE:-{key}}}"\n')
        commit(sandbox, app.directory, "Add the key")
        app.time_first_push()
        assert len(key_in_use()) == len(key)
        app.flynn("env unset SECRET_KEY_BASE")
        release = json.loads(app.flynn("release show --json"))
        record_key, file = ARTIFACTS.key(release["artifact_ids"][-1]), sandbox.directory / "artifact.json"
        record = json.loads(sandbox.run("hostd", "discovery", "get", record_key).out)
        del record["meta"][NEEDS_KEY_META_KEY]
        file.write_text(json.dumps(record))
        sandbox.run("hostd", "discovery", "put", record_key, "--file", str(file), "--force")
        (controller,) = (job for job in json.loads(app.flynn("-a controller ps --json")) if job["state"] == "up")
        sandbox.run("hostd", "kill", controller["id"])  # It caches artifacts.
        wait_until("the controller is back", lambda: sandbox.try_run("flynn", "apps").status == 0, 60)
        assert key_in_use() == key

        profile.unlink()
        commit(sandbox, app.directory, "Remove the key")
        app.time_first_push()
        assert key_in_use() == app.flynn("env get SECRET_KEY_BASE").strip() == key
        assert not app.flynn(f"run -- sh -c 'grep -rl {key} /app; true'").strip()

        sandbox.run("flynn", "create", "production", "-r", "")
        sandbox.run("flynn", "promote", "rails", "production", "-y")
        assert len(key_in_use("production")) == len(key)
        assert key_in_use("production") != key

        app.flynn("release rollback -y")
        wait_until("the old slug serves", app.serves)
        assert key_in_use() == key
