"""The `flynn` command against a real controller and store, with a fake host."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

import pytest

from controller.daemon import ControllerDaemon
from controller.model.apps import NewApp
from controller.model.deployments import NewDeployment
from controller.model.endpoints.releases import SET_CURRENT_RELEASE
from controller.model.errors import ReleaseOutdated
from controller.model.formations import Scale
from controller.model.jobs import NewJob
from controller.model.releases import NewArtifact, ProcessType, ReleaseRef
from discovery.wire.tls.certificates import create_self_signed
from hostd.types.images import LayerRef
from hostd.types.limits import Resources
from hostd.types.volumes import VolumeMount
from tests.controller.cli.support import AsyncFlynnRunner
from tests.controller.cli.support import flynn as flynn
from tests.controller.cli.support import real_controller as real_controller
from tests.controller.client import FullControllerClient
from tests.controller.conftest import DOMAIN, KEY, new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.support.waiting import async_wait_until


async def test_certificates_are_added_listed_and_removed(flynn: AsyncFlynnRunner, tmp_path: Path) -> None:
    pair = create_self_signed("My CA", ["www.example.test", f"*.{DOMAIN}"])
    (file := tmp_path / "both.pem").write_bytes(pair.pem)
    await flynn("create", "example")
    assert "is not routed to example" in (await flynn("cert", "add", str(file), "--name", "a.test", code=64)).err
    added = await flynn("cert", "add", "--shared", str(file))
    assert added.out == f"Certificate for *.{DOMAIN} added (issuer: My CA, expires: 9999-12-31)\n"
    assert re.search(rf"^example.{DOMAIN} +custom +My CA +9999-12-31$", (await flynn("cert")).out, re.MULTILINE)
    await flynn("cert", "remove", "--shared", f"*.{DOMAIN}")
    assert "custom" not in (await flynn("cert", "list", "--all", "--json")).out
    assert re.fullmatch(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----\n", (await flynn("cert", "ca")).out)


async def test_app_can_be_created_scaled_and_deleted(
    flynn: AsyncFlynnRunner, real_controller: ControllerDaemon, host: FakeHost, home: Path
) -> None:
    (home / ".ssh").mkdir()
    keygen = ("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(home / ".ssh/id_ed25519"))
    assert await (await asyncio.create_subprocess_exec(*keygen)).wait() == 0
    assert re.fullmatch(r"Key SHA256:[A-Za-z0-9+/]{43} added\n", (await flynn("key-add")).out)
    assert (await flynn("key-add", code=73)).err.startswith("flynn: ")
    assert (await flynn("create", "example")).out == "Created example\nWeb URL:  http://example.localhost\n"
    assert "git push flynn main" in (await flynn("scale", "web=1", code=75)).err

    async with FullControllerClient(f"http://127.0.0.1:{real_controller.port}", KEY) as client:
        app = await client.app("example")
        processes = {"web": ProcessType(args=("serve",)), "bad": ProcessType(args=("crash", "7"))}
        release = await new_release(client, app, processes=processes)
        await client.create_deployment(app.id, NewDeployment(release_id=release.id))

    scale_lines = (await flynn("scale", "web=3")).out.splitlines()
    assert scale_lines[0].startswith("scaling web: ")
    assert scale_lines[-1].startswith("scale completed in ")
    assert (await flynn("apps")).out.split()[3:] == ["example", "up", "http://example.localhost"]
    table = (await flynn("ps")).out.splitlines()
    assert table[0].split() == ["ID", "TYPE", "STATE", "CREATED", "RELEASE"]
    assert [line.split()[1:3] for line in table[1:]] == [["web", "up"]] * 3
    assert [line.split()[-1] for line in table[1:]] == ["v1"] * 3
    assert (await flynn("scale")).out.split() == ["web=3"]
    assert "nosuch" in (await flynn("scale", "nosuch=1", code=64)).err

    assert "http://www.example.test" in (await flynn("route-add-http", "www.example.test")).out
    await flynn("route", "add", "http", "www.example.test", code=73)
    routes = (await flynn("route")).out
    assert f"http:example.{DOMAIN}" in routes
    assert "http:www.example.test" in routes
    await flynn("route", "remove", "www.example.test")
    assert "www.example.test" not in (await flynn("info")).out

    job_id = table[1].split()[0]
    await flynn("kill", job_id)
    await flynn("log", "-n", "5")
    await flynn("key", "list")
    assert (await flynn("delete", "-y")).out.startswith("Deleted example (releases: 1, routes: 1)")
    assert (await flynn("apps")).out.split() == ["NAME", "STATE", "URL"]


async def test_env_set_deploys_a_release_and_rollback_reverts_it(
    flynn: AsyncFlynnRunner, real_controller: ControllerDaemon, host: FakeHost
) -> None:
    await flynn("create", "example")
    assert (await flynn("env", "set", "EARLY=1")).out == "Created release v1\n"
    async with FullControllerClient(f"http://127.0.0.1:{real_controller.port}", KEY) as client:
        app = await client.app("example")
        release = await new_release(client, app, "serve", env={"EARLY": "1"})
        await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    await flynn("scale", "web=2")
    deploy_lines = (await flynn("env", "set", "COLOUR=blue")).out.splitlines()
    assert deploy_lines[0] == "Created release v3"
    assert deploy_lines[-1].startswith("Deployed v3 in ")
    assert any(line.endswith(" up") and " ==> web " in line for line in deploy_lines)
    assert (await flynn("env")).out == "COLOUR=blue\nEARLY=1\n"
    assert all(job.spec.env["COLOUR"] == "blue" for job in host.up_jobs())
    assert "Deployed v4 in " in (await flynn("release", "rollback")).out
    assert (await flynn("env", "get", "COLOUR", code=66)).err
    deployment_lines = (await flynn("deployment")).out.splitlines()
    assert [line.split()[3] for line in deployment_lines[1:3]] == ["v4", "v3"]


async def test_rollback_skips_failed_releases_and_keeps_volumes_and_limits(
    flynn: AsyncFlynnRunner, real_controller: ControllerDaemon
) -> None:
    async with FullControllerClient(f"http://127.0.0.1:{real_controller.port}", KEY) as client:
        app = await client.create_app(NewApp(name="example"))
        first_release = await new_release(client, app, env={"OLD": "1"})
        await client.create_deployment(app.id, NewDeployment(release_id=first_release.id))
        failed_release = await new_release(client, app)
        # Only the leader records the outcome of a release.
        await async_wait_until(
            "the controller is the leader", lambda: "scheduler" in real_controller.health.pass_counts
        )
        command = NewJob(args=("crash", "1"), release_id=failed_release.id, labels={"purpose": "release"})
        await client.run_job(app.id, command)
        limits = Resources(pids_max=77)
        web = ProcessType(args=("serve",), volumes=(VolumeMount(name="data", path="/data"),), resources=limits)
        third_release = await new_release(client, app, processes={"web": web})
        await client.create_deployment(app.id, NewDeployment(release_id=third_release.id))
        assert "Variables: set OLD" in (await flynn("release", "rollback", "-y")).out
        for number in (4, 5):  # The command creates v4, and the API call creates v5.
            current = await client.current_release(app.id)
            assert (current.number, current.artifact_ids, current.processes) == (
                number,
                first_release.artifact_ids,
                third_release.processes,
            )
            await client.create_deployment(app.id, NewDeployment(release_id=first_release.id))
    assert "never served" in (await flynn("release", "rollback", "v2", code=75)).err
    release_table = (await flynn("release")).out
    assert "failed: the release command failed" in release_table
    assert "rollback to v1" in release_table


async def test_build_memory_can_be_set_before_the_first_push(flynn: AsyncFlynnRunner) -> None:
    await flynn("create", "example")
    await flynn("limit", "set", "build", "memory=4G")
    for limit in ("memory=1M", "memory=4", "cpu=1"):
        await flynn("limit", "set", "build", limit, code=64)
    assert "Build memory: 4G" in (await flynn("limit")).out
    await flynn("limit", "set", "build", "memory=auto")
    assert "Build memory" not in (await flynn("limit")).out


async def test_crash_loop_is_reported(flynn: AsyncFlynnRunner, real_controller: ControllerDaemon) -> None:
    await flynn("create", "example")
    async with FullControllerClient(f"http://127.0.0.1:{real_controller.port}", KEY) as client:
        app = await client.app("example")
        # A job without a port would be up from its start until its crash, and the command might see that.
        release = await new_release(client, app, "crash", "7")
        await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    result = await flynn("scale", "web=1", code=1)
    assert "crashed (exit status 7)" in result.out
    assert "flynn log -t web" in result.err
    assert "cannot find module express" in (await flynn("log", "-t", "web")).out


async def test_one_off_jobs_run_detached_and_attached(
    flynn: AsyncFlynnRunner, real_controller: ControllerDaemon, host: FakeHost
) -> None:
    await flynn("create", "example")
    async with FullControllerClient(f"http://127.0.0.1:{real_controller.port}", KEY) as client:
        app = await client.app("example")
        release = await new_release(client, app)
        await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    job_id = (await flynn("run", "-d", "never-up")).out.strip()
    assert job_id in (await flynn("ps", "-q")).out
    await flynn("run", "--", "invalid-spec", code=64, stdin=b"")
    attached_run = await flynn("run", "never-up", code=42, stdin=b"hello")
    assert attached_run.out == "HELLO"


async def test_schedule_stores_its_command_verbatim(flynn: AsyncFlynnRunner) -> None:
    await flynn("create", "example")
    await flynn("cron", "add", "one", "@daily", "--", "npm", "run", "cleanup", "--", "-a")
    await flynn("cron", "add", "two", "0 3 * * *", "-z", "Asia/Tokyo", "--", "npm", "run", "cleanup", "--", "-a")
    _, first_row, second_row = (await flynn("cron")).out.splitlines()
    assert re.fullmatch(r"one +@daily +UTC +none yet .*  npm run cleanup -- -a", first_row)
    assert re.fullmatch(r"two +0 3 \* \* \* +Asia/Tokyo .*  npm run cleanup -- -a", second_row)
    await flynn("cron", "remove", "one")
    assert "no schedule 'one'" in (await flynn("cron", "history", "one", code=66)).err


async def test_change_based_on_an_outdated_release_is_rejected(
    flynn: AsyncFlynnRunner, real_controller: ControllerDaemon
) -> None:
    await flynn("create", "example")
    await flynn("env", "set", "FIRST=1")
    async with FullControllerClient(f"http://127.0.0.1:{real_controller.port}", KEY) as client:
        outdated_release = await new_release(client, await client.app("example"))
        with pytest.raises(ReleaseOutdated):
            await client.create_deployment("example", NewDeployment(release_id=outdated_release.id, base_id=""))
        with pytest.raises(ReleaseOutdated):
            await client.send(
                SET_CURRENT_RELEASE("example", body=ReleaseRef(release_id=outdated_release.id, base_id=""))
            )
    assert (await flynn("env")).out == "FIRST=1\n"


async def test_env_set_succeeds_repeatedly_while_the_app_is_crashing(
    flynn: AsyncFlynnRunner, real_controller: ControllerDaemon, host: FakeHost
) -> None:
    await flynn("create", "example")
    async with FullControllerClient(f"http://127.0.0.1:{real_controller.port}", KEY) as client:
        release = await new_release(client, await client.app("example"), "crash", "1")
        await client.create_deployment("example", NewDeployment(release_id=release.id))
        await client.scale("example", Scale(processes={"web": 1}))
    await async_wait_until("the job has crashed repeatedly", lambda: len(host.jobs) > 2)
    await flynn("env", "set", "A=1")
    await async_wait_until(
        "the new release has crashed repeatedly", lambda: sum("A" in job.spec.env for job in host.jobs.values()) > 2
    )
    await flynn("env", "set", "B=1")
    assert (await flynn("env")).out == "A=1\nB=1\n"


async def test_autoscale_sets_shows_and_removes_a_rule(
    flynn: AsyncFlynnRunner, real_controller: ControllerDaemon, host: FakeHost
) -> None:
    async with FullControllerClient(f"http://127.0.0.1:{real_controller.port}", KEY) as client:
        await running_app(client, host, count=1)
    assert "is not MIN..MAX" in (await flynn("autoscale", "web", "1-3", code=64)).err
    assert (
        "cannot be combined" in (await flynn("autoscale", "--cpu", "5", "--requests", "5", "web", "1..3", code=64)).err
    )
    assert (await flynn("autoscale", "web", "2..3", "--down-after", "15m")).out.startswith("web runs 2 to 3 jobs, ")
    await async_wait_until("the minimum is reached", lambda: len(host.up_jobs()) == 2)
    lines = [" ".join(line.split()) for line in (await flynn("autoscale")).out.splitlines()]
    assert lines[1] == "web 2..3 2 0% CPU 70% CPU 15m"
    assert lines[-1].endswith("web 1=>2 the range is 2..3")
    await flynn("autoscale", "off", "web")
    assert "is not autoscaled" in (await flynn("autoscale", "off", "web", code=66)).err


async def test_registry_settings_are_validated_listed_and_removed(flynn: AsyncFlynnRunner, tmp_path: Path) -> None:
    (ca_file := tmp_path / "ca.pem").write_text("not a certificate")
    await flynn("registry", "mirror", "mirror.example.test:5000/hub", "--insecure")
    listing = (await flynn("registry")).out
    assert re.search(r"5000/hub +TLS\nmirror.example.test:5000 +- +- +insecure\n", listing)
    assert "invalid mirror" in (await flynn("registry", "mirror", "https://a.example.test", code=64)).err
    refusal = await flynn("registry", "mirror", "b.example.test", "--ca-file", str(ca_file), code=64)
    assert "no valid certificate" in refusal.err
    assert (await flynn("registry")).out == listing
    await flynn("registry", "mirror", "off")
    await flynn("registry", "remove", "mirror.example.test:5000")
    assert (await flynn("registry", "list", "--json")).out.strip() == "[]"


async def test_exec_is_refused_in_a_job_with_other_code_than_the_release(
    flynn: AsyncFlynnRunner, real_controller: ControllerDaemon, host: FakeHost
) -> None:
    async with FullControllerClient(f"http://127.0.0.1:{real_controller.port}", KEY) as client:
        app = await running_app(client, host, 0)
        layers = (LayerRef(digest="sha256:" + "12" * 32, size_bytes=1),)
        builder = await client.create_artifact(NewArtifact(kind="image", layers=layers))
        job = await client.run_job(app.id, NewJob(args=("serve",), artifact_ids=(builder.id,), is_detached=True))
    assert "does not run the code of example" in (await flynn("exec", job.id, "env", code=77, stdin=b"")).err


async def test_ci_token_changes_an_app_without_reading_its_secrets(
    flynn: AsyncFlynnRunner, real_controller: ControllerDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    await flynn("team", "create", "shop")
    await flynn("create", "example", "--team", "shop")
    await flynn("env", "set", "KEY=hunter2")
    assert "exactly one scope" in (await flynn("token", "create", "ci", code=64)).err
    token = (await flynn("token", "create", "ci", "--role", "deployer", "--team", "shop")).out.strip()
    with monkeypatch.context() as patch:
        patch.setenv("FLYNN_DOMAIN", f"http://127.0.0.1:{real_controller.port}")
        patch.setenv("FLYNN_KEY", token)
        await flynn("env", "set", "COLOR=blue")
        assert (await flynn("env")).out == "COLOR=(hidden)\nKEY=(hidden)\n"
        assert "may not read the secrets" in (await flynn("env", "export", code=77)).err
    assert (await flynn("env")).out == "COLOR=blue\nKEY=hunter2\n"


async def test_fork_is_created_opened_and_deleted(
    flynn: AsyncFlynnRunner, real_controller: ControllerDaemon, host: FakeHost
) -> None:
    async with FullControllerClient(f"http://127.0.0.1:{real_controller.port}", KEY) as client:
        await running_app(client, host, 1)
    assert "nothing was forked" in (await flynn("fork", "copy", "--mask", "", code=1)).err
    created = (await flynn("fork", "-a", "example", "--ttl", "8h", "copy")).out
    assert re.search(r"^Password: +[\w-]{24}$", created, re.MULTILINE)
    assert re.search(r"^copy .* in 8h", (await flynn("fork", "-a", "example")).out, re.MULTILINE)
    assert "cron, public" in (await flynn("fork", "allow", "copy", "public", "cron")).out
    assert "Password" not in (await flynn("fork", "info", "copy")).out
    assert "allowed: cron." in (await flynn("fork", "deny", "copy", "public")).out
    assert "expires in 7d" in (await flynn("fork", "extend", "copy", "7d")).out
    await flynn("fork", "delete", "example", "-y", code=66)
    await flynn("fork", "delete", "copy", "-y")
    assert (await flynn("fork", "list", "--json")).out == "[]\n"
