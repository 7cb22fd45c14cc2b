"""Apply hostd's admission to the jobs that a release would start, before it is stored. All functions are pure."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from controller.model.apps import COMPOSE_PROJECT_META_KEY, App
from controller.model.jobs import NewJob
from controller.model.releases import Artifact, NewRelease, Release
from controller.model.survey import covering_mounts, survey_of
from controller.state import validation
from controller.state.fleet import translate
from discovery.wire.errors import Invalid
from hostd import admission
from hostd.errors import InvalidSpec
from hostd.types.images import LayerRef

_ANY_HOST = translate.TargetHost(host_id="any", host_ip="192.0.2.1")
_ANY_LAYERS = (LayerRef(digest="sha256:" + "0" * 64, size_bytes=0),)


def check_process(app: App, release: Release, type: str, artifacts: Sequence[Artifact] = ()) -> None:
    """Raise `InvalidSpec` if hostd would refuse a process type. Its code and its command may be missing so far."""
    spec = translate.job_spec(app=app, release=release, type=type, artifacts=artifacts, host=_ANY_HOST, id="job")
    # An app that is only planned has no ID to qualify its volumes with.
    volumes = tuple(replace(mount, name=mount.name.removeprefix(f"{app.id}.")) for mount in spec.volumes)
    try:
        admission.check(
            replace(spec, volumes=volumes, layers=spec.layers or _ANY_LAYERS, args=spec.args or ("command",))
        )
    except Invalid as error:
        raise InvalidSpec(f"process type {type}: {error.message}", hint=error.hint, **error.detail) from error


def validate_settings(new: NewRelease, app: App, now_s: float) -> Release:
    """Validate and admit a new release that has no code yet, and return its record. Raises `Invalid`."""
    release = validation.validate_release(new, app, now_s)
    for type in release.processes:
        check_process(app, release, type)
    return release


def check_one_off(app: App, release: Release | None, new: NewJob, artifacts: Sequence[Artifact] = ()) -> None:
    """Raise `InvalidSpec` if hostd would refuse a one-off job."""
    spec = translate.one_off_spec(app=app, release=release, new=new, artifacts=artifacts, host=_ANY_HOST, id="job")
    admission.check(replace(spec, layers=spec.layers or _ANY_LAYERS))


def check_code_is_visible(app: App, release: Release, current: Release | None, artifacts: Sequence[Artifact]) -> None:
    """Raise `Invalid` if a volume covers the code. An app that has such a volume may change all but its code."""
    paths = (survey_of(release).code_dir, translate.SLUG_RUNNER[-1] if translate.has_runner(artifacts) else "")
    old_paths = {mount.path for mount in covering_mounts(current, *paths)} if current else set()
    has_new_code = current is None or current.artifact_ids != release.artifact_ids
    for mount in covering_mounts(release, *paths):
        if has_new_code or mount.path not in old_paths:
            name = mount.name.removeprefix(f"{app.id}.")
            hint = f"mount it at a directory that holds only data, such as {mount.path}/data"
            if mount.path in old_paths and COMPOSE_PROJECT_META_KEY not in app.meta:
                hint += f"; to unmount it and keep its data: flynn -a {app.name} volume remove {name}"
            raise Invalid(f"volume {name} at {mount.path} would hide the code of every later deploy", hint=hint)
