"""Build a MkDocs site in a Python app's virtual environment, and serve it with nginx."""

from __future__ import annotations

import re
from pathlib import Path

from buildpack.builder import context, output
from buildpack.builder.packs import static

_REQUIREMENTS_FILES = ("docs/requirements.txt", "requirements-docs.txt", "requirements/docs.txt")
_PACKAGE_BY_SETTING = {
    r"(name|theme): *['\"]?material\b": "mkdocs-material",
    r"- pymdownx\.": "pymdown-extensions",
    r"- mkdocstrings\b": "mkdocstrings[python]",
    r"- minify\b": "mkdocs-minify-plugin",
    r"- redirects\b": "mkdocs-redirects",
    r"- glightbox\b": "mkdocs-glightbox",
}
"""A fixed list, because a package whose name was guessed from a plugin's name could belong to anyone."""


def config_file(app: Path) -> Path | None:
    """Return the site's configuration file, if the app has one."""
    return next(filter(Path.is_file, (app / "mkdocs.yml", app / "mkdocs.yaml")), None)


def requirements_files(app: Path) -> list[str]:
    """Return the files that list the site's own packages, relative to the app."""
    return [name for name in _REQUIREMENTS_FILES if (app / name).is_file()] if config_file(app) else []


def build(ctx: context.BuildContext, config: Path) -> None:
    """Install what the app's own requirements lack, and build `site/`. Raises `BuildError`."""
    program = Path(ctx.environment["VIRTUAL_ENV"], "bin/mkdocs")
    text = context.read_optional(config)
    arguments = [package for setting, package in _PACKAGE_BY_SETTING.items() if re.search(setting, text)]
    if not program.exists():
        arguments += ["mkdocs<2", *(f"-r{name}" for name in requirements_files(ctx.app))]
    if arguments:
        output.step(f"Installing what {config.name} needs: {' '.join(arguments)}")
        ctx.run(["uv", "pip", "install", "--quiet", *arguments], "Failed to install MkDocs")
    output.step("$ mkdocs build")
    ctx.run(
        [str(program), "build", "--site-dir", "site"],
        "mkdocs build failed",
        "Add the missing theme, plugin or extension to requirements.txt.",
        hint_if="is not installed|Unrecognised theme|No module named",
    )
    static.serve(ctx, ctx.app / "site")
