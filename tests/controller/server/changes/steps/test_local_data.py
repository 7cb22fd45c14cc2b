"""Which deploys the files of a job refuse, and the ways out, with a real controller."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from buildpack.receive.pipeline.release import Releaser
from buildpack.receive.pipeline.types import BuildSettings
from controller.model.apps import App, NewApp
from controller.model.auth import AppMove, NewTeam
from controller.model.changes import Change
from controller.model.config_patch import ConfigPatch, EnvEdit, Rollback, VolumeEdit
from controller.model.endpoints.app_config import APPLY_CONFIG
from controller.model.endpoints.changes import PATCH_CONFIG
from controller.model.endpoints.jobs import LIST_RETAINED_FILES
from controller.model.endpoints.users import CREATE_TEAM, MOVE_APP
from controller.model.errors import ChangeFailed, DeploymentFailed
from controller.server.changes.steps import local_data, release, rollout
from controller.state.store import ControllerStore
from discovery.wire.errors import ErrorBody, Invalid, Remedy, Unavailable
from hostd.client import HostClient
from hostd.errors import LaunchFailed
from hostd.types.jobs import Job, JobSpec
from tests.buildpack.receive.pipeline.conftest import ProgressLines, built_image, new_source
from tests.controller.client import FullControllerClient
from tests.controller.conftest import PUSH_KEY
from tests.controller.fake_host import FakeHost
from tests.controller.probes import ScriptedProbes
from tests.controller.server.changes.helpers import apply_request, outcome_of, output_of
from tests.controller.state.fleet.support import report_jobs, tracking, web_job

SET_VARIABLE = ConfigPatch(env=EnvEdit(values={"A": "1"}))
DATA_PATHS = ("/app/notes.db", "/app/uploads/")


@dataclass
class AppWithData:
    client: FullControllerClient
    host: FakeHost
    releaser: Releaser
    app: App

    @property
    def job(self) -> Job:
        (job,) = self.host.running_jobs()
        return job

    def write(self, *paths: str) -> str:
        self.host.written_files[self.job.spec.id] = set(paths)
        return self.job.spec.id

    async def push(self, *, discards_files: bool = False) -> None:
        source = replace(new_source(self.app), discards_files=discards_files)
        await self.releaser.deploy(source, await built_image(self.client, {"web": ""}), ProgressLines())

    async def submit(self, patch: ConfigPatch) -> Change:
        return await self.client.send(PATCH_CONFIG(self.app.id, body=patch))

    async def error_of(self, patch: ConfigPatch) -> ErrorBody | None:
        return (await outcome_of(self.client, await self.submit(patch))).error

    async def error_of_file(self, **settings: Any) -> ErrorBody | None:
        change = await self.client.send(APPLY_CONFIG(body=apply_request("shop", **settings)))
        return (await outcome_of(self.client, change)).error

    async def refusal(self) -> ErrorBody:
        error = await self.error_of(SET_VARIABLE)
        assert error is not None
        assert error.code == "data_at_risk"
        return error

    async def apply(self, remedy: Remedy) -> None:
        assert remedy.request is not None
        path, _, query = remedy.request.path.partition("?")
        assert (remedy.request.method, path) == ("PATCH", "/apps/shop/config")
        parameters = dict([query.split("=")]) if query else {}
        call = PATCH_CONFIG("shop", body=msgspec.convert(remedy.request.body, ConfigPatch), query=parameters)
        assert (await outcome_of(self.client, await self.client.send(call))).error is None


@pytest.fixture
async def shop(client: FullControllerClient, host: FakeHost, probes: ScriptedProbes) -> AsyncIterator[AppWithData]:
    async with FullControllerClient(client.address, PUSH_KEY) as push_client:
        releaser = Releaser(push_client, BuildSettings(build_artifact="", stack_artifact=""))
        shop = AppWithData(client, host, releaser, await client.create_app(NewApp(name="shop")))
        await shop.push()
        yield shop


def keep(*paths: str, source_job_id: str = "") -> ConfigPatch:
    edit = VolumeEdit(name="files", path="/mnt/files", kept_paths=paths, source_job_id=source_job_id or msgspec.UNSET)
    return ConfigPatch(volume=edit)


async def test_discarding_deploys_the_refused_release_only_once(shop: AppWithData) -> None:
    job_id = shop.write(*DATA_PATHS)
    discard, _ = (await shop.refusal()).remedies or ()
    await shop.apply(discard)
    assert shop.job.spec.env["A"] == "1"
    assert [record.job_id for record in await shop.client.send(LIST_RETAINED_FILES("shop"))] == [job_id]
    shop.write(*DATA_PATHS)
    with pytest.raises(DeploymentFailed) as failure:
        await shop.push()
    assert len(failure.value.remedies) == 2
    await shop.push(discards_files=True)


async def test_keeping_pauses_the_job_until_it_is_replaced(shop: AppWithData) -> None:
    job_id = shop.write(*DATA_PATHS)
    _, keep_remedy = (await shop.refusal()).remedies or ()
    assert keep_remedy.command == "flynn -a shop volume keep /app/notes.db /app/uploads/"
    paused_at_start = []
    emit = shop.host.emit

    def record(kind: str, job: Job) -> None:
        if kind == "started" and job.spec.labels["type"]:
            paused_at_start.append(set(shop.host.paused_job_ids))
        emit(kind, job)

    shop.host.emit = record  # type: ignore[method-assign]
    await shop.apply(keep_remedy)
    assert (paused_at_start, shop.host.paused_job_ids) == ([{job_id}], set())
    assert await shop.error_of(SET_VARIABLE) is None


async def test_rollback_and_disposable_paths_are_not_refused(shop: AppWithData) -> None:
    await shop.push()
    shop.write(*DATA_PATHS)
    assert await shop.error_of(ConfigPatch(rollback=Rollback(release_id="v1"))) is None
    shop.write(*DATA_PATHS)
    disposable = EnvEdit(values={"DISPOSABLE_PATHS": "'' relative /app/notes.db"})
    error = await shop.error_of(ConfigPatch(env=disposable))
    assert error is not None
    assert "has written to /app/uploads/, which" in error.message
    assert await shop.error_of(ConfigPatch(env=EnvEdit(values={"DISPOSABLE_PATHS": "/app"}))) is None


async def test_incomplete_scan_is_reported_as_unknown(shop: AppWithData) -> None:
    shop.host.scan_gap = "a limit was reached"
    change = await shop.submit(SET_VARIABLE)
    assert (await outcome_of(shop.client, change)).error is None
    assert any("unknown" in line and "a limit was reached" in line for line in await output_of(shop.client, change))
    error = await shop.error_of(keep("/app/uploads/"))
    assert error is not None
    assert "a limit was reached" in error.message


async def test_code_and_strange_names_are_never_offered_or_kept(shop: AppWithData) -> None:
    shop.write("/app/.profile.d/a.db", "/app/shell.php", "/app/a\n$(id).db", "/app/notes.db")
    error = await shop.refusal()
    assert "\n" not in error.message
    assert [remedy.command for remedy in error.remedies or ()][-1] == "flynn -a shop volume keep /app/notes.db"
    for path in ("/app/.profile.d", "/app/.profile.d/", "/app/.profile.d/a.db", "/app/shell.php"):
        with pytest.raises(Invalid, match="it is code"):
            await shop.submit(keep(path))


async def test_replaced_link_is_not_offered_again(shop: AppWithData) -> None:
    assert await shop.error_of(keep("/app/notes.db")) is None
    shop.write("/app/notes.db")
    error = await shop.refusal()
    assert "has replaced the link /app/notes.db with a file" in error.hint
    assert len(error.remedies or ()) == 1


async def test_retained_files_are_kept_only_on_request_and_pause_nothing(shop: AppWithData) -> None:
    job_id = shop.write(*DATA_PATHS)
    shop.host.end(job_id)
    await asyncio.sleep(60)
    shop.write("/app/notes.db")
    error = await shop.error_of(keep("/app/notes.db", source_job_id="unknown"))
    assert error is not None
    assert "no reachable node has files" in error.message
    change = await shop.submit(keep("/app/notes.db", source_job_id=job_id))
    assert (await outcome_of(shop.client, change)).error is None
    assert f"Copying /app/notes.db from {job_id} to the volume" in await output_of(shop.client, change)
    with pytest.raises(Invalid, match="already keeps"):
        await shop.submit(keep("/app/notes.db", source_job_id=job_id))


async def test_retained_files_do_not_follow_an_app_to_another_team(shop: AppWithData) -> None:
    for name in ("red", "blue"):
        await shop.client.send(CREATE_TEAM(body=NewTeam(name=name)))
    await shop.client.send(MOVE_APP("shop", body=AppMove(team="red")))
    await shop.push()
    shop.host.end(shop.write(*DATA_PATHS))
    for team, count in (("blue", 0), ("red", 1)):
        await shop.client.send(MOVE_APP("shop", body=AppMove(team=team)))
        assert len(await shop.client.send(LIST_RETAINED_FILES("shop"))) == count


async def test_ending_a_pause_is_safe_to_repeat_and_fails_while_the_node_cannot_be_asked(
    store: ControllerStore, host: FakeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    await report_jobs(host, web_job("paused", {}), web_job("running", {}), web_job("ended", {}, status="done"))
    host.paused_job_ids.add("paused")
    job_ids = ["paused", "running", "ended", "unknown"]
    async with tracking(store, host) as (_, hosts):
        run = Mock(**{"api.forks.hosts": hosts})
        with monkeypatch.context() as patch:
            patch.setattr(hosts.by_id[host.id], "client", HostClient("unix:///nonexistent"))
            for end_pause in (local_data.resume, local_data.kill):
                with pytest.raises(Unavailable, match="may still be paused"):
                    await end_pause(run, job_ids)
        for end_pause in (local_data.resume, local_data.resume, local_data.kill, local_data.kill):
            await end_pause(run, job_ids)
            assert not host.paused_job_ids
    assert not host.running_jobs()


async def test_failed_keep_of_a_singleton_says_how_to_get_the_files_back(
    shop: AppWithData, monkeypatch: pytest.MonkeyPatch
) -> None:
    launch = shop.host._launch

    def launch_without_volume(spec: JobSpec) -> Any:
        if spec.labels.get("type") and spec.volumes:
            raise LaunchFailed("an injected failure", step="storage")
        return launch(spec)

    assert await shop.error_of_file(processes={"web": {"is_singleton": True}}) is None
    job_id = shop.write("/app/notes.db")
    with monkeypatch.context() as patches:
        patches.setattr(shop.host, "_launch", launch_without_volume)
        error = await shop.error_of(keep("/app/notes.db"))
    assert error is not None
    assert (error.code, "now runs WITHOUT /app/notes.db" in error.hint) == ("undo_failed", True)
    (remedy,) = error.remedies or ()
    assert remedy.command == f"flynn -a shop volume keep --from {job_id} /app/notes.db"
    await shop.apply(remedy)


async def test_keeping_after_a_crash_offers_the_retained_files(shop: AppWithData) -> None:
    shop.host.end(shop.write("/app/notes.db"))
    await asyncio.sleep(60)
    error = await shop.error_of(keep("/app/notes.db"))
    assert error is not None
    (remedy,) = error.remedies or ()
    await shop.apply(remedy)


@pytest.mark.parametrize(("path", "count", "reason"), [("/app/a.db", 0, "job stops"), ("/app/a.php", 1, "it is code")])
async def test_file_cannot_keep_code_or_the_data_of_a_job_that_it_stops(
    shop: AppWithData, path: str, count: int, reason: str
) -> None:
    job_id = shop.write(path)
    volume = {"name": "files", "path": "/mnt/files", "kept_paths": [path]}
    error = await shop.error_of_file(processes={"web": {"count": count, "volumes": [volume]}})
    assert error is not None
    assert (reason in error.message, shop.job.spec.id) == (True, job_id)


async def test_refusal_never_offers_to_deploy_a_part_of_a_file(shop: AppWithData) -> None:
    shop.write("/app/notes.db")
    error = await shop.error_of_file(env={"A": "1"}, routes=[{"domain": "a.test", "allowed_networks": ["192.0.2.1"]}])
    assert error is not None
    assert [remedy.command for remedy in error.remedies or ()] == ["flynn -a shop volume keep /app/notes.db"]


async def test_slow_app_is_still_protected(shop: AppWithData, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(release, "BASE_PROBE_TIMEOUT_S", 0)
    shop.write("/app/notes.db")
    await shop.refusal()


async def test_bug_in_one_undo_does_not_leave_the_job_paused(
    shop: AppWithData, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def fail(*_: object) -> None:
        raise ChangeFailed("an injected failure")

    async def crash(*_: object) -> None:
        raise KeyError("an injected bug")

    monkeypatch.setattr(rollout.RollOut, "run", fail)
    monkeypatch.setattr(rollout.ReturnToBase, "run", crash)
    shop.write("/app/notes.db")
    error = await shop.error_of(keep("/app/notes.db"))
    assert (error and error.code, shop.host.paused_job_ids) == ("undo_failed", set())
    assert "an injected bug" in caplog.text


async def test_directory_with_code_cannot_be_kept(shop: AppWithData) -> None:
    job_id = shop.write("/app/uploads/", "/app/uploads/marker.php")
    error = await shop.error_of(keep("/app/uploads/"))
    assert error is not None
    assert ("/app/uploads/marker.php" in error.message, shop.job.spec.id) == (True, job_id)


async def test_retained_files_cannot_be_given_to_an_app_without_code(shop: AppWithData) -> None:
    await shop.client.create_app(NewApp(name="empty"))
    with pytest.raises(Invalid, match="no code"):
        await shop.client.send(PATCH_CONFIG("empty", body=keep("/app/notes.db", source_job_id="any")))


async def test_full_disk_refuses_the_copy_and_promises_no_retained_files(shop: AppWithData) -> None:
    job_id = shop.write("/app/notes.db")
    shop.host.is_disk_full = True
    assert "lost for good" in (await shop.refusal()).hint
    error = await shop.error_of(keep("/app/notes.db"))
    assert error is not None
    assert "the copy needs" in error.message
    assert (shop.job.spec.id, shop.host.exported_job_ids, shop.host.paused_job_ids) == (job_id, set(), set())
