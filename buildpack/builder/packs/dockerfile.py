"""Dockerfile buildpack: build the app's image with buildah, which needs no daemon.

Docker is the reference. The modules in `docker/` prepare buildah's input so that it builds the image that Docker would,
and name the differences that remain. The steps run in a chroot on an overlay inside the build job
(`JobSpec.can_mount_overlay`).

The app's variables `DOCKERFILE_PATH` and `DOCKERFILE_CONTEXT` are relative to its directory. `DOCKERFILE_TARGET` names
a stage, and `DOCKERFILE_ARGS` lists variables that the build gets without an ARG.

Source: buildah-build(1).
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path

from buildpack.builder import context, image, output, survey
from buildpack.builder.packs.docker import (
    advice,
    arguments,
    build_context,
    configuration,
    differences,
    leftovers,
    leniency,
    private_images,
    syntax,
    translation,
)
from buildpack.builder.packs.docker.buildah import Buildah, open_buildah
from buildpack.builder.packs.docker.storage import STEP_RESULT, BuildahStorage, LayerPublisher

BUILD_OPTIONS = (
    "--isolation=chroot",
    "--network=host",
    "--layers",
    "--format=docker",  # the OCI format drops SHELL and HEALTHCHECK
    "--pull=newer",  # falls back to the cached image if the registry is unreachable
)
_TAG = "localhost/built-app:latest"
_FAILURE_LINE_COUNT = 80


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
    stages = dockerfile.needed_stages(target)
    pulled_images = private_images.find(dockerfile, stages, ctx.cache.parent)

    _announce(location, ctx, variables)
    differences.warn_of_attributes(location.context_dir, build_context.prepare(location, context_dir))
    differences.warn_of_instructions(text, [step for stage in stages for step in stage.steps])
    arguments.declare_implicit(stages, variables, context_dir)
    translated = translation.translate(dockerfile, target, variables, context_dir)

    with open_buildah(ctx, work_dir) as buildah, closing(LayerPublisher(buildah.root, work_dir)) as publisher:
        builder = _StageBuilder(buildah, translated, context_dir, ctx.app_environment)
        builder.replace_images(private_images.load(pulled_images, buildah))
        for stage in translated.mounted_stages:
            builder.replace_images({translation.mounted_stage_alias(stage): builder.build(stage)})
        image_id = builder.build(target, publisher.observe)

        storage = BuildahStorage(buildah.root)
        differences.warn_of_results(storage, storage.results_in(builder.log), translated.instructions)
        own_steps = [step for stage in dockerfile.ancestry(target) for step in stage.steps]
        config = configuration.corrected(storage.config(image_id), own_steps)
        layer_dirs = [storage.layer_dir(layer_id) for layer_id in storage.layer_ids(image_id)]
        defaults = image.image_defaults(config, layer_dirs, text)
        findings = survey.survey_image(layer_dirs, str(defaults["working_dir"]), context_dir)
        layers = publisher.finish(_TAG)
        if unused_images := storage.unused_images(builder.log):
            buildah.try_run("rmi", "--force", *unused_images)
    result = {"layers": layers, "image": defaults, "survey": findings}
    context.write(ctx.app / context.IMAGE_RESULT_FILE, json.dumps(result))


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


class _StageBuilder:
    """Runs buildah on a translated Dockerfile. `log` has the output of the builds that have succeeded."""

    def __init__(
        self,
        buildah: Buildah,
        translated: translation.TranslatedDockerfile,
        context_dir: Path,
        app_variables: Mapping[str, str],
    ) -> None:
        self.log = ""
        self._buildah = buildah
        self._translated = translated
        self._context_dir = context_dir
        self._app_variables = app_variables
        self._file = context_dir.with_name("Dockerfile")
        context.write(self._file, translated.text)

    def replace_images(self, ids_by_name: Mapping[str, str]) -> None:
        """Use images that are in buildah's storage instead of the named ones."""
        text = private_images.replace_images(self._file.read_text(), self._translated.arguments, ids_by_name)
        context.write(self._file, text)

    def build(self, stage: syntax.BuildStage, on_line: Callable[[str], None] | None = None) -> str:
        """Build a stage as `_TAG`, and return its image's ID. Raises `BuildError`."""

        def observe(line: str) -> None:
            if STEP_RESULT.match(line):
                leftovers.end_leftover_processes()
            if on_line:
                on_line(line)

        lines: list[str] = []
        command = [
            *self._buildah.command,
            "build",
            *BUILD_OPTIONS,
            *self._write_inputs(),
            f"--target={stage.name}",
            ".",
        ]
        environment = {**self._translated.arguments, **self._buildah.environment}
        while output.run(
            command, cwd=self._context_dir, environment=environment, captured_lines=lines, on_line=observe
        ):
            log_end = "".join(lines[-_FAILURE_LINE_COUNT:])
            repaired = leniency.repair(self._file.read_text(), log_end)
            if repaired is None:
                raise advice.explain_failure(log_end, self._withheld_names(), self._app_variables)
            context.write(self._file, repaired)
            lines.clear()
        self.log += "".join(lines)
        # buildah could write the ID to a file, with the option --iidfile. But it then no longer prints the ID of each
        # step, and we need those to know which images the cache must keep. So we look the image up by its tag.
        return BuildahStorage(self._buildah.root).find_image(_TAG)

    def _write_inputs(self) -> list[str]:
        """Write the files that buildah reads besides the context, and return the options of the build."""
        work_dir = self._context_dir.parent
        context.write(work_dir / "ignore-nothing", "")  # The context already lacks the ignored files.
        options = [f"--file={self._file}", f"--ignorefile={work_dir}/ignore-nothing", f"--tag={_TAG}"]
        for name, value in self._translated.arguments.items():
            # buildah reads a value from its environment, where `ps` does not show it. That is impossible only for the
            # few names that it needs for itself, such as TMPDIR.
            has_other_value = self._buildah.environment.get(name, value) != value
            options.append(f"--build-arg={name}={value}" if has_other_value else f"--build-arg={name}")
        for index, (name, value) in enumerate(self._translated.secrets.items()):
            context.write(work_dir / f"secret-{index}", value)
            options.append(f"--secret=id={name},src={work_dir}/secret-{index}")
        return options + [f"--build-context={name}={path}" for name, path in self._translated.contexts.items()]

    def _withheld_names(self) -> set[str]:
        """Return the app's variables that the build gets neither as an argument nor as a secret."""
        mounts = [mount for step in self._translated.instructions for mount in step.mounts()]
        # A secret that becomes a variable is mounted as a script, whose ID is `SECRET.VARIABLE.sh`.
        secret_ids = {mount.get("id", "").partition(".")[0] for mount in mounts if mount["type"] == "secret"}
        secret_names = secret_ids | set(map(translation.variable_of_secret, secret_ids))
        return self._app_variables.keys() - self._translated.arguments.keys() - secret_names
