"""Plan the first commit of a new project. The plan must equal that of the change from `controller.server.commits`."""

from __future__ import annotations

from contextlib import aclosing

from msgspec import UNSET
from msgspec.structs import replace

from controller.compose.types import CheckoutOrder
from controller.model.compose import ComposeContext, ComposePlan, ComposeRequest
from controller.model.projects import (
    Approval,
    CheckoutOptions,
)
from controller.model.sources import FirstDeploy, FirstDeployPlan
from controller.server.api.public_origin import public_origin
from controller.server.api.routing import ApiRequest
from controller.server.changes.kinds.compose import approval as approvals
from controller.server.changes.kinds.compose.planner import ProjectPlanner
from controller.server.changes.kinds.compose.up import check_project, describe_project
from discovery.wire.errors import ServiceError
from discovery.wire.limits import check_maxima


async def plan_new_project(request: ApiRequest[FirstDeploy], commit: str, archive_digest: str) -> FirstDeployPlan:
    """Plan a commit as its attempt will deploy it, once the request's app is the source app of a new project."""
    backend = request.backend
    app = request.app
    new = request.body
    _, scheme, domain = await public_origin(backend, app.name, "")
    order = CheckoutOrder(
        name=app.name,
        options=new.source.checkout or CheckoutOptions(),
        variables=new.variables,
        shell_variables={},
        env_files={},
        scheme=scheme,
        domain=domain,
    )
    async with aclosing(backend.builds.read_stored(archive_digest)) as archive:
        checkout = (await backend.compose.preview_checkout(request.principal.name, order, archive)).checkout
    if checkout is None:
        return FirstDeployPlan(commit=commit)
    body = ComposeRequest(
        project=replace(checkout.project, name=app.name),
        contexts=tuple(ComposeContext(directory=item.directory, digest=item.info.digest) for item in checkout.contexts),
        team=app.team_id or "",
        published=new.published or UNSET,
    )
    check_maxima(body)
    plan, approval = await _plan_with_approval(request, body)
    return FirstDeployPlan(
        commit=commit,
        project=replace(plan, notes=(*checkout.warnings, *plan.notes)),
        unset_variables=checkout.unset_variables,
        approval=None if any(item.is_required for item in checkout.unset_variables) else approval,
    )


async def _plan_with_approval(
    request: ApiRequest[FirstDeploy], body: ComposeRequest
) -> tuple[ComposePlan, Approval | None]:
    """Return a plan, and the approval with which its change will not wait. The caller must be able to apply it."""
    backend = request.backend
    api = request.as_caller()
    planner = ProjectPlanner(api, backend.compose, request.principal.name, body, backend.digest_key)
    project = await planner.plan()
    grants = approvals.needed_grants(project)
    if grants:  # The change will offer these grants, and its plan then has other lines.
        body = replace(body, grants=grants)
        planner = ProjectPlanner(api, backend.compose, request.principal.name, body, backend.digest_key)
        project = await planner.plan()
    plan = await describe_project(api, project, body)
    if plan.refusals:
        return plan, None
    try:
        await check_project(api, project, body)
    except ServiceError as error:  # The user may avoid it with another domain, and needs the plan's services for that.
        if error.retry:
            raise
        return replace(plan, denial=error.to_body()), None

    # If no service is public, the planner proposes a URL for one. The user has left its field empty, which declines it.
    # The deploy first plans with that proposal, and accepts an approval only if it has the digest of that plan.
    # So the approval has that digest, and says separately that the proposal is declined.
    proposal = project.translation.proposal
    proposed_project = await planner.plan(proposal) if proposal else project
    return plan, Approval(
        reasons=tuple(approvals.approval_reasons(project)),
        plan_digest=approvals.plan_digest(proposed_project),
        grants=grants,
        is_proposal_declined=True,
    )
