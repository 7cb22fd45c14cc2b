"""Handlers for the shared variables of a team, and for those of the apps without a team."""

from __future__ import annotations

from functools import partial

from controller.model.changes import Change
from controller.model.endpoints.shared_variables import EDIT_CLUSTER_ENV, EDIT_TEAM_ENV, GET_CLUSTER_ENV, GET_TEAM_ENV
from controller.model.releases import HIDDEN_VALUE
from controller.model.shared_variables import SHARED_ENV_KIND, SharedEnvEdit
from controller.server.api.endpoints.changes import submit
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.state.shared_variables import read_variables

endpoints = EndpointGroup()


@endpoints.add(GET_CLUSTER_ENV)
@endpoints.add(GET_TEAM_ENV)
async def get_shared_env(request: ApiRequest[None]) -> dict[str, str]:
    """Get the variables that apps can refer to. The values need access to secrets."""
    env = await read_variables(request.backend.store, request.target.id if request.target else "")
    return env if not env or request.disclose_secrets() else dict.fromkeys(env, HIDDEN_VALUE)


@endpoints.add(EDIT_CLUSTER_ENV)
@endpoints.add(EDIT_TEAM_ENV)
async def edit_shared_env(request: ApiRequest[SharedEnvEdit]) -> Change:
    """Start a change that edits shared variables, and deploys the apps that refer to them."""
    from controller.server.changes.kinds.shared_variables import describe, prepare_edit  # Most clusters never load it.

    team_id, edit = request.target.id if request.target else "", request.body
    change = await submit(request, SHARED_ENV_KIND, edit.request_id, partial(prepare_edit, team_id, edit))
    request.audit.details["changes"] = describe(edit)
    return change
