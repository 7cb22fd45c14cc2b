"""Explain why buildah has failed. tests/e2e/test_dockerfile_advice.py follows each piece of advice to a serving app."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping

from buildpack.builder import context
from buildpack.builder.errors import BuildError, DiagnosedBuildError
from buildpack.builder.packs.docker import differences

_MESSAGE = "Failed to build the Dockerfile"
_STEP_START = re.compile(r"(?m)^(?:\[\d+/\d+\] )?STEP \d+/\d+: ")
_HINTS_BY_PATTERN = {
    r"Unknown instruction": "That instruction is misspelled, or the line before it lacks its final backslash.",
    r'STEP "COPY[^"]* --from=.*copier: stat: .* no such file': (
        "That stage or image has no such file. Check that its steps create the file at this path."
    ),
    r"copier: stat: .* no such file": (
        "That file is missing. Builds get only committed files, without .git and what .dockerignore lists."
    ),
}
_NO_REPOSITORY_HINT = (
    "Builds get no .git directory. To read the commit, use the variable SOURCE_COMMIT in that step instead."
)


def explain_failure(log: str, withheld_names: Collection[str], variables: Mapping[str, str]) -> BuildError:
    """Return the error for the end of a failed build's output.

    `withheld_names` are those of the app's `variables` that the build did not get.
    """
    step_output = _STEP_START.split(log)[-1]
    if difference := differences.cause_of_failure(step_output):
        return DiagnosedBuildError(_MESSAGE, difference.explanation)
    error = log.rpartition("Error: ")[2]  # buildah's own message comes last
    if not error.startswith('building at STEP "RUN'):
        hint = next((hint for pattern, hint in _HINTS_BY_PATTERN.items() if re.search(pattern, error)), "")
        return DiagnosedBuildError(_MESSAGE, hint) if hint else BuildError(_MESSAGE)
    if names := sorted(set(re.findall(r"\w+", step_output)).intersection(withheld_names)):
        command = f"flynn env set {context.argument_setting(variables, *names)}"
        hint = f"The step mentions {', '.join(names)}, which the app has, but the build does not get."
        hint += " For a secret, use RUN --mount=type=secret,id=NAME,env=NAME."
        return DiagnosedBuildError(_MESSAGE, f"{hint}\nTo pass it to every step: {command}")
    return BuildError(_MESSAGE, _NO_REPOSITORY_HINT if "not a git repository" in step_output else "")
