"""Generate small Dockerfile projects, and random edits of them.

A project has two stages, of which the second may use the first. Each step lists the inputs that it reads, so that many
edits change something that a cache key must cover. `record` is a script in the base images. It stores the user,
directory and variables of its RUN, and the content of /out and of the paths that it is given.
"""

from __future__ import annotations

import io
import random
import tarfile
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path

IMAGE_VERSION_COUNT = 5
_STEPS_MAX = 5
_SOURCE_FILES = "src/main.py src/lib/util.py src/lib/new.py src/note.md"
_ALL_FILES = f"a.txt b.txt link .dockerignore {_SOURCE_FILES}"

# Each table maps a step to its inputs: paths in the context, variables, images, or `download`.
COPIES = {
    "COPY a.txt /out/": "a.txt",
    "COPY a.txt relative": "a.txt",
    'COPY ["a.txt", "./b.txt", "/out/two/"]': "a.txt b.txt",
    'COPY "a.txt" /out/quoted': "a.txt",
    "COPY src /out/src": _SOURCE_FILES,
    "COPY /src/../src/lib/ ./": _SOURCE_FILES,
    "COPY . /out/all": _ALL_FILES,
    "COPY *.txt /out/": "a.txt b.txt c.txt .hidden.txt .dockerignore",
    "COPY src/*/*.p? /out/": _SOURCE_FILES,
    "COPY c.tx* /out/": "c.txt",
    "COPY [ab].txt /out/": "a.txt b.txt",
    "COPY [^a].txt /out/": "b.txt c.txt",
    "ARG FILE=a.txt\nCOPY $FILE /out/chosen": "FILE a.txt b.txt",
    "COPY a.txt /out/${A:+set}/": "A a.txt",
    "COPY link /out/": "link a.txt b.txt",
    "COPY lin* /out/": "link a.txt b.txt",
    "COPY dirlink /out/linked": "dirlink src/main.py src/lib/util.py",
    "COPY dirlink/util.py /out/": "dirlink src/lib/util.py",
    "COPY a.txt dirlink/*.py /out/": "dirlink src/lib/util.py src/lib/new.py",
    "COPY rootlink/util.py /out/": "src/lib/util.py",
    "COPY a.txt root*/*.py /out/": "src/lib/util.py src/lib/new.py",
    "COPY --parents src/lib/util.py /out/": "src/lib/util.py src/lib/",
    "COPY --parents src/./lib/*.py /out/": "src/lib/util.py src/lib/new.py src/lib/",
    "COPY --parents **/*.py /out/": _SOURCE_FILES,
    "COPY --exclude=*.md src /out/": _SOURCE_FILES,
    "COPY --chmod=640 a.txt /out/mode/": "a.txt",
    "COPY --chmod=755 src /out/": _SOURCE_FILES,
    "COPY --chmod=g+w,o-r src /out/symbolic": _SOURCE_FILES,
    "COPY --chown=app:app a.txt /out/owned/": "a.txt base",
    "COPY --link --chown=12:34 src /out/owned": _SOURCE_FILES,
    "COPY <<END /out/heredoc\n$A and ${B:-none}\nEND": "A B",
    "COPY <<'END' /out/heredoc\n$A\nEND": "A",
    "COPY <<END /out/heredoc\nEND": "",
    "ADD tree.tar /out/": "tree.tar",
    "ADD --unpack=false tree.tar /out/": "tree.tar",
    "ADD @URL@ /out/download": "download",
    "ARG URL=@URL@\nADD $URL /out/": "download",
    "COPY --from=tools /etc/version /out/tools": "tools",
}
RUNS = {
    "RUN record": "base",
    'RUN ["record"]': "base",
    "RUN record /etc/version": "base",
    "RUN <<END\nexport C=heredoc\nrecord\nEND": "",
    "RUN <<END\n#!/bin/sh\nrecord\nEND": "",
    "RUN rm -rf /out/* 2>/dev/null; record": "",
    "RUN record && ! grep -rqs broken /out": "a.txt",
    "RUN --mount=target=/mnt record /mnt": _ALL_FILES,
    "RUN --mount=type=bind,src=src,dst=/mnt record /mnt": _SOURCE_FILES,
    "RUN --mount=source=src/lib,target=/mnt,rw record /mnt; echo x >> /mnt/util.py; true": _SOURCE_FILES,
    "RUN --mount=source=link,target=/mnt/file record /mnt/file": "link a.txt b.txt",
    "RUN --mount=source=dirlink/util.py,target=/mnt/file record /mnt/file": "src/lib/util.py",
    "ARG FILE=a.txt\nRUN --mount=source=$FILE,target=/mnt/file record /mnt/file": "FILE a.txt b.txt",
    "ARG TYPE=bind\nRUN --mount=type=$TYPE,source=src,target=/mnt record /mnt": _SOURCE_FILES,
    "RUN --mount=from=tools,source=/etc,target=/mnt record /mnt/version": "tools",
}
_RECORD_VARIABLES = 'ENV SEEN="$A,$B,$C,$G,$VITE_PUBLIC"'
VARIABLES = {
    _RECORD_VARIABLES: "A B C",
    "ARG A": "A",
    "ARG A=default": "A",
    "ARG A B=two": "A B",
    "ARG A\nARG B=$A": "A",
    "ARG A=one B=${A}-more": "A",
    "ARG A\nARG A=${A}-again": "A",
    'ARG B="it\'s \\"$A\\" \\$HOME \\\\ #"': "A B",
    "ARG B=${C:-unset}\nENV C=later": "B base",
    "ARG A\nARG B=$A\nENV A=later": "A",
    "ARG B=$PATH\nENV PATH=/opt:$PATH": "B",
    "ARG G": "G H",
    "ARG G\nENV C=$G": "G H",
    "ARG B=$G": "G H",
    "ARG C=argument": "C base",
    "ARG TARGETARCH": "",
    "ARG A\nENV A=$A": "A",
    "ENV A=environment": "A",
    'ENV C="$A,$B,$C"': "A B",
}
SETTINGS = {
    "USER app": "base",
    "USER root": "",
    "ARG OWNER=7\nUSER $OWNER:8": "OWNER",
    "WORKDIR /out/work": "",
    "WORKDIR deeper": "base",
    "ARG FILE=a.txt\nWORKDIR /out/in-$FILE": "FILE",
    'SHELL ["/bin/env", "VIA=shell", "/bin/sh", "-c"]': "",
    'CMD ["serve"]': "base",
    "CMD serve $A": "base",
    'ENTRYPOINT ["start"]': "base",
    "ENTRYPOINT start": "base",
    "ARG OWNER=7\nEXPOSE 80$OWNER": "OWNER",
    "VOLUME /out/volume": "",
    "ARG FILE=a.txt\nVOLUME /data/$FILE": "FILE",
    "STOPSIGNAL SIGINT": "",
    "HEALTHCHECK CMD true": "",
}
TRIGGERS = {
    "ONBUILD COPY b.txt /out/trigger": "b.txt",
    "ONBUILD RUN record": "",
    "ONBUILD ARG A": "A",
}
FROM_HELPER = {
    "COPY --from=helper /out /out/helper": "",
    "COPY --from=0 /log /out/log": "",
    "COPY --from=helper /etc/version /out/": "base",
    "RUN --mount=from=helper,target=/mnt record /mnt/out /mnt/log": "",
}
_INPUTS = COPIES | RUNS | VARIABLES | SETTINGS | TRIGGERS | FROM_HELPER

_PREAMBLES = ("", "ARG G=global", "ARG H=first\nARG G=$H-second", "ARG H\nARG G=${H:-none} A=global", "ARG G\nARG B=b")
_TEXTS = ("one", "two", "", "a b", "it's", 'say "x"', "$HOME", "back\\slash\\", "a=b #c", "two\nlines", "é`*")
_VALUES = {
    **dict.fromkeys(("A", "B", "C", "G", "H", "VITE_PUBLIC"), _TEXTS),
    "FILE": ("a.txt", "b.txt"),
    "OWNER": ("1", "2"),
    "IMAGE": ("base", "tools"),
    "DOCKERFILE_ARGS": ("A", "B C"),
    "DOCKERFILE_TARGET": ("helper", ""),
}
_LINK_TARGETS = {
    "link": ("a.txt", "b.txt", "src/main.py", "/b.txt"),
    "dirlink": ("src/lib", "./src/lib/", "/src/lib", "../src/lib", "src"),
    "rootlink": ("/src/lib",),
}
_IGNORE_RULES = ("", "b.txt", "**/*.md", "src/lib/new.py\nc.txt", "src\n!src/lib", "*.txt\n!a.txt")
_REQUIRED_FILES = ("a.txt", "b.txt", "src/main.py", "src/lib/util.py", "tree.tar")


@dataclass
class EditedProject:
    """All inputs of a build. `files` has a mode and a text for each path. A `.tar` has it in a member."""

    helper_steps: list[str] = field(default_factory=list)
    steps: list[str] = field(default_factory=list)
    base: str = "base"
    preamble: str = ""
    files: dict[str, tuple[int, str]] = field(default_factory=dict)
    directory_modes: dict[str, int] = field(default_factory=dict)
    links: dict[str, str] = field(default_factory=dict)
    ignore_rules: str = ""
    variables: dict[str, str] = field(default_factory=dict)
    image_versions: dict[str, int] = field(default_factory=lambda: {"base": 0, "tools": 1})
    download: str = "000"

    @property
    def dockerfile(self) -> str:
        helper = ["FROM base AS helper", *self.helper_steps]
        return "\n".join(["ARG IMAGE=base", self.preamble, *helper, f"FROM {self.base}", *self.steps, ""])

    def write(self, directory: Path, url: str) -> None:
        """Create the checkout. `url` is the address of `download`."""
        directory.mkdir()
        (directory / "Dockerfile").write_text(self.dockerfile.replace("@URL@", url))
        (directory / ".dockerignore").write_text(f"Dockerfile\n{self.ignore_rules}\n")
        for name, mode in self.directory_modes.items():
            (directory / name).mkdir(parents=True, exist_ok=True)
            (directory / name).chmod(mode)
        for name, (mode, text) in self.files.items():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).write_bytes(_archive(text) if name.endswith(".tar") else text.encode())
            (directory / name).chmod(mode)
        for name, target in self.links.items():
            (directory / name).symlink_to(target)


def _archive(text: str) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        member = tarfile.TarInfo("member")
        member.size = len(text)
        archive.addfile(member, io.BytesIO(text.encode()))
    return buffer.getvalue()


class ProjectEditor:
    """Produces a sequence of projects, in which each follows from an earlier one by one edit."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._working_projects: list[EditedProject] = []
        self._project = EditedProject()

    def edit(self, *, has_failed: bool) -> tuple[str, EditedProject]:
        """Return the kind of the next edit, and its result. `has_failed` is about the build of the previous one."""
        if self._project.steps and not has_failed:
            self._working_projects.append(self._project)
        previous = self._project
        weights: dict[Callable[[], None], int] = {
            self._change_used_input: 50,
            self._change_any_input: 6,
            self._change_step: 20,
            self._change_start: 4,
            self._start_over: 8,
            self._revert: 300 if has_failed else 12,
        }
        while True:
            self._project = deepcopy(previous)
            (action,) = self._random.choices(list(weights), list(weights.values()))
            action = action if self._working_projects else self._start_over
            action()
            if self._project != previous:
                return action.__name__.removeprefix("_"), self._project

    def _revert(self) -> None:
        self._project = self._random.choice(self._working_projects[-4:])

    def _start_over(self) -> None:
        self._project = project = EditedProject(
            files=dict.fromkeys((*_REQUIRED_FILES, "src/note.md"), (0o644, "000")),
            links={name: targets[0] for name, targets in _LINK_TARGETS.items()},
            variables={"A": self._random.choice(_TEXTS)},
        )
        self._change_start()
        project.helper_steps = [self._new_step(TRIGGERS) for _ in range(self._random.randint(1, 2))]
        project.steps = [self._new_step(FROM_HELPER) for _ in range(self._random.randint(2, _STEPS_MAX - 1))]
        # A RUN costs five times as much as another step. An ENV also shows which variables have reached the end.
        project.steps.append("RUN record" if self._random.random() < 0.3 else _RECORD_VARIABLES)

    def _new_step(self, special_steps: dict[str, str]) -> str:
        (table,) = self._random.choices([COPIES, RUNS, VARIABLES, SETTINGS, special_steps], [38, 12, 28, 14, 8])
        return self._random.choice(list(table))

    def _change_start(self) -> None:
        self._project.preamble = self._random.choice(_PREAMBLES)
        self._project.base = self._random.choice(("base", "base", "$IMAGE", "helper"))

    def _change_step(self) -> None:
        """Insert, replace, remove or move a step."""
        is_in_helper = self._uses_helper() and self._random.random() < 0.4
        steps = self._project.helper_steps if is_in_helper else self._project.steps
        step = self._new_step(TRIGGERS if is_in_helper else FROM_HELPER)
        if len(steps) >= _STEPS_MAX or (len(steps) > 1 and self._random.random() < 0.5):
            removed_step = steps.pop(self._random.randrange(len(steps)))
            step = self._random.choice((step, step, removed_step, ""))
        if step:
            steps.insert(self._random.randint(0, len(steps)), step)

    def _uses_helper(self) -> bool:
        return self._project.base == "helper" or any(step in FROM_HELPER for step in self._project.steps)

    def _change_used_input(self) -> None:
        steps = self._project.steps + (self._project.helper_steps if self._uses_helper() else [])
        self._change_input(self._random.choice(_INPUTS[self._random.choice(steps)].split() or ["base"]))

    def _change_any_input(self) -> None:
        self._change_input(self._random.choice([*_ALL_FILES.split(), *_VALUES, "base", "tools", "src/empty/"]))

    def _change_input(self, name: str) -> None:
        project = self._project
        if name in project.variables and self._random.random() < 0.25:
            del project.variables[name]
        elif name in _VALUES:
            project.variables[name] = self._random.choice(_VALUES[name])
        elif name in project.image_versions:
            project.image_versions[name] = self._random.randrange(IMAGE_VERSION_COUNT)
        elif name in _LINK_TARGETS:
            project.links[name] = self._random.choice(_LINK_TARGETS[name])
        elif name == "download":
            project.download = self._new_text()
        elif name == ".dockerignore":
            project.ignore_rules = self._random.choice(_IGNORE_RULES)
        elif name.endswith("/"):
            project.directory_modes[name] = self._random.choice((0o755, 0o775))
        else:
            self._change_file(name)

    def _change_file(self, name: str) -> None:
        files = self._project.files
        if name not in files:
            files[name] = (0o644, self._new_text())
            return
        mode, text = files[name]
        removal_weight = 1 if name in _REQUIRED_FILES else 6  # Most builds should succeed.
        weights = {"text": 12, "mode": 4, "broken": 2, "delete": removal_weight, "rename": removal_weight}
        match self._random.choices(list(weights), list(weights.values()))[0]:
            case "text":
                files[name] = (mode, self._new_text())
            case "mode":
                files[name] = (mode ^ 0o111, text)
            case "broken":
                files[name] = (mode, "broken")
            case "delete":
                del files[name]
            case "rename":
                files[str(Path(name).with_stem("renamed"))] = files.pop(name)

    def _new_text(self) -> str:
        """All these texts have the same size."""
        return f"{self._random.randrange(1000):03}"
