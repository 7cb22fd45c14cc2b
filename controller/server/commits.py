"""Turn a commit of a project's repository into the same change that `flynn compose up` submits."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import aclosing

from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.client.compose.variables import env_file_templates, referenced_names
from controller.compose.types import CheckoutOrder, CheckoutResult
from controller.model.apps import COMPOSE_PROJECT_META_KEY, App
from controller.model.builds import StoredUpload
from controller.model.changes import Submitter
from controller.model.ci import Delivery
from controller.model.compose import UP_KIND, ComposeContext, ComposeRequest
from controller.model.masking import SecretMask
from controller.model.projects import CheckoutOptions, CommitDeploy, ProjectEdit, ProjectSettings, is_source_app
from controller.server import uploads
from controller.server.api.public_origin import public_origin
from controller.server.api.routing import ApiBackend
from controller.server.auth.authenticator import commit_principal, submitter_of
from controller.server.changes.engine import records
from controller.server.changes.kinds.compose.down import project_queue
from controller.server.changes.kinds.compose.sandbox import commits_caller
from controller.server.changes.kinds.compose.settings import with_stored_options
from controller.state.projects import project_members, read_settings
from controller.state.store import new_id
from controller.state.webhooks.attempts import AttemptLog
from discovery.wire.errors import Conflict, Invalid
from discovery.wire.limits import check_maxima


async def submit_commit(
    backend: ApiBackend,
    target: App,
    delivery: Delivery,
    archive_digest: str,
    log: AttemptLog,
    store_change_id: Callable[[str], Awaitable[None]],
) -> None:
    """See `controller.loops.webhooks.observer.ChangeAccess`. Raises `ServiceError`.

    The change has the rights of the attempt's approver. Without one, it has only those of a commit.
    """
    store = backend.store
    members = await project_members(store, target)
    settings = await _settings_for(backend, target, members)
    name = target.meta[COMPOSE_PROJECT_META_KEY]
    log.add([f"-----> Reading the project {target.name if target.fork else name}"])
    checkout = await _read_checkout(backend, target, settings, archive_digest)
    if checkout.warnings:
        mask = _mask_of(settings)
        log.add(f"       Compose: {mask.apply(warning)}" for warning in checkout.warnings)

    attempt = delivery.attempt
    approval = attempt.approval if attempt.approver else None
    submitter = attempt.approver or submitter_of(commit_principal(target))
    request = ComposeRequest(
        project=replace(checkout.project, name=name),  # The job has read the commit, so it must not choose the project.
        contexts=await _store_contexts(backend, target, submitter, checkout, archive_digest, delivery.commit),
        team=target.team_id or "",
        is_rehearsed=attempt.is_rehearsed or UNSET,
        grants=approval.grants if approval else UNSET,
        published=approval.proposal if approval and not approval.is_proposal_declined else UNSET,
        edit=ProjectEdit(scope="shell"),
        commit=CommitDeploy(approval=approval, review_app_id=target.id if target.fork else ""),
    )
    request = with_stored_options(request, settings)
    check_maxima(request)

    change_id = records.change_id(submitter, f"{UP_KIND} {target.id}", new_id())
    summary = f"deploy {delivery.commit[:12] or 'an upload'} to the compose project {name}"
    new = records.NewChange(summary=summary, input=request, discards_files=attempt.discards_files)
    queues = [f"{records.account_of(change_id)} {project_queue(name)}", *(member.id for member in members)]
    await store_change_id(change_id)
    await records.store_change(store.raw, change_id, new, kind=UP_KIND, submitter=submitter, queues=queues)


async def _settings_for(backend: ApiBackend, target: App, members: list[App]) -> ProjectSettings:
    """Return the settings to deploy with. A review copy gets the options of its original, but none of its secrets."""
    store = backend.store
    settings = await read_settings(store.raw, members)
    if target.fork:
        parent, _ = await store.app_with_revision(target.parent_id)
        original = await read_settings(store.raw, await project_members(store, parent))
        return replace(
            settings, checkout=original.checkout, options=original.options, variables=original.review_variables
        )
    name = target.meta[COMPOSE_PROJECT_META_KEY]
    for member in members:
        if await store.raw.get(tables.INSTALLED_TEMPLATES.key(member.id)):
            raise Conflict(f"the project {name} comes from a catalog", hint=f"use `flynn catalog upgrade {name}`")
    # Without the variables of its last deploy, the project's services would silently get empty secrets.
    has_unknown_variables = not all(map(is_source_app, members))
    if settings.checkout is None and has_unknown_variables:
        raise Conflict(
            f"the cluster does not know the compose files and the variables of the project {name}",
            hint=f"run `flynn compose up -p {name}` once in its repository, with flynn 1.2 or later",
        )
    return settings


async def _read_checkout(backend: ApiBackend, target: App, settings: ProjectSettings, digest: str) -> CheckoutResult:
    _, scheme, domain = await public_origin(backend, target.name, "")
    order = CheckoutOrder(
        name=target.name if target.fork else target.meta[COMPOSE_PROJECT_META_KEY],
        options=settings.checkout or CheckoutOptions(),
        variables=settings.variables,
        shell_variables=settings.shell_variables,
        env_files=settings.env_files,
        scheme=scheme,
        domain=domain,
    )
    try:
        async with aclosing(backend.builds.read_stored(digest)) as archive:
            return await backend.compose.read_checkout(commits_caller(target.team_id or ""), order, archive)
    except Invalid as error:
        mask = _mask_of(settings)
        raise Invalid(mask.apply(error.message), hint=mask.apply(error.hint)) from None


def _mask_of(settings: ProjectSettings) -> SecretMask:
    """Hide the project's variables. Compose quotes values, and every viewer of the project reads an attempt's log."""
    mask = SecretMask()
    templates = [item for text in settings.env_files.values() for item in env_file_templates(text)]
    variables = settings.shell_variables | settings.variables
    defined_names = {*variables, *dict(templates)}
    for name, template in templates:
        mask.add(name, template or "")
        # Compose takes the rest of a password with a dollar sign for a variable, and warns that it is not set.
        for rest in referenced_names(template or "") - defined_names:
            mask.add(name, rest)
    for name, value in (settings.env_files | variables).items():
        mask.add(name, value)
    return mask


async def _store_contexts(
    backend: ApiBackend, target: App, submitter: Submitter, checkout: CheckoutResult, archive_digest: str, commit: str
) -> tuple[ComposeContext, ...]:
    """Store an upload for each build context, which selects its directory in the commit's archive.

    Each attempt of a project replaces the uploads of the one before, so that their number stays bounded.
    """
    store = backend.store.raw
    owner = uploads.submitter_owner(submitter)
    lease = await store.lease_grant(uploads.LIFETIME_S)
    contexts = []
    for index, context in enumerate(checkout.contexts):
        upload_id = f"{target.id}-{index}"
        upload = StoredUpload(info=replace(context.info, commit=commit), blob_digest=archive_digest)
        await tables.UPLOADS.put(store, f"{owner}/{upload_id}", upload, lease=lease)
        contexts.append(ComposeContext(directory=context.directory, digest=context.info.digest, upload_id=upload_id))
    return tuple(contexts)
