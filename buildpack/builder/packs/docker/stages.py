"""Build the stages of a translated Dockerfile, one segment at a time, and skip the segments that the cache has.

`segments` defines the terms. A stage that another one reads is built just before the step that needs it, so the
target's first layers can be uploaded in the meantime.

Source: buildah-build(1).
"""

from __future__ import annotations

import itertools
import re
import secrets
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from buildpack.builder import context, output
from buildpack.builder.packs.docker import advice, differences, leftovers, leniency, segments, syntax, translation
from buildpack.builder.packs.docker.buildah import Buildah
from buildpack.builder.packs.docker.checkpoints import Checkpoint, Checkpoints
from buildpack.builder.packs.docker.context_digest import ContextDigests
from buildpack.builder.packs.docker.segments import SegmentStep, StageSegment
from buildpack.builder.packs.docker.storage import BuildahStorage

SCRATCH = "scratch"
BUILD_OPTIONS = (
    "--isolation=chroot",
    "--network=host",
    "--format=docker",  # the OCI format drops SHELL and HEALTHCHECK
    "--pull=never",
)
_FAILURE_LINE_COUNT = 80
_STEP_LINE = re.compile(r"STEP (?P<number>\d+)/(?P<count>\d+): ")


class StageBuilder:
    """Builds the stages of one Dockerfile. `base_ids` has the image for each name that is not a stage."""

    def __init__(
        self,
        buildah: Buildah,
        checkpoints: Checkpoints,
        dockerfile: syntax.Dockerfile,
        translated: translation.TranslatedDockerfile,
        *,
        base_ids: Mapping[str, str],
        context_dir: Path,
        app_variables: Mapping[str, str],
    ) -> None:
        self._buildah = buildah
        self._checkpoints = checkpoints
        self._dockerfile = dockerfile
        self._translated = translated
        self._base_ids = {**base_ids, SCRATCH: SCRATCH}
        self._context_dir = context_dir
        self._app_variables = app_variables
        self._digests = ContextDigests(context_dir)
        self._image_ids_by_stage: dict[int, str] = {}

    def build(self, stage: syntax.BuildStage, on_checkpoint: Callable[[str], None] = lambda _: None) -> str:
        """Return the ID of a stage's image, or `SCRATCH` if it is empty. Raises `BuildError`.

        `on_checkpoint` gets the ID of each image on the way. Its layers are the lowest layers of the result.
        """
        if stage.index in self._image_ids_by_stage:
            return self._image_ids_by_stage[stage.index]
        *ancestors, _ = self._dockerfile.ancestry(stage)
        image_id = self.build(ancestors[-1], on_checkpoint) if ancestors else self._base_ids[stage.base]
        earlier_steps = [step for ancestor in ancestors for step in self._translated.steps_by_stage[ancestor.index]]
        instructions = self._translated.steps_by_stage[stage.index]
        from_heading, *headings = self._headings(stage, [stage.start, *instructions])
        if not instructions:
            output.tool_line(from_heading)
        for index, steps in enumerate(segments.split([self._describe(instruction) for instruction in instructions])):
            segment = self._plan(stage, image_id, earlier_steps, steps)
            if index == 0:  # The plan has built the stages that this segment reads, whose steps come first in the log.
                output.tool_line(from_heading)
            image_id = self._find_or_build(segment, steps, headings[: len(steps)]).image_id
            on_checkpoint(image_id)
            earlier_steps += [step.instruction for step in steps]
            del headings[: len(steps)]
        self._image_ids_by_stage[stage.index] = image_id
        return image_id

    def _headings(self, stage: syntax.BuildStage, instructions: Sequence[syntax.Instruction]) -> list[str]:
        """Return the line that announces each step, or "" for an internal one. buildah would count within a segment."""
        stage_count = len(self._dockerfile.stages)
        prefix = f"[{stage.index + 1}/{stage_count}] " if stage_count > 1 else ""
        count = sum(not item.is_internal for item in instructions)
        numbers = itertools.count(1)
        return [
            "" if item.is_internal else f"{prefix}STEP {next(numbers)}/{count}: {item.line}" for item in instructions
        ]

    def _describe(self, instruction: syntax.Instruction) -> SegmentStep:
        origins = tuple(name for name in instruction.origins() if name not in self._translated.contexts)
        if any(name.startswith(translation.COPIED_CONTEXT_PREFIX) for name in instruction.origins()):
            return SegmentStep(instruction, self._digests.of_everything(), origins)
        return SegmentStep(instruction, self._digests.of_step(instruction), origins)

    def _plan(
        self,
        stage: syntax.BuildStage,
        parent_id: str,
        earlier_steps: Sequence[syntax.Instruction],
        steps: Sequence[SegmentStep],
    ) -> StageSegment:
        image_ids = {}
        for origin in (origin for step in steps for origin in step.origins):
            name = syntax.expand(origin, self._dockerfile.global_arguments)
            source_stage = self._dockerfile.find_stage(name, before=stage.index)
            image_ids[origin] = self.build(source_stage) if source_stage else self._base_ids[name]
        for origin in image_ids.keys() & _origins_of_writable_mounts(steps):
            image_ids[origin] = self._flatten(image_ids[origin])
        config = {} if parent_id == SCRATCH else BuildahStorage(self._buildah.root).config(parent_id)
        labels = config.get("Labels") or {}
        declarations = segments.repeated_declarations(earlier_steps, labels)
        defaults = segments.multiline_defaults([*declarations, *(step.instruction for step in steps)], labels)
        values = defaults | self._translated.arguments
        return segments.describe(self._translated.preamble, parent_id, declarations, steps, image_ids, values)

    def _flatten(self, image_id: str) -> str:
        """Return an image that has a copy of another's files in a single layer. Raises `BuildError`.

        The kernel stacks at most two overlays. A mounted base image is one, and buildah mounts a stage as a second one
        on top of it. A writable mount of that stage would be the third. The copy does not lie on the base image.
        """
        if image_id == SCRATCH:
            return image_id
        copy = syntax.Instruction("COPY", "/ /", ("--from=original",), is_internal=True)
        steps = [SegmentStep(copy, origins=("original",))]
        segment = segments.describe([], SCRATCH, [], steps, {"original": image_id}, {})
        return self._find_or_build(segment, steps, [""]).image_id

    def _find_or_build(
        self, segment: StageSegment, steps: Sequence[SegmentStep], headings: Sequence[str]
    ) -> Checkpoint:
        checkpoint = self._checkpoints.find(segment)
        if checkpoint:
            for heading in filter(None, headings):
                output.tool_line(heading)
                output.tool_line("--> Using cache")
        else:
            image_id, warnings = self._run_buildah(segment, headings)
            storage = BuildahStorage(self._buildah.root)
            layer_dirs = [storage.layer_dir(layer_id) for layer_id in storage.layer_ids(image_id)]
            warnings += differences.warnings_about_layer(layer_dirs, [step.instruction for step in steps])
            checkpoint = self._checkpoints.add(segment, image_id, warnings)
        for warning in checkpoint.warnings:
            output.warn(warning)
        return checkpoint

    def _run_buildah(self, segment: StageSegment, headings: Sequence[str]) -> tuple[str, list[str]]:
        """Build a segment, and return its image's ID and the warnings about its repairs. Raises `BuildError`."""
        work_dir = self._context_dir.parent
        options = [f"--file={work_dir}/Dockerfile", f"--iidfile={work_dir}/image-id", *self._write_inputs(segment)]
        dockerfile = segment.dockerfile
        warnings: list[str] = []
        log = _SegmentLog(headings, step_count=sum(item.keyword != "" for item in _stage_of(dockerfile)))
        while True:
            context.write(work_dir / "Dockerfile", dockerfile)
            lines: list[str] = []
            status = output.run(
                [*self._buildah.command, "build", *BUILD_OPTIONS, *options, "."],
                cwd=self._context_dir,
                environment={**segment.arguments, **self._buildah.environment},
                captured_lines=lines,
                rewrite=log.rewrite,
            )
            leftovers.end_leftover_processes()
            if status == 0:
                return (work_dir / "image-id").read_text().removeprefix("sha256:"), warnings
            log_end = "".join(lines[-_FAILURE_LINE_COUNT:])
            repair = leniency.repair(dockerfile, log_end)
            if repair is None:
                raise advice.explain_failure(log_end, self._withheld_names(), self._app_variables)
            dockerfile = repair.dockerfile
            warnings.append(repair.warning)

    def _write_inputs(self, segment: StageSegment) -> list[str]:
        """Write the files that buildah reads besides the Dockerfile and the context, and return their options."""
        work_dir = self._context_dir.parent
        context.write(work_dir / "ignore-nothing", "")  # The context already lacks the ignored files.
        # buildah removes an image without a name when it removes that image's last child.
        options = [f"--ignorefile={work_dir}/ignore-nothing", f"--tag=localhost/checkpoint:{secrets.token_hex(8)}"]
        for name, value in segment.arguments.items():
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
        steps = [step for steps in self._translated.steps_by_stage.values() for step in steps]
        mounts = [mount for step in steps for mount in step.mounts()]
        # A secret that becomes a variable is mounted as a script, whose ID is `SECRET.VARIABLE.sh`.
        secret_ids = {mount.get("id", "").partition(".")[0] for mount in mounts if mount["type"] == "secret"}
        secret_names = secret_ids | set(map(translation.variable_of_secret, secret_ids))
        return self._app_variables.keys() - self._translated.arguments.keys() - secret_names


def _origins_of_writable_mounts(steps: Sequence[SegmentStep]) -> set[str]:
    mounts = [mount for step in steps for mount in step.instruction.mounts() if "from" in mount]
    return {mount["from"] for mount in mounts if mount["type"] != "bind" or "rw" in mount}


def _stage_of(dockerfile: str) -> list[syntax.Instruction]:
    (stage,) = syntax.read(dockerfile, {}).stages
    return [stage.start, *stage.steps]


class _SegmentLog:
    """Makes buildah's output for a segment read as a part of the whole Dockerfile.

    buildah counts `step_count` steps, of which the last ones have the `headings`. The others are the FROM and the
    repeated ARGs, whose values may be secret.
    """

    def __init__(self, headings: Sequence[str], step_count: int) -> None:
        self._headings = headings
        self._hidden_count = step_count - len(headings)
        self._step_count = step_count
        self._is_committing = False

    def rewrite(self, line: str) -> str | None:
        """Return what to print for a line of output, or None to omit it."""
        if line.startswith("COMMIT localhost/checkpoint:"):
            self._is_committing = True
            leftovers.end_leftover_processes()  # They must not change the files while buildah packs them.
        if self._is_committing:
            return line if line.startswith("Error") else None
        step = _STEP_LINE.match(line)
        if step is None:
            return line
        index = int(step["number"]) - self._hidden_count - 1
        if index < 0:
            return None
        is_original = int(step["count"]) == self._step_count  # A repair may have removed a step.
        if not is_original or index >= len(self._headings):
            return line
        return self._headings[index] or None
