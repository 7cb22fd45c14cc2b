"""What a build has found out about a release's code, and which volumes hide that code."""

from __future__ import annotations

from pathlib import PurePosixPath
from typing import Annotated, Literal

import msgspec

from controller.model.releases import NewRelease
from hostd.types.volumes import VolumeMount

SURVEY_META_KEY = "build.survey"
"""Metadata key of a release: its `CodeSurvey` as JSON."""
_Word = Annotated[str, msgspec.Meta(pattern=r"\A[A-Za-z0-9_./+-]*\Z")]


class CodeSurvey(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An empty field is unknown. The values are untrusted and appear in commands, so none may have shell syntax.

    Attributes:
        code_dir: The absolute path of the code in a job.
        directories: The subdirectories of `code_dir` that have program files.
        variables: The variables for databases and secrets that the code reads.
        migration: The command that creates the database's tables.
        postgres_scheme: The URL scheme that the app needs instead of `postgres`.
        omits_dev_dependencies: Whether the app has `devDependencies`, which its build may have left out.
        has_unused_dockerfile: Whether the app has a Dockerfile, but was built by a buildpack.
        hosts_file, hosts_variable: Where Django's ALLOWED_HOSTS is set, and the variable that it comes from.
        settings_file: The module that Django loads, if the code names only one.
        schema_file, schema_script: A PostgreSQL file in the repository, or a script with its options, that creates the
            tables. Unlike a migration, it may be safe to run only once.
        package_manager: The program that runs the scripts of package.json.
        sqlite_file: The absolute path of the SQLite database in Django's settings.
    """

    code_dir: _Word = ""
    directories: tuple[_Word, ...] = ()
    variables: tuple[_Word, ...] = ()
    migration: Annotated[str, msgspec.Meta(pattern=r"\A[A-Za-z0-9_./: -]*\Z")] = ""
    postgres_scheme: _Word = ""
    omits_dev_dependencies: bool = False
    has_unused_dockerfile: bool = False
    hosts_file: _Word = ""
    hosts_variable: _Word = ""
    settings_file: _Word = ""
    schema_file: _Word = ""
    schema_script: Annotated[str, msgspec.Meta(pattern=r"\A[a-z: -]*\Z")] = ""
    package_manager: Literal["npm", "pnpm", "yarn", "bun"] = "npm"
    sqlite_file: _Word = ""

    def schema_arguments(self, process_type: str) -> str:
        """Return the arguments of `flynn` that fill an empty database, or an empty string."""
        if self.schema_script:
            return f"exec {process_type} -- {self.package_manager} run {self.schema_script}"
        return self.schema_file and f"pg psql < {self.schema_file}"


def survey_of(release: NewRelease) -> CodeSurvey:
    """Return a release's survey, or an empty one if it has no valid one."""
    try:
        return msgspec.json.decode(release.meta.get(SURVEY_META_KEY, "{}"), type=CodeSurvey)
    except msgspec.DecodeError:
        return CodeSurvey()


def covering_mounts(release: NewRelease, *paths: str) -> list[VolumeMount]:
    """Return the volumes that are mounted at or above one of the absolute paths. An empty path matches none."""
    processes = (process for process in release.processes.values() if not process.image)  # Those run other code.
    mounts = dict.fromkeys(mount for process in processes for mount in process.volumes)
    return [mount for mount in mounts if any(PurePosixPath(path).is_relative_to(mount.path) for path in paths)]
