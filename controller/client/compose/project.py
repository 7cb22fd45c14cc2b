"""Collect the files and the environment variables that a compose project names.

Only the user's own files decide what can leave this computer. The server then says which of the named mounts and build
contexts are in use, after profiles and overrides. It can shorten that list, but never extend it.

This module does not validate. It skips what it does not understand, and Compose reports it.
"""

from __future__ import annotations

import json
import os
import posixpath
import re
import sys
from collections import ChainMap
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import TypeVar

import msgspec
import yaml

from controller.client.compose.paths import outside_paths, read_mount, to_local, to_posix, working_directory
from controller.client.compose.variables import (
    env_file_names,
    env_file_templates,
    referenced_names,
    substitute,
    with_env_file,
)
from controller.model.compose import (
    PROJECT_MAX_BYTES,
    ComposeInputs,
    ComposeResolution,
    ResolvedProject,
    is_system_path,
)
from controller.model.projects import CheckoutOptions, ProjectEdit
from discovery.wire.errors import Forbidden, Invalid

T = TypeVar("T")

DEFAULT_FILES = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
_OVERRIDE_FILES = tuple(f"{stem}.override.{end}" for stem in ("compose", "docker-compose") for end in ("yml", "yaml"))
_SHORT_BIND = re.compile(r"((?:[A-Za-z]:[/\\]|[.~/\\])[^:]*)(:.*)")
_SCALAR = re.compile(r"((?:[&!]\S*\s+)*).*?(\s*)", re.DOTALL)
"""The text of a scalar. The groups are its anchor and tag, and the line break that ends a block scalar."""


@dataclass
class _ComposeFile:
    """A compose file, and the new value of each path in it that the cluster could not resolve as it is spelled."""

    text: str
    documents: list[yaml.Node]
    respelled: dict[yaml.Node, str] = field(default_factory=dict)

    def content(self) -> bytes:
        text = self.text
        for node in sorted(self.respelled, key=lambda node: -node.start_mark.index):
            match = _SCALAR.fullmatch(text, node.start_mark.index, node.end_mark.index)
            assert match is not None
            value = json.dumps(self.respelled[node].replace("$", "$$"), ensure_ascii=False)
            text = text[: match.end(1)] + value + text[match.start(2) :]
        return text.encode()


@dataclass(frozen=True)
class _FileScope:
    """A file, with the directory and the variables against which its paths are resolved."""

    file: _ComposeFile
    directory: str
    variables: ChainMap[str, str]
    project_directory: str
    """It differs from `directory` in a file that is extended."""

    def text(self, node: yaml.Node | None) -> str:
        return substitute(node.value, self.variables) if isinstance(node, yaml.ScalarNode) else ""

    def path(self, node: yaml.Node, *, is_input: bool = False) -> str:
        """Return a node's absolute path. One that Compose opens is made relative, because its copy is elsewhere."""
        spelling = to_posix(self.text(node))
        path = _join(self.directory, spelling)
        # Without this, enough `..` would lead Compose out of the directory that has the copies.
        if is_input and (posixpath.isabs(spelling) or ".." in PurePosixPath(spelling).parts):
            spelling = posixpath.relpath(path, self.directory)
        self.respell(node, spelling)
        return path

    def respell(self, node: yaml.Node, spelling: str) -> None:
        if spelling != self.text(node):
            self.file.respelled[node] = spelling


class ProjectFiles:
    """The files, the working directory and the variables of this computer. Paths are absolute, and in POSIX form."""

    def __init__(self) -> None:
        self.cwd = to_posix(str(working_directory()))
        self.environment: MutableMapping[str, str] = os.environ  # A copy would not ignore case on Windows.

    def local(self, path: str) -> Path:
        """Return where a path really is."""
        return to_local(path)

    def read(self, path: str) -> str | None:
        """Return the text of a file, or `None` if there is no such file. Raises `Invalid`."""
        local = self.local(path)
        try:
            if not local.exists() or local.is_dir():
                return None
            with local.open(encoding="utf-8-sig", errors="replace", newline="") as file:
                return file.read(PROJECT_MAX_BYTES)  # A file that is cut off fails `_within_limit`.
        except OSError as error:
            raise _unreadable(f"{to_local(path)}: {error.strerror}") from error


class LocalProject:
    """A project in `source`, by default on this computer. The other arguments are Compose's. Raises `Invalid`."""

    def __init__(
        self,
        files: Sequence[str] = (),
        *,
        name: str = "",
        profiles: Sequence[str] = (),
        env_files: Sequence[str] = (),
        source: ProjectFiles | None = None,
    ) -> None:
        self._source = source or ProjectFiles()
        self._cwd = self._source.cwd
        self._environment = ChainMap({"PWD": self._cwd}, self._source.environment)
        self._compose_files: dict[str, _ComposeFile] = {}
        self._env_files: dict[str, str] = {}
        self._directories: set[str] = set()
        self._variable_names: set[str] = set()
        self._mounts: set[str] = set()
        self._contexts: dict[str, set[str]] = {}
        self._dockerfiles = {"Dockerfile"}
        self._read = cache(self._source.read)  # A pipe can be read only once.
        self._reads_stdin = "-" in files and source is None

        paths, env_paths = self._select_files(files, env_files or self._list_setting("COMPOSE_ENV_FILES"))
        self._directory = posixpath.dirname(paths[0])
        name = name or self._environment.get("COMPOSE_PROJECT_NAME", "")
        variables = self._add_env_files(env_paths, self._environment).new_child()
        try:
            self.name = name or self._default_name(paths, variables)
            variables["COMPOSE_PROJECT_NAME"] = self.name
            self._add_project(paths, self._directory, variables)
        except RecursionError:
            raise _unreadable("its `extends`, `include` or aliases form a cycle") from None
        contents = {path: text.encode() for path, text in self._env_files.items()}
        contents |= {path: file.content() for path, file in self._compose_files.items()}
        inputs = ComposeInputs(
            contents=tuple(contents.items()),
            files=tuple(paths),
            directories=tuple(sorted(self._directories)),
            variables={key: self._environment[key] for key in sorted(self._variable_names) if key in self._environment},
            env_files=tuple(env_paths),
            profiles=tuple(profiles or self._list_setting("COMPOSE_PROFILES")),
            name=name,
        )
        self.inputs = _within_limit(inputs)

    def complete(self, resolution: ComposeResolution) -> tuple[ResolvedProject, list[str]]:
        """Return the project with its mounted files, and the contexts to build. Raises `Forbidden` or `Invalid`."""
        named_contexts = set[str]().union(*self._contexts.values())
        inline_files = dict(resolution.project.paths)  # Their content is in the compose file.
        paths = dict(inline_files)
        contexts = set()
        for context, dockerfile in resolution.builds:
            path = _join(context, dockerfile)
            if context in named_contexts and not dockerfile:
                contexts.add(context)
                continue
            if context not in named_contexts or posixpath.normpath(dockerfile) not in self._dockerfiles:
                raise _not_named(path)
            file = self._source.local(path)
            if dockerfile == "Dockerfile" and not file.is_file():  # The builder has the same fallback as Docker.
                file = self._source.local(_join(context, "dockerfile"))
            if file.is_file():
                paths[path] = read_mount(file)
                contexts.add(context)
        for path in sorted(resolution.mounts - inline_files.keys()):
            if PureWindowsPath(path).drive.endswith(":") and not posixpath.isabs(path):
                continue  # A path for Windows in a file that is used elsewhere. It counts as missing.
            if path not in self._mounts:
                raise _not_named(path)
            if not is_system_path(path, self._directory):
                paths[path] = read_mount(self._source.local(path))
        return _within_limit(msgspec.structs.replace(resolution.project, paths=tuple(paths.items()))), sorted(contexts)

    def describe_outside_sources(self, project: ResolvedProject, contexts: Sequence[str]) -> Iterator[str]:
        """Yield lines on what the project takes from the rest of this computer. A symlink hides that from a reader."""
        mounts = [path for path, local in project.paths if local.files]
        if paths := outside_paths([*self._compose_files, *self._env_files, *mounts, *contexts], self._directory):
            yield f"Files from outside the project: {', '.join(paths)}"
        if names := sorted(self.inputs.variables.keys() - {"PWD"}):
            yield f"Variables from your shell: {', '.join(names)}"

    def stored_settings(self) -> ProjectEdit:
        """Return what the cluster needs besides a commit's files, so that a push deploys the same project."""
        directories = (PurePosixPath(self._directory), *PurePosixPath(self._directory).parents)
        root = next((path for path in directories if self._source.local(str(path / ".git")).exists()), directories[0])
        inputs = self.inputs

        def relative(path: str) -> str:
            return str(PurePosixPath(path).relative_to(root)) if PurePosixPath(path).is_relative_to(root) else ""

        # A file of secrets may be kept outside the repository. It gets a name that no commit is likely to have.
        names = {path: relative(path) or f"stored-env-file-{index}" for index, path in enumerate(self._env_files)}
        files = tuple(map(relative, inputs.files))
        env_files = tuple(names[path] for path in inputs.env_files if path in names)
        is_in_repository = all(files) and not self._reads_stdin
        shell_variables = {name: value for name, value in inputs.variables.items() if name != "PWD"}
        env_text = "\n".join(self._env_files.get(path, "") for path in inputs.env_files)
        defined_names = env_file_names(env_text)
        return ProjectEdit(
            checkout=CheckoutOptions(files=files, env_files=env_files, profiles=inputs.profiles)
            if is_in_repository
            else None,
            scope="shell",
            values=shell_variables,
            unset=tuple(sorted((defined_names & self._variable_names) - shell_variables.keys())),
            env_files={names[path]: text for path, text in self._env_files.items()},
        )

    def _list_setting(self, name: str) -> list[str]:
        return list(filter(None, map(str.strip, self._environment.get(name, "").split(","))))

    def _default_files(self) -> list[str]:
        """Return the nearest compose file, and its override file if there is one."""
        for directory in (PurePosixPath(self._cwd), *PurePosixPath(self._cwd).parents):
            main_files, override_files = (
                [str(directory / name) for name in names if self._source.local(str(directory / name)).exists()]
                for names in (DEFAULT_FILES, _OVERRIDE_FILES)
            )
            if main_files:
                return main_files[:1] + override_files[:1]
        raise _unreadable("there is no compose.yaml in this directory or above it")

    def _select_files(self, files: Sequence[str], env_files: Sequence[str]) -> tuple[list[str], list[str]]:
        """Return the paths of the compose files, and of the env files that provide their variables."""
        env_paths, env_directories = [_join(self._cwd, to_posix(path)) for path in env_files], []
        if not files:
            texts = [self._read(path) or "" for path in env_paths or [_join(self._cwd, ".env")]]
            settings = with_env_file(self._environment, "\n".join(texts))
            if listed := settings.get("COMPOSE_FILE"):
                files, env_directories = listed.split(settings.get("COMPOSE_PATH_SEPARATOR") or os.pathsep), [self._cwd]
        paths = [_join(self._cwd, to_posix(path)) for path in files or self._default_files()]
        defaults = [_join(directory, ".env") for directory in (posixpath.dirname(paths[0]), *env_directories)]
        return paths, env_paths or [path for path in dict.fromkeys(defaults) if self._read(path) is not None]

    def _default_name(self, paths: Sequence[str], variables: ChainMap[str, str]) -> str:
        name = posixpath.basename(self._directory)
        for scope, sections in self._documents(paths, self._directory, variables):
            name = scope.text(sections.get("name")) or name
        return variables.get("COMPOSE_PROJECT_NAME") or re.sub(r"[^a-z0-9_-]", "", name.lower()).lstrip("_-")

    def _add_env_files(self, paths: Sequence[str], variables: ChainMap[str, str]) -> ChainMap[str, str]:
        """Add the files that exist, and return `variables` together with theirs."""
        for path in paths:
            if path not in self._env_files and (text := self._read(path)) is not None:
                self._env_files[path] = text
                for name, template in env_file_templates(text):
                    self._variable_names |= {name} if template is None else referenced_names(template)
        return with_env_file(variables, "\n".join(self._env_files.get(path, "") for path in paths))

    def _documents(
        self, paths: Sequence[str], directory: str, variables: ChainMap[str, str]
    ) -> Iterator[tuple[_FileScope, dict[str, yaml.Node]]]:
        """Add compose files, and yield the top-level sections of each of their documents."""
        for path in paths:
            if path not in self._compose_files:
                is_stdin = self._reads_stdin and path == _join(self._cwd, "-")
                if (text := sys.stdin.read() if is_stdin else self._read(path)) is None:
                    raise _unreadable(f"{to_local(path)} does not exist")
                self._compose_files[path] = file = _ComposeFile(text, _parse(path, text))
                self._variable_names.update(*map(referenced_names, _values(file.documents)))
            for document in self._compose_files[path].documents:
                yield _FileScope(self._compose_files[path], directory, variables, directory), _entries(document)

    def _add_project(self, paths: Sequence[str], directory: str, variables: ChainMap[str, str]) -> None:
        self._directories.add(directory)
        for scope, sections in self._documents(paths, directory, variables):
            for include in _items(sections.get("include")):
                self._add_include(scope, _entries(include) or {"path": include})
            for name, service in _entries(sections.get("services")).items():
                self._add_service(scope, name, _entries(service))
            for section in ("secrets", "configs"):
                for source in map(_entries, _entries(sections.get(section)).values()):
                    self._mounts.update(map(scope.path, _items(source.get("file"))))
                    self._variable_names.add(scope.text(source.get("environment")))

    def _add_include(self, scope: _FileScope, include: Mapping[str, yaml.Node]) -> None:
        def paths_of(key: str) -> list[str]:
            return [scope.path(node, is_input=True) for node in _items(include.get(key))]

        if paths := paths_of("path"):
            directory = next(iter(paths_of("project_directory")), posixpath.dirname(paths[0]))
            variables = self._add_env_files(paths_of("env_file") or [_join(directory, ".env")], scope.variables)
            self._add_project(paths, directory, variables)

    def _add_service(self, scope: _FileScope, name: str, service: Mapping[str, yaml.Node]) -> None:
        for extends in _items(service.get("extends")):
            self._add_base(scope, name, _entries(extends) or {"service": extends})
        for entry in (*_items(service.get("env_file")), *_items(service.get("label_file"))):
            self._add_env_files([scope.path(_entries(entry).get("path", entry), is_input=True)], ChainMap())
        self._add_inherited_variables(scope, service.get("environment"))
        for mount in _items(service.get("volumes")):
            if match := _SHORT_BIND.fullmatch(scope.text(mount)):
                scope.respell(mount, to_posix(match[1]) + match[2])
                self._mounts.add(_join(scope.directory, to_posix(match[1])))
            elif scope.text(_entries(mount).get("type")) == "bind":
                self._mounts.update(map(scope.path, _items(_entries(mount).get("source"))))
        for build in _items(service.get("build")):
            self._add_build(scope, name, {"context": build} if isinstance(build, yaml.ScalarNode) else _entries(build))

    def _add_base(self, scope: _FileScope, name: str, extends: Mapping[str, yaml.Node]) -> None:
        documents = [(scope, _entries(document)) for document in scope.file.documents]
        for node in _items(extends.get("file")):
            path = scope.path(node, is_input=True)
            documents = list(self._documents([path], posixpath.dirname(path), scope.variables))
        for base_scope, sections in documents:
            base = _entries(sections.get("services")).get(scope.text(extends.get("service")))
            self._add_service(replace(base_scope, project_directory=scope.project_directory), name, _entries(base))

    def _add_build(self, scope: _FileScope, name: str, build: Mapping[str, yaml.Node]) -> None:
        self._add_inherited_variables(scope, build.get("args"))
        for node in _items(build.get("dockerfile")):
            scope.respell(node, to_posix(scope.text(node)))
            self._dockerfiles.add(posixpath.normpath(to_posix(scope.text(node))))
        # A later definition overrides an earlier one.
        if contexts := set(map(scope.path, _items(build.get("context")))):
            self._contexts[name] = contexts
        else:
            self._contexts.setdefault(name, {scope.project_directory})

    def _add_inherited_variables(self, scope: _FileScope, variables: yaml.Node | None) -> None:
        """Add the names without a value, in a list or a map of variables."""
        self._variable_names.update(name for name, value in _entries(variables).items() if _is_null(value))
        self._variable_names.update(text for text in map(scope.text, _items(variables)) if "=" not in text)


def _join(directory: str, path: str) -> str:
    return posixpath.normpath(posixpath.join(directory, path))


def _within_limit(body: T) -> T:
    if len(msgspec.json.encode(body)) > PROJECT_MAX_BYTES:
        limit = f"{PROJECT_MAX_BYTES * 3 // 4 // 1024} KiB"
        raise Invalid(f"the project's files together exceed {limit}", hint="build large files into the images")
    return body


def _unreadable(reason: str) -> Invalid:
    return Invalid(
        f"cannot read the compose file: {reason}",
        hint="fix it, or select another file with -f of `flynn compose up` or `flynn compose settings`",
    )


def _not_named(path: str) -> Forbidden:
    message = f"the cluster asked for {path[:200]!r}, which the project does not name; it was not sent"
    return Forbidden(message, hint="if the project does use it, write that path without variables")


# YAML. Nodes keep their positions, and allow Compose's own tags, such as `!reset`.


class _ComposeLoader(yaml.SafeLoader):
    """Accepts what Compose accepts: a redefined anchor, an anchor of an earlier document, and an escaped apostrophe."""

    ESCAPE_REPLACEMENTS = yaml.SafeLoader.ESCAPE_REPLACEMENTS | {"'": "'"}  # type: ignore[misc]

    def compose_document(self) -> yaml.Node | None:
        anchors = self.anchors
        document = super().compose_document()
        self.anchors = anchors
        return document

    def compose_node(self, parent: yaml.Node | None, index: yaml.Node | int | None) -> yaml.Node:
        if not self.check_event(yaml.AliasEvent):
            self.anchors.pop(self.current_event.anchor, None)
        return super().compose_node(parent, index)


def _parse(path: str, text: str) -> list[yaml.Node]:
    try:
        # Unlike Compose, PyYAML refuses a tab between tokens.
        return list(yaml.compose_all(text.replace("\t", " "), _ComposeLoader))
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        raise _unreadable(f"{to_local(path)}: line {line}: {error.problem}") from None
    except yaml.YAMLError:
        raise _unreadable(f"{to_local(path)} is not text in UTF-8") from None


def _is_null(node: yaml.Node) -> bool:
    return node.tag == "tag:yaml.org,2002:null"


def _items(node: yaml.Node | None) -> list[yaml.Node]:
    """Return the items of a list. Any other value counts as one item."""
    if node is None or _is_null(node) or node.tag == "!reset":
        return []
    return list(node.value) if isinstance(node, yaml.SequenceNode) else [node]


def _entries(node: yaml.Node | None) -> dict[str, yaml.Node]:
    """Return the entries of a map, including those that it merges. Any other value has none."""
    entries: dict[str, yaml.Node] = {}
    for key, value in node.value if isinstance(node, yaml.MappingNode) else ():
        if key.tag == "tag:yaml.org,2002:merge":
            for merged in _items(value):
                entries = _entries(merged) | entries
        elif isinstance(key, yaml.ScalarNode):
            entries[key.value] = value
    return entries


def _values(documents: Sequence[yaml.Node]) -> Iterator[str]:
    """Yield each scalar once. Compose substitutes no variables in keys or comments."""
    pending, seen = list(documents), set()
    while pending:
        if (node := pending.pop()) in seen:
            continue
        seen.add(node)
        if isinstance(node, yaml.ScalarNode):
            yield node.value
        else:
            pending += [value for _, value in node.value] if isinstance(node, yaml.MappingNode) else node.value
