"""Build with the list of buildpacks in `app.json` or `.buildpacks`.

As on Heroku, each buildpack detects and compiles the app in turn, its file `export` sets variables for the later ones,
and the last one provides the default process types. Built-in buildpacks replace Heroku's own.

Sources: Heroku's "Using Multiple Buildpacks for an App", and Dokku's description of `.buildpacks`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from buildpack.builder import context, detect, output
from buildpack.builder.errors import BuildError
from buildpack.builder.packs import nodejs, ruby

BUILDPACKS_MAX = 16
_BUILT_IN = frozenset(detect.BUILT_IN_BUILDPACKS) - {"dockerfile"}
_ENTRY = re.compile(r"[!-~]{1,255}")
_OWNER_AND_NAME = re.compile(r"(?:.*[/:])?([\w-]+)/(?:(?:heroku-)?buildpack-)?([\w-]+)(?:\.git|\.tgz)?/?(?:#.*)?")
_HEROKU_LANGUAGES = ("go", "java", "nodejs", "php", "python", "ruby")
_UNNEEDED_NAMES = ("heroku/apt", "heroku/multi", "lstoll/monorepo", "heroku/static", "dokku/nginx")
"""Buildpacks for what every build does: it reads `Aptfile`, this list and `APP_BASE`, and serves a static site."""
_SHORTHAND = re.compile(r"[\w-]+/[\w-]+")
_ASSET_BUILDERS = ("php", "python", "ruby")
_SHELL_VARIABLES = ("HOME", "PWD", "OLDPWD", "SHLVL", "_")


def choose_builder(ctx: context.BuildContext, work_dir: Path, declared: Sequence[str]) -> detect.Detection:
    """Like `detect.choose_builder`, but prefer a list. `declared` is that of app.json. Raises `BuildError`."""
    if context.COMPOSE_ARGS_VARIABLE in ctx.app_environment:
        return detect.choose_builder(ctx, work_dir)
    origin, entries = ("app.json", declared) if declared else (".buildpacks", _read_file(ctx.app))
    if entries and (ctx.previous.builder == "Dockerfile" or detect.selecting_variable(ctx.app_environment)):
        detection = detect.choose_builder(ctx, work_dir)
        return replace(detection, explanation=f"Ignoring the buildpacks in {origin}. {detection.explanation}".strip())
    if len(entries) > BUILDPACKS_MAX or not all(map(_ENTRY.fullmatch, entries)):
        message = f"{origin} must list at most {BUILDPACKS_MAX} buildpacks, each as a name or a URL without spaces"
        raise BuildError(message, _override_hint(ctx.app))
    urls = _needed(ctx.app, [url for entry in entries if (url := _url_of(entry, ctx.app))])
    if not urls:
        return detect.choose_builder(ctx, work_dir)
    try:
        packs = [_load(url, ctx, work_dir / f"buildpack-{index}") for index, url in enumerate(urls)]
    except BuildError as error:
        raise BuildError(f"{origin}: {error.message}", f"{error.hint}\n{_override_hint(ctx.app)}") from error
    explanation = f"Selected by the buildpacks in {origin}"
    if len(packs) == 1:
        return detect.Detection(packs[0], _display_name(packs[0], ctx.app, ctx.environment), explanation)
    names = (re.sub(r".*/|heroku-buildpack-|\.git$", "", url.partition("#")[0].rstrip("/")) for url in urls)
    return detect.Detection(packs[-1], " + ".join(names), explanation, tuple(packs[:-1]))


def _read_file(app: Path) -> list[str]:
    lines = (line.strip() for line in context.read_optional(app / ".buildpacks").lstrip("\ufeff").splitlines())
    return [line.split()[0] for line in lines if line and not line.startswith("#")]


def _url_of(entry: str, app: Path) -> str:
    """Return an entry as a value of `BUILDPACK_URL`, or an empty string if it is not needed."""
    if not (match := _OWNER_AND_NAME.fullmatch(entry)) or (app / entry).is_dir():
        return entry
    owner, name = "heroku" if match[1] == "heroku-community" else match[1], match[2]
    if owner == "heroku" and name in (*_HEROKU_LANGUAGES, "gradle"):
        return "java" if name == "gradle" else name
    if f"{owner}/{name}" in _UNNEEDED_NAMES:
        return ""
    return f"https://github.com/{owner}/heroku-buildpack-{name}.git" if _SHORTHAND.fullmatch(entry) else entry


def _needed(app: Path, urls: Sequence[str]) -> list[str]:
    """Omit repetitions, and built-in buildpacks with nothing to do. After a custom one, that is not yet known."""
    needed: list[str] = []
    for url in dict.fromkeys(urls):
        is_certain = all(name in _BUILT_IN for name in (*needed, url))
        if is_certain and not detect.listed_name(detect.Buildpack(url), app, {}):
            output.warn(f"Skipping the buildpack {url}, because the app has none of its files")
        else:
            needed.append(url)
    if needed[:1] == ["nodejs"] and needed[1:2] and needed[1] in _ASSET_BUILDERS:
        scripts = context.section(nodejs.read_package(app), "scripts")
        if scripts.keys() & {"build", "heroku-postbuild"} or (needed[1] == "ruby" and ruby.has_rails(app)):
            del needed[0]  # The next one builds these assets itself, and can reuse its dependencies.
    return needed


def _load(url: str, ctx: context.BuildContext, directory: Path) -> detect.Buildpack:
    if url in _BUILT_IN:
        return detect.Buildpack(url)
    directory.mkdir()
    return detect.load_custom_buildpack(ctx.app, directory, url, ctx.environment)


def _display_name(pack: detect.Buildpack, app: Path, environment: Mapping[str, str]) -> str:
    if name := detect.listed_name(pack, app, environment):
        return name
    raise BuildError("A buildpack of the list does not detect the app", _override_hint(app))


def _override_hint(app: Path) -> str:
    name = next((match.pack.name for match in detect.built_in_matches(app)), "NAME")
    return f"To build without the list: {context.set_command('BUILDPACK_URL', name)}"


def run(
    detection: detect.Detection,
    ctx: context.BuildContext,
    compile: Callable[[detect.Buildpack, Mapping[str, str], Mapping[str, str]], None],
) -> None:
    """Call `compile(pack, app_environment, environment)` for each buildpack of a list. Raises `BuildError`."""
    environment, variables = dict(ctx.environment), dict(ctx.app_environment)
    if detect.Buildpack("nodejs") in detection.packs:
        variables["DISABLE_ASSET_BUILD"] = "1"  # The others would run its scripts again.
    for number, pack in enumerate(detection.packs, 1):
        output.step(f"Buildpack {number} of {len(detection.packs)}")
        name = _display_name(pack, ctx.app, environment)  # Only now, because an earlier one may have moved files.
        try:
            compile(pack, variables, environment)
        except BuildError as error:
            if pack.directory is None:
                raise
            raise BuildError(f"The buildpack {name} failed to compile the app", _override_hint(ctx.app)) from error
        if pack is not detection.pack:
            environment |= _exported(pack, replace(ctx, environment=environment))


def _exported(pack: detect.Buildpack, ctx: context.BuildContext) -> dict[str, str]:
    """Return the variables that a buildpack leaves for the later ones. A built-in one has them in its profile."""
    if pack.directory:
        file, omitted = pack.directory / "export", set(_SHELL_VARIABLES)
    else:  # Its defaults must not replace the app's variables.
        file, omitted = ctx.app / f".profile.d/{pack.name}.sh", {*_SHELL_VARIABLES, *ctx.app_environment} - {"PATH"}
        ctx = ctx.with_env(HOME=str(ctx.app))
    if not file.is_file():
        return {}
    result = ctx.capture("/bin/bash", "-c", '. "$0" >&2; /usr/bin/env -0', str(file), errors="replace")
    if result.returncode != 0:
        raise BuildError("Failed to read the variables that a buildpack exports", result.stderr.strip()[-300:])
    assignments = (line.partition("=") for line in result.stdout.split("\0") if line)
    return {name: value for name, _, value in assignments if name not in omitted}
