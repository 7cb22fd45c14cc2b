"""Decide which of an app's variables a Dockerfile's steps see.

Docker passes a variable only if the Dockerfile declares it with ARG. Coolify and Dokploy pass more, and their users'
Dockerfiles rely on that. So hostd adds an ARG for three kinds of variables:

- those that a framework publishes to browsers anyway, such as `VITE_API_URL`
- those that the operator lists in `DOCKERFILE_ARGS`
- `SOURCE_COMMIT`, if the source mentions it

Every other variable may be a secret. It never reaches buildah unless the Dockerfile asks for it.
"""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from buildpack.builder import context
from buildpack.builder.errors import BuildError
from buildpack.builder.packs.docker import build_context, syntax
from buildpack.builder.packs.docker.syntax import Instruction

PUBLIC_VARIABLE = re.compile(r"(?:(?:NEXT_|NUXT_|EXPO_)?PUBLIC|VITE|(?:REACT|VUE|NG)_APP|GATSBY)_\w+", re.ASCII)
"""Must match `controller.model.builds.PUBLIC_VARIABLE`."""
COMMIT_VARIABLE = "SOURCE_COMMIT"


def available_variables(ctx: context.BuildContext) -> dict[str, str]:
    """Return the values that the Dockerfile can ask for. Raises `BuildError`.

    They are the commit, and either a compose service's `args` or the app's variables.
    """
    commit = ctx.environment.get("SOURCE_VERSION", "")
    commit_variables = {"SOURCE_VERSION": commit, COMMIT_VARIABLE: commit}
    if context.COMPOSE_ARGS_VARIABLE not in ctx.app_environment:
        return {**commit_variables, **ctx.app_environment}
    with suppress(ValueError):
        arguments = json.loads(ctx.app_environment[context.COMPOSE_ARGS_VARIABLE])
        if isinstance(arguments, dict) and all(isinstance(value, str) for value in arguments.values()):
            return {**commit_variables, **arguments}
    raise BuildError(f"{context.COMPOSE_ARGS_VARIABLE} is not a JSON object of strings")


def implicit_names(variables: Mapping[str, str]) -> list[str]:
    """Return the variables that every stage gets without an ARG."""
    listed_names = context.listed_arguments(variables)
    return sorted(name for name in variables if PUBLIC_VARIABLE.fullmatch(name) or name in listed_names)


def declare_implicit(stages: list[syntax.BuildStage], variables: Mapping[str, str], context_dir: Path) -> None:
    """Add an ARG to each of the stages for the variables that need none."""
    declared_names = {name for stage in stages for step in stage.steps for name in syntax.declared_arguments(step)}
    if COMMIT_VARIABLE not in declared_names:  # An author who has declared it has chosen which steps see it.
        _declare_commit(stages, context_dir)
    if names := implicit_names(variables):
        for stage in stages:
            stage.steps.insert(0, Instruction("ARG", " ".join(names)))


def _declare_commit(stages: list[syntax.BuildStage], context_dir: Path) -> None:
    """Add an ARG for the commit to the stages that may read it.

    A step that sees the commit is repeated in every build. The ARG therefore comes as late as possible: at the first
    instruction that mentions the variable, or that brings a file which does.
    """
    commit_files = _files_that_mention(COMMIT_VARIABLE, context_dir)
    has_copied_commit_file = False
    for stage in stages:
        for index, step in enumerate(stage.steps):
            reads_commit_file = _reads_any(step, commit_files, context_dir)
            has_copied_commit_file |= reads_commit_file
            if step.keyword and COMMIT_VARIABLE in step.text:
                stage.steps.insert(index, Instruction("ARG", COMMIT_VARIABLE))
                break
            # Once a stage has such a file, a step that takes files from another stage may bring it too.
            if reads_commit_file or (has_copied_commit_file and step.origins()):
                if any(later.keyword == "RUN" for later in stage.steps[index:]):  # Only a command can read it.
                    # A copy does not need the value, but a RUN that mounts the file does.
                    position = index if step.keyword == "RUN" else index + 1
                    stage.steps.insert(position, Instruction("ARG", COMMIT_VARIABLE))
                break


def _files_that_mention(name: str, context_dir: Path) -> list[Path]:
    """Return the relative paths of the text files that have the word. Documents and Dockerfiles do not count."""
    command = ["grep", "-rlwIZ", "--exclude=*.md", "--exclude=*[Dd]ockerfile*", "-e", name, "."]
    result = subprocess.run(command, cwd=context_dir, capture_output=True, text=True, errors="replace", check=False)
    return [Path(path) for path in result.stdout.split("\0") if path]


def _reads_any(step: Instruction, files: list[Path], context_dir: Path) -> bool:
    """Return whether an instruction may read one of the files of the context."""
    if not files:
        return False
    sources = ["." if "$" in source else source for source in step.context_paths()]
    paths = [path for source in sources for path in build_context.matches(context_dir, source)]
    return any(file.is_relative_to(path) for file in files for path in paths)
