"""Dockerfile buildpack: build the app's image with buildah, which needs no daemon.

Docker is the reference. The modules in `docker/` prepare buildah's input so that it builds the image that Docker would,
and name the differences that remain. The steps run in a chroot on an overlay inside the build job
(`JobSpec.can_mount_overlay`). `docker/segments.py` explains the cache.

The app's variables `DOCKERFILE_PATH` and `DOCKERFILE_CONTEXT` are relative to its directory. `DOCKERFILE_TARGET` names
a stage, and `DOCKERFILE_ARGS` lists variables that the build gets without an ARG.

Source: buildah-build(1).
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path

from buildpack.builder import context, image, output, survey
from buildpack.builder.errors import BuildError
from buildpack.builder.packs.docker import (
    arguments,
    base_images,
    build_context,
    configuration,
    differences,
    syntax,
    translation,
)
from buildpack.builder.packs.docker.buildah import open_buildah
from buildpack.builder.packs.docker.checkpoints import Checkpoints
from buildpack.builder.packs.docker.stages import SCRATCH, StageBuilder
from buildpack.builder.packs.docker.storage import BuildahStorage, LayerPublisher


def detect(app: Path) -> str | None:
    """Detect an app with a Dockerfile."""
    return "Dockerfile" if context.default_dockerfile(app).is_file() else None


def compile(ctx: context.BuildContext) -> None:
    """Build the image, upload its layers, and describe it in `context.IMAGE_RESULT_FILE`. Raises `BuildError`."""
    work_dir = Path(ctx.environment["TMPDIR"])
    context_dir = work_dir / "context"
    location = build_context.locate(ctx.app, context.app_subdirectory(ctx.app_environment), ctx.app_environment)
    text = location.read_text()
    variables = arguments.available_variables(ctx)
    dockerfile = syntax.read(text, variables)
    target = dockerfile.target_stage(ctx.app_environment.get("DOCKERFILE_TARGET", ""))
    bases = base_images.resolve(dockerfile, target, ctx)
    stages = dockerfile.needed_stages(target)

    with open_buildah(ctx, work_dir) as buildah:
        _announce(location, ctx, variables)
        differences.warn_of_attributes(location.context_dir, build_context.prepare(location, context_dir))
        differences.warn_of_instructions(text, [step for stage in stages for step in stage.steps])
        arguments.declare_implicit(stages, variables, context_dir)
        _warn_of_hidden_arguments(dockerfile, stages, bases, variables)
        translated = translation.translate(dockerfile, target, variables, context_dir)

        base_ids = {name: base_images.add_placeholder(base, buildah, work_dir) for name, base in bases.items()}
        checkpoints = Checkpoints(buildah.root, is_rebuild=os.environ.get("IS_REBUILD") == "true")
        builder = StageBuilder(
            buildah,
            checkpoints,
            dockerfile,
            translated,
            base_ids=base_ids,
            context_dir=context_dir,
            app_variables=ctx.app_environment,
        )
        base_layers = {base.files_dir: base.layers for base in bases.values()}
        with closing(LayerPublisher(buildah.root, base_layers, work_dir)) as publisher:
            image_id = builder.build(target, publisher.add)
            if image_id == SCRATCH:
                raise BuildError("The image has no files", "Add a COPY instruction, or use another base image.")
            publisher.add(image_id)

            storage = BuildahStorage(buildah.root)
            used_ids = checkpoints.forget_unused() | set(base_ids.values())
            if unused_ids := [id for id in reversed(storage.image_ids()) if id not in used_ids]:
                buildah.try_run("rmi", "--force", *unused_ids)
            own_steps = [step for stage in dockerfile.ancestry(target) for step in stage.steps]
            config = configuration.corrected(storage.config(image_id), own_steps)
            layer_dirs = [storage.layer_dir(layer_id).resolve() for layer_id in storage.layer_ids(image_id)]
            defaults = image.image_defaults(config, layer_dirs, text)
            findings = survey.survey_image(layer_dirs, str(defaults["working_dir"]), context_dir)
            layers = publisher.finish()
    result = {"layers": layers, "image": defaults, "survey": findings}
    context.write(ctx.app / context.IMAGE_RESULT_FILE, json.dumps(result))


def _warn_of_hidden_arguments(
    dockerfile: syntax.Dockerfile,
    stages: list[syntax.BuildStage],
    bases: Mapping[str, base_images.ResolvedBase],
    variables: Mapping[str, str],
) -> None:
    given_names = {*variables, *(name for name, value in dockerfile.global_arguments.items() if value)}
    for stage in stages:
        ancestry = dockerfile.ancestry(stage)
        base = bases.get(ancestry[0].base)
        steps = [step for ancestor in ancestry for step in ancestor.steps]
        differences.warn_of_hidden_arguments(steps, (base and base.config.get("Env")) or (), given_names)


def release(app: Path) -> Mapping[str, str]:
    """Return a `web` process type that runs the image's default command, if it has one."""
    return image.default_processes(json.loads((app / context.IMAGE_RESULT_FILE).read_bytes())["image"])


def _announce(
    location: build_context.DockerfileLocation, ctx: context.BuildContext, variables: Mapping[str, str]
) -> None:
    app = ctx.app.resolve()
    target = ctx.app_environment.get("DOCKERFILE_TARGET")
    output.step(f"Building {location.file.relative_to(app)}" + (f", stage {target}" if target else ""))
    if location.is_guessed:
        directory = os.path.relpath(location.context_dir, app)
        notice = f"Using {directory} as the context, because it has the files that the Dockerfile copies"
        if location.context_dir.is_relative_to(app):
            output.detail(notice)
        else:
            output.warn(f"{notice}.\nThe build can read all files there. DOCKERFILE_CONTEXT=. would prevent that.")
    if unset_names := [name for name in context.listed_arguments(variables) if name not in variables]:
        output.warn(f"DOCKERFILE_ARGS lists variables that the app does not have: {' '.join(unset_names)}")
    if names := arguments.implicit_names(variables):
        output.detail(f"Every step gets these variables: {' '.join(names)}")
