"""A commit deploys a whole compose project, and gains nothing that needs an approval. Compose and git are real."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.apps import REVIEW_TEMPLATE_META_KEY, AppChange
from controller.model.auth import GrantInfo
from controller.model.builds import NewBuild, SourceRequest
from controller.model.compose import ComposeRequest, ResolvedProject
from controller.model.endpoints.apps import UPDATE_APP
from controller.model.endpoints.builds import DEPLOY_SOURCE
from controller.model.endpoints.compose import PLAN_PROJECT
from controller.model.endpoints.sources import (
    ADD_PUSHED_ATTEMPT,
    APPROVE_ATTEMPT,
    CANCEL_ATTEMPT,
    EDIT_PROJECT,
    LIST_ATTEMPTS,
    LIST_AWAITED_ARCHIVES,
    RETRY_ATTEMPT,
    START_ATTEMPT,
)
from controller.model.projects import CommitDeploy, ProjectEdit, ProjectOptions
from controller.model.routes import NewRoute
from controller.model.sources import ApprovalRequest, NewAttempt, PushedAttempt
from controller.model.ssh_keys import NewSshKey
from discovery.wire.errors import Conflict, Forbidden
from hostd.tables import CONTROLLER_LEADER
from tests.controller.client import FullControllerClient
from tests.controller.compose_cluster import ComposeHost, no_fault
from tests.controller.compose_cluster import host as host
from tests.controller.conftest import DOMAIN, PUSH_KEY
from tests.controller.connected_project import VOLUME, WEB, WORKER, ConnectedProject
from tests.controller.connected_project import project as project
from tests.controller.server.api.support import public_key
from tests.support.forge import pull_event, push_event


async def test_first_commit_proposes_a_url_and_later_ones_deploy_only_what_has_changed(
    project: ConnectedProject,
) -> None:
    services = {"web": WEB, "worker": WORKER}
    waiting = await project.push(services)
    assert waiting.approval
    assert waiting.approval.reasons == (f"shop-web becomes public at shop-web.{DOMAIN}, which leads to port 80",)
    assert not await project.release_ids()
    assert not await project.domains()

    assert (await project.approve(waiting)).state == "deployed"
    assert await project.domains() == {f"shop-web.{DOMAIN}"}
    before = await project.release_ids()
    attempt = await project.push(services, **{"worker/main.py": "2"})
    assert attempt.state == "deployed", await project.log(attempt)
    assert attempt.commit == project.repository.git("rev-parse", "HEAD")
    assert (attempt.trigger, attempt.commit_info.message, attempt.commit_info.author) == ("webhook", "Change", "t")
    assert sorted(project.builds.built) == ["web", "worker", "worker"]
    after = await project.release_ids()
    assert {name for name in after if after[name] != before[name]} == {"shop-worker"}
    assert await project.domains() == {f"shop-web.{DOMAIN}"}
    assert (await project.deliver(push_event())).state == "skipped"

    attempt = await project.push(services | {"mailer": WORKER})
    assert attempt.state == "deployed", await project.log(attempt)
    assert (await project.client.app("shop-mailer")).team_id == (await project.client.app("shop")).team_id
    assert await project.domains() == {f"shop-web.{DOMAIN}"}


async def test_proposal_can_be_declined(project: ConnectedProject) -> None:
    attempt = await project.approve(await project.push({"web": WEB}), is_private=True)
    assert attempt.state == "deployed", await project.log(attempt)
    assert (await project.push({"web": WEB}, **{"web/main.py": "2"})).state == "deployed"
    assert not await project.domains()


async def test_commit_cannot_gain_a_name_a_grant_or_drop_data_without_an_approval(project: ConnectedProject) -> None:
    web = WEB | VOLUME
    await project.deploy_approved({"web": web})
    traefik = {"traefik.enable": "true", "traefik.http.routers.a.rule": "Host(`bank.example.com`)"}
    commits: dict[str, dict[str, Any]] = {
        "becomes public at bank.example.com": {"web": web, "api": WEB | {"labels": traefik}},
        f"becomes public at shop-api.{DOMAIN}": {"web": web, "api": WEB | {"ports": ["80:80"]}},
        "becomes public at udp/": {"web": web, "dns": WORKER | {"ports": ["53/udp"]}},
        "is granted STRIPE_KEY": {"web": web | {"environment": {"KEY": "$${{shared.STRIPE_KEY}}"}}},
        "loses the data in the volume data": {"web": WEB},
        "shop-web is no longer in the file": {"renamed": WORKER},
    }
    before = await project.release_ids()
    for reason, services in commits.items():
        attempt = await project.push(services)
        assert attempt.approval, (reason, await project.log(attempt))
        assert reason in "\n".join(attempt.approval.reasons)
        assert await project.release_ids() == before
        assert await project.domains() == {f"shop-web.{DOMAIN}"}
    assert [item.state for item in await project.client.send(LIST_ATTEMPTS("shop"))].count("needs_approval") == 1


async def test_commit_cannot_join_a_network_or_open_a_service_without_an_approval(project: ConnectedProject) -> None:
    web = WEB | {"networks": ["front"]}
    worker = WORKER | {"networks": ["back"]}
    await project.deploy_approved({"web": web, "worker": worker})
    commits: dict[str, dict[str, Any]] = {
        "shop-web joins the network bank_back": {"web": web | {"networks": ["front", "bank"]}, "worker": worker},
        "shop-spy joins the network bank_back": {"web": web, "worker": worker, "spy": WORKER | {"networks": ["bank"]}},
        "shop-worker is opened to the team": {"web": WEB, "worker": WORKER},
        "shop-web is opened to the team": {"web": web | {"networks": ["front", "proxy"]}, "worker": worker},
    }
    for reason, services in commits.items():
        attempt = await project.push(services)
        assert attempt.approval, reason
        assert reason in "\n".join(attempt.approval.reasons)
    attempt = await project.push({"web": web | {"networks": ["front", "back"]}, "worker": worker, "mailer": worker})
    assert attempt.state == "deployed", await project.log(attempt)


@pytest.mark.parametrize("is_private", [False, True])
async def test_approval_does_not_cover_another_image(project: ConnectedProject, is_private: bool) -> None:
    await project.client.send(EDIT_PROJECT("shop", body=ProjectEdit(values={"IMAGE": "seen"})))
    waiting = await project.push({"web": WEB, "worker": {"image": "${IMAGE}", "entrypoint": ["work"]}})
    await project.client.send(EDIT_PROJECT("shop", body=ProjectEdit(values={"IMAGE": "unseen"})))
    waiting = await project.approve(waiting, is_private=is_private)
    assert waiting.state == "needs_approval"
    assert (await project.approve(waiting)).state == "deployed"
    assert bool(await project.domains()) != is_private


async def test_approval_is_for_one_commit_and_its_plan(project: ConnectedProject) -> None:
    await project.deploy_approved({"web": WEB})
    labeled = WEB | {"labels": {"flynn.routes": "80=${HOST}"}}
    await project.client.send(EDIT_PROJECT("shop", body=ProjectEdit(values={"HOST": "one.example.com"})))
    older = await project.push({"web": WEB, "api": labeled})
    waiting = await project.push({"web": WEB, "api": labeled}, **{"web/main.py": "2"})
    with pytest.raises(Conflict, match="replaced by deploy"):
        await project.approve(older)
    with pytest.raises(Conflict, match="has changed since you saw it"):
        await project.client.send(APPROVE_ATTEMPT("shop", waiting.number, body=ApprovalRequest(plan_digest="other")))
    with pytest.raises(Forbidden):
        await project.approve(waiting, key=PUSH_KEY)

    waiting = await project.approve(waiting, key=await project.token(GrantInfo(role="deployer", team="a")))
    assert waiting.approval
    assert "lacks the permission route_write" in waiting.approval.reasons[-1]

    await project.client.send(EDIT_PROJECT("shop", body=ProjectEdit(values={"HOST": "two.example.com"})))
    waiting = await project.approve(waiting)
    assert waiting.approval
    assert "two.example.com" in waiting.approval.reasons[0]
    assert await project.domains() == {f"shop-web.{DOMAIN}"}

    project.commit({"web": WEB, "api": labeled | {"environment": {"UNSEEN": "1"}}})  # Its webhook has not arrived.
    admin_key = await project.token(GrantInfo(role="admin", team="a"))
    assert (await project.approve(waiting, key=admin_key)).state == "deployed"
    assert await project.domains() == {f"shop-web.{DOMAIN}", "two.example.com"}
    assert "UNSEEN" not in await project.env("shop-api")


async def test_client_cannot_pass_for_a_commit(project: ConnectedProject) -> None:
    resolved = ResolvedProject(name="shop", directory="/shop", document="{}")
    with pytest.raises(Forbidden):
        await project.client.send(PLAN_PROJECT(body=ComposeRequest(project=resolved, commit=CommitDeploy())))


async def test_stored_variables_options_and_generated_secrets_reach_every_deploy(project: ConnectedProject) -> None:
    edit = ProjectEdit(values={"MAIL": "a $b"}, options=ProjectOptions(published=("web=shop.example.com",)))
    await project.client.send(EDIT_PROJECT("shop", body=edit))
    web = WEB | {"environment": {"KEY": "${SERVICE_PASSWORD_APP}", "FROM": "${MAIL:?}"}}
    services = {"web": web, "worker": WORKER | {"env_file": ".env"}}
    await project.deploy_approved(services)
    assert await project.domains() == {"shop.example.com"}
    first_env = await project.env("shop-web")
    assert first_env["FROM"] == "a $b"
    assert len(first_env["KEY"]) == 32

    attempt = await project.push(services, **{".env": "MAIL=committed\nCOLOR=red\n"})
    assert attempt.state == "deployed", await project.log(attempt)
    assert await project.env("shop-web") == first_env
    assert {"MAIL": "a $b", "COLOR": "red"}.items() <= (await project.env("shop-worker")).items()
    assert first_env["KEY"] not in await project.log(attempt)


async def test_bad_commit_is_explained_in_its_record_and_changes_nothing(project: ConnectedProject) -> None:
    await project.deploy_approved({"web": WEB})
    before = await project.release_ids()
    outside = project.repository.directory.with_name("outside")
    outside.mkdir()
    (outside / "Dockerfile").write_text("MARKER=outside")
    (project.repository.directory / "link").symlink_to(outside)
    # Compose takes the end of the first value for a variable, and warns that it is not set.
    env_files = {".env": "PW=abc$MARKERafterDollar\nPW2=MARKER-in-a-file\n"}
    edit = ProjectEdit(values={"SECRET": "MARKER-of-a-secret"}, env_files=env_files)
    await project.client.send(EDIT_PROJECT("shop", body=edit))
    leads_out = "is a link that leads out of the repository"
    for services, message in (
        ({"web": WEB | {"ports": 1}}, "cannot read the compose file"),
        ({"web": WEB | {"environment": {"A": "${ABSENT:?}"}}}, "ABSENT"),
        ({"web": WEB | {"ports": ["${SECRET}:80"]}}, "(hidden:SECRET)"),
        ({"web": WEB | {"ports": ["${PW2}:80"]}}, "(hidden:PW2)"),
        ({"web": WEB | {"env_file": "link/Dockerfile"}}, leads_out),
        ({"web": WEB | {"env_file": f"{'../' * 20}{outside}/Dockerfile"}}, "not found"),
        ({"web": WEB | {"env_file": str(outside / "Dockerfile")}}, "not found"),
        ({"web": WEB | {"build": "link"}}, leads_out),
        ({"web": WEB | {"build": str(outside)}}, "does not exist"),
        ({"web": WEB | {"build": {"context": "web", "dockerfile": "../link/Dockerfile"}}}, leads_out),
        ({"web": WEB | {"volumes": ["./link:/etc/app:ro"]}}, leads_out),
        ({"web": WEB | {"privileged": True}}, "--drop-privileges web"),
        ({"web": WEB, "other": {"image": "missing"}}, "no such image"),
    ):
        attempt = await project.push(services)
        log = await project.log(attempt)
        assert attempt.state == "failed", log
        assert message in log
        assert "MARKER" not in log
        assert await project.release_ids() == before


async def test_commit_is_read_on_a_node_whose_memory_is_reserved(project: ConnectedProject, host: ComposeHost) -> None:
    await host.update_meta({"memory_bytes": str(300 * 2**20)})
    await project.deploy_approved({"web": WEB | {"mem_limit": "200m"}})
    attempt = await project.push({"web": WEB | {"mem_limit": "64m"}})
    assert attempt.state == "deployed", await project.log(attempt)


async def test_cancelled_deploy_returns_every_service_and_can_be_retried(
    project: ConnectedProject, host: ComposeHost
) -> None:
    await project.deploy_approved({"web": WEB, "worker": WORKER | {"depends_on": ["web"]}})
    before = {name: await project.env(name) for name in await project.release_ids()}
    changed = {"environment": {"VERSION": "2"}}

    async def cancel_at_worker(step: str) -> None:
        if step == "start worker":
            host.on_step = no_fault
            await project.client.send(CANCEL_ATTEMPT("shop-web", 2))
            await asyncio.sleep(5)

    host.on_step = cancel_at_worker
    attempt = await project.push({"web": WEB | changed, "worker": WORKER | changed | {"depends_on": ["web"]}})
    assert attempt.state == "cancelled", await project.log(attempt)
    assert {name: await project.env(name) for name in before} == before

    project.commit({"web": WEB})
    retry = await project.ended((await project.client.send(RETRY_ATTEMPT("shop", attempt.number))).number)
    assert (retry.state, retry.commit) == ("deployed", attempt.commit)
    assert [(await project.env(name))["VERSION"] for name in before] == ["2", "2"]


async def test_push_needs_the_right_to_deploy_every_service(project: ConnectedProject) -> None:
    await project.deploy_approved({"web": WEB, "worker": WORKER})
    commit = project.commit({"web": WEB | {"ports": ["53/udp"]}, "worker": WORKER})
    digest = project.builds.store_commit(commit)
    limited_key = await project.client.add_key(NewSshKey(public_key=public_key(), apps=("shop-web",)))
    key = await project.client.add_key(NewSshKey(public_key=public_key()))
    pushed = PushedAttempt(requester="ann", fingerprint=limited_key.sha256, commit=commit, archive_digest=digest)
    async with FullControllerClient(project.client.address, PUSH_KEY) as gitreceive:
        with pytest.raises(Forbidden, match="deploys the project shop"):
            await gitreceive.send(ADD_PUSHED_ATTEMPT("shop-web", body=pushed))
        attempt = await gitreceive.send(ADD_PUSHED_ATTEMPT("shop-web", body=replace(pushed, fingerprint=key.sha256)))
        assert (await project.ended(attempt.number)).state == "needs_approval"
        assert await gitreceive.send(LIST_AWAITED_ARCHIVES()) == [digest]

    web_key = await project.token(GrantInfo(role="admin", app="shop-web"))
    async with FullControllerClient(project.client.address, web_key) as web_admin:
        for call in (
            START_ATTEMPT("shop-web", body=NewAttempt()),
            LIST_ATTEMPTS("shop-web"),
            EDIT_PROJECT("shop-web", body=ProjectEdit(values={"A": "1"})),
        ):
            with pytest.raises(Forbidden, match="all of its apps"):
                await web_admin.send(call)
    with pytest.raises(Conflict, match="deployed together"):
        await project.client.send(DEPLOY_SOURCE("shop-web", body=SourceRequest(build=NewBuild(image_reference="x"))))


async def test_pull_request_gets_a_copy_of_the_project_without_its_names_and_secrets(
    project: ConnectedProject, controller: ControllerDaemon
) -> None:
    client = project.client
    await client.send(EDIT_PROJECT("shop", body=ProjectEdit(values={"SECRET": "production"})))
    await client.send(EDIT_PROJECT("shop", body=ProjectEdit(scope="review", values={"MODE": "review"})))
    environment = {"SECRET": "${SECRET:-}", "MODE": "${MODE:-}", "KEY": "${SERVICE_PASSWORD_APP}"}
    web = WEB | {"environment": environment, "networks": ["default"]}
    worker = WORKER | {"environment": {"API": "http://web"}}
    await project.deploy_approved({"web": web, "worker": worker})
    await client.add_route("shop-web", NewRoute(domain="shop.example.com"))
    source_app = await client.app("shop")
    await client.send(UPDATE_APP("shop", body=AppChange(meta=source_app.meta | {REVIEW_TEMPLATE_META_KEY: ""})))
    releases = await project.release_ids()
    domains = await project.domains()

    greedy = {"labels": {"flynn.routes": "80=bank.example.com, 80=shop.example.com/login"}, "ports": ["53/udp"]}
    project.commit({"web": web, "worker": worker | greedy, "new": WEB | {"ports": ["80:80"]}}, "fix")
    attempt = await project.deliver(pull_event("github", "opened"))
    assert attempt.state == "deployed", await project.log(attempt)
    copies = await project.release_ids()
    assert copies.keys() - releases.keys() == {f"shop-review-fix{end}" for end in ("", "-web", "-worker", "-new")}
    assert releases.items() <= copies.items()
    assert await project.domains() - domains == {f"shop-review-fix-web.{DOMAIN}"}
    env = await project.env("shop-review-fix-web")
    assert (env["SECRET"], env["MODE"]) == ("", "review")
    assert env["KEY"] != (await project.env("shop-web"))["KEY"]
    links = (await client.app("shop-review-fix-worker")).links or ()
    assert {link.service for link in links if link.hostname == "web"} == {"shop-review-fix-web-web"}
    assert all(link.service.startswith("shop-review-fix-") for link in links)
    assert [app.name for app in await client.review_apps("shop")] == ["shop-review-fix"]

    project.commit({"web": web | {"environment": {"KEY": "$${{shared.STRIPE_KEY}}"}}}, "fix")
    attempt = await project.deliver(pull_event("github", "synchronize", 1))
    assert attempt.state == "failed"
    assert await project.env("shop-review-fix-web") == env

    assert (await project.deliver(pull_event("github", "closed", 2))).state == "deleted"
    assert await project.release_ids() == releases
    assert await project.domains() == domains


async def test_next_leader_follows_the_change_of_an_interrupted_attempt(
    project: ConnectedProject, controller: ControllerDaemon, host: ComposeHost
) -> None:
    await project.deploy_approved({"web": WEB, "worker": WORKER})

    async def end_the_term(step: str) -> None:
        if step == "start worker":
            host.on_step = no_fault
            await CONTROLLER_LEADER.delete(controller.store.raw)

    host.on_step = end_the_term
    changed = {"environment": {"VERSION": "2"}}
    attempt = await project.push({"web": WEB | changed, "worker": WORKER | changed})
    assert attempt.state == "deployed", await project.log(attempt)
    assert "Resuming after an interruption" in await project.log(attempt)
    changes = (await tables.CHANGES.list(controller.store.raw)).readable.values()
    assert sum(attempt.commit[:12] in record.change.summary for record in changes) == 1
