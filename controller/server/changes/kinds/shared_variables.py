"""The change that edits shared variables, and then deploys each app whose referenced values are outdated."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

import msgspec

from controller import tables
from controller.model.apps import App
from controller.model.auth import Team
from controller.model.envfile import check_value
from controller.model.errors import ChangeFailed
from controller.model.permissions import Permission
from controller.model.releases import HIDDEN_VALUE, SHARED_PREFIX
from controller.model.shared_variables import SHARED_VARIABLES_MAX, SharedEnvEdit
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.records import NewChange
from controller.server.changes.engine.run import ChangeRun, ChangeStep
from controller.server.changes.engine.steps import discard_undos, undo_steps
from controller.server.changes.kinds import patch
from controller.state import grants, shared_variables, validation
from controller.state.admission.references import references_in
from controller.state.provisioning import AppProvisioner
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Forbidden, Invalid, NotFound, ServiceError

_APPS_KEY = "apps"
_UNDONE = "undone"
_DEPLOY_STEP = "deploy the new values"


class SharedEnvInput(msgspec.Struct, frozen=True):
    """The input of the change. `team_id` is empty for the apps without a team."""

    team_id: str
    edit: SharedEnvEdit


def describe(edit: SharedEnvEdit) -> str:
    """Return a summary without values."""
    names = ", ".join([*edit.values, *edit.unset])
    return f"change the shared variables {names}" if names else "refresh shared variables and URLs"


async def prepare_edit(team_id: str, edit: SharedEnvEdit, api: CallerApi) -> NewChange:
    """Check an edit against the variables and the apps as they are now."""
    validation.check_env(edit.values)
    for name, value in edit.values.items():
        check_value(name, value)
        if value == HIDDEN_VALUE or references_in({name: value}):
            raise Invalid(f"the value of {name} is a placeholder or contains a reference", hint="pass the real value")
    old = await shared_variables.read_variables(api.store, team_id)
    if missing_names := {*edit.unset} - old.keys():
        raise NotFound(f"{min(missing_names)} is not set", hint="`flynn team env` lists the shared variables")
    _edited(old, edit)
    await shared_variables.check_unused(api.store, team_id, [SHARED_PREFIX + name for name in edit.unset])
    users, _ = await shared_variables.users_in(api.store, team_id)
    queues = (f"shared variables {team_id}", *(app.id for app, _ in users))
    return NewChange(summary=describe(edit), input=SharedEnvInput(team_id, edit), queues=queues)


def _edited(old: Mapping[str, str], edit: SharedEnvEdit) -> dict[str, str]:
    new = {name: value for name, value in old.items() if name not in edit.unset} | edit.values
    if len(new) > SHARED_VARIABLES_MAX:
        raise Invalid(f"a team can have at most {SHARED_VARIABLES_MAX} shared variables", hint="remove some")
    validation.check_env_size(new, old, owner="team")
    return new


async def run_edit(provisioner: AppProvisioner, run: ChangeRun) -> None:
    """Save the variables, and deploy the apps one at a time. The failure of one app does not stop the others."""
    request = run.input(SharedEnvInput)
    if run.recall(_APPS_KEY) is None:
        if request.edit.values or request.edit.unset:
            await run.perform("shared variables", [ChangeStep("save the edit", partial(_save, run, request))])
        await run.remember(_APPS_KEY, " ".join(await _outdated_app_ids(provisioner, run.api, request)))
    app_ids = (run.recall(_APPS_KEY) or "").split()
    apps = [app for app in await run.api.store.apps() if app.id in app_ids]
    for app in apps:
        run.expect(app.name, [_DEPLOY_STEP])
    failed_names = []
    for app in apps:
        if not await _update_app(run, app):
            failed_names.append(app.name)
    if failed_names:
        raise ChangeFailed(
            f"{len(failed_names)} of {len(apps)} apps did not get the new values: {', '.join(failed_names[:10])}",
            hint="fix the cause, and run `flynn team env refresh`; any other deploy of an app also applies them",
        )
    run.print(f"Updated {', '.join(app.name for app in apps)}" if apps else "No app needs an update")


async def _update_app(run: ChangeRun, app: App) -> bool:
    """Deploy one app, and return whether that has succeeded. A failed deploy is undone before the next one begins."""
    key = f"failed {app.id}"
    if run.recall(key) == _UNDONE:
        return False
    if run.recall(key) is None:
        run.print(f"Updating {app.name}")
        try:
            await run.perform(app.name, [ChangeStep(_DEPLOY_STEP, partial(patch.renew_release, run, app.id))])
            return True
        except ServiceError as error:
            if error.retry:
                raise
            run.print(f"{app.name} keeps its previous values: {error.message}", is_notice=True)
        await run.remember(key, "yes")
    for result in await undo_steps(run):
        for note in result.notes:
            run.print(note, is_notice=True)
    await discard_undos(run)
    await run.remember(key, _UNDONE)
    return False


def _scope(request: SharedEnvInput) -> Team | None:
    return Team(id=request.team_id, name="") if request.team_id else None


async def _save(run: ChangeRun, request: SharedEnvInput) -> None:
    store, team_id, record_name = run.api.store, request.team_id, shared_variables.record_name(request.team_id)
    if not await run.api.can(Permission.APP_UPDATE, _scope(request)):
        raise Forbidden("you may no longer change these shared variables", hint="`flynn user me` shows your roles")
    await shared_variables.check_unused(store, team_id, [SHARED_PREFIX + name for name in request.edit.unset])
    if request.edit.unset:  # A later variable of that name is not granted.
        await grants.withdraw_from_team(store, team_id, request.edit.unset)

    async def write(transaction: Transaction) -> None:
        if team_id and not await transaction.exists(tables.TEAMS, team_id):
            raise NotFound("the team has been deleted", hint="`flynn team` lists the teams")
        old = await transaction.get(tables.SHARED_VARIABLES, record_name)
        if new := _edited(old or {}, request.edit):
            await transaction.put(tables.SHARED_VARIABLES, record_name, new)
        else:
            transaction.delete(tables.SHARED_VARIABLES, record_name)

    await transact(store.raw, write)
    run.print("Saved the shared variables")


async def _outdated_app_ids(provisioner: AppProvisioner, api: CallerApi, request: SharedEnvInput) -> list[str]:
    """An app whose release is unreadable is included, so that it is reported."""
    users, unreadable = await shared_variables.users_in(api.store, request.team_id)
    keys = {key for _, values in users for key in values}
    current = await shared_variables.current_values(api.store, provisioner, request.team_id, keys)
    # Skipping an app must not confirm a guessed value.
    can_compare = await api.can(Permission.SECRET_READ, _scope(request))
    forced_keys = set() if can_compare else {SHARED_PREFIX + name for name in request.edit.values}
    outdated = []
    for app, values in users:
        latest = current | await shared_variables.own_values(api.store, app.id, values)
        if any(key in forced_keys or latest.get(key, value) != value for key, value in values.items()):
            outdated.append(app)
    return [app.id for app in (*outdated, *unreadable)]
