"""Give each Rails app a `SECRET_KEY_BASE` of its own when it gets new code."""

from __future__ import annotations

import secrets

from msgspec.structs import replace

from controller.model.generated_secrets import (
    GENERATED_META_KEY,
    SECRET_KEY_VARIABLE,
    generated_variables,
    has_secret_key,
    may_hold_secret_key,
    needs_secret_key,
)
from controller.model.releases import NewRelease, Release
from controller.server.changes.engine.run import ChangeRun
from controller.state.store import ControllerStore
from discovery.wire.errors import Conflict


async def with_secret_key(run: ChangeRun, new: NewRelease, app_id: str, current: Release, key: str = "") -> NewRelease:
    """Return the successor of `current` with a key, if its code needs one. `key` is the one from the current slug."""
    store = run.api.store
    if not needs_secret_key(await store.artifact(new.artifact_ids[-1]), new.env):
        names = " ".join(generated_variables(current))
        return replace(new, meta=new.meta | {GENERATED_META_KEY: names}) if names else new
    # The release command of a failed deploy may have stored data that depends on its key.
    earlier_keys = (
        release.env[SECRET_KEY_VARIABLE]
        for release in await store.history(app_id, skips_unreadable=True)
        if release.number >= current.number and SECRET_KEY_VARIABLE in generated_variables(release)
    )
    key = key or next(earlier_keys, "")
    run.print(f"       {'Keeping the' if key else 'Generating a'} secret key as the variable {SECRET_KEY_VARIABLE}")
    env = new.env | {SECRET_KEY_VARIABLE: key or secrets.token_hex(64)}
    return replace(new, env=env, meta=new.meta | {GENERATED_META_KEY: SECRET_KEY_VARIABLE})


async def check_promoted_key(
    store: ControllerStore, source_name: str, source: Release, target_name: str, current: Release
) -> None:
    """Raise `Conflict` if a promotion could share a key that is in an old slug, or discard the target's."""
    if SECRET_KEY_VARIABLE in current.env:
        return
    slug = await store.artifact(source.artifact_ids[-1])
    if may_hold_secret_key(slug) and not (has_secret_key(source.env) and has_secret_key(current.env)):
        message = f"v{source.number} of {source_name} was built by an older version, and may contain its secret key"
        raise Conflict(message, hint=f"build {source_name} again, and promote that release")
    if needs_secret_key(slug, current.env) and current.artifact_ids:
        if may_hold_secret_key(await store.artifact(current.artifact_ids[-1])):
            flynn, name = f"flynn -a {target_name}", SECRET_KEY_VARIABLE
            raise Conflict(
                f"the secret key of {target_name} is in the code that would be replaced, and may be another app's",
                hint=f"for a new key, which ends all sessions: {flynn} env set {name}=$(openssl rand -hex 64)\n"
                f"to keep it: {flynn} env set {name}=$({flynn} run -- printenv {name} </dev/null)",
            )
