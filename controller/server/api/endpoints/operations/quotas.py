"""Handlers for the quotas of teams and for the maximum per job. Lowering either stops nothing."""

from __future__ import annotations

from msgspec.structs import asdict

from controller import tables
from controller.model.auth import Team
from controller.model.endpoints.quotas import GET_JOB_MAXIMUM, GET_QUOTA, SET_JOB_MAXIMUM, SET_QUOTA
from controller.model.quotas import AMOUNT_LABELS, JobMaximum, Quota, QuotaStatus, format_amount
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.auth.directory import team_not_found
from controller.state.admission.usage import job_usage
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Invalid
from hostd.types.limits import Resources

endpoints = EndpointGroup()


@endpoints.add(GET_QUOTA)
async def get_quota(request: ApiRequest[None]) -> QuotaStatus:
    """Get a team's quota and usage."""
    assert isinstance(request.target, Team)
    footprints = request.backend.admission.footprints
    usage = (await footprints.of_team(request.target.id, await footprints.holdings())).usage()
    quota = await tables.QUOTAS.get(request.backend.store.raw, request.target.id)
    return QuotaStatus(quota=quota or Quota(), usage={name: usage[name] for name in AMOUNT_LABELS})


# The path has no `{team}`, because the permission is checked against the cluster, and not against that team.
@endpoints.add(SET_QUOTA)
async def set_quota(request: ApiRequest[Quota]) -> None:
    """Replace a team's quota. An empty one removes it."""
    store, team = request.backend.store.raw, await request.find_team(request.http.path["team_name"])
    request.audit.team_id = team.id
    request.audit.details |= _describe(request.body)

    async def write(transaction: Transaction) -> None:
        if not await transaction.exists(tables.TEAMS, team.id):
            raise team_not_found(team.name)
        if request.body == Quota():
            transaction.delete(tables.QUOTAS, team.id)
        else:
            await transaction.put(tables.QUOTAS, team.id, request.body)

    await transact(store, write)


@endpoints.add(GET_JOB_MAXIMUM)
async def get_job_maximum(request: ApiRequest[None]) -> JobMaximum:
    """Get the highest limits that a job can be given."""
    return await request.backend.admission.job_maximum()


@endpoints.add(SET_JOB_MAXIMUM)
async def set_job_maximum(request: ApiRequest[JobMaximum]) -> None:
    """Replace the highest limits that a job can be given."""
    store, defaults = request.backend.store.raw, job_usage(Resources())
    for name, limit in asdict(request.body).items():
        if limit is not None and limit < defaults[name]:
            hint = f"use at least {AMOUNT_LABELS[name]}={format_amount(name, defaults[name])}"
            raise Invalid(f"the maximum for {AMOUNT_LABELS[name]} is below the default of a job", hint=hint)
    request.audit.details |= _describe(request.body)
    await tables.JOB_MAXIMUM.put(store, "", request.body)


def _describe(limits: JobMaximum) -> dict[str, str]:
    return {AMOUNT_LABELS[name]: format_amount(name, n) for name, n in asdict(limits).items() if n is not None}
