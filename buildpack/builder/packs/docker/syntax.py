"""Split a Dockerfile into instructions and stages.

This is only as much of the language as hostd needs to prepare buildah's input. buildah still interprets the result.

Source: Docker's Dockerfile reference.
"""

from __future__ import annotations

import fnmatch
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from buildpack.builder import registries
from buildpack.builder.errors import BuildError

_QUOTED = r"""(?:"(?:\\.|[^"\\])*"|'[^']*')"""
WORD = re.compile(rf"(?:{_QUOTED}|\\.|\S)+")
_HEREDOC_MARKER = re.compile(r"""\d*<<(?P<dash>-?)(?P<quote>["']?)(?P<name>[^<"']+)(?P=quote)""")
BACKTICK_DIRECTIVE = re.compile(r"(?:#[^=\n]*=.*\n)*#\s*escape\s*=\s*`", re.IGNORECASE)
_VARIABLE = re.compile(
    r"\$(?P<plain>\w+)|\$\{(?P<name>\w+)(?:(?P<operator>:?[-+?]|##?|%%?|//?)(?P<word>(?:[^{}]|\{[^{}]*\})*))?\}"
)
_MOUNT_OPTION_ALIASES = {"dst": "target", "destination": "target", "src": "source", "ro": "readonly", "readwrite": "rw"}
_REMOTE_SOURCE = re.compile(r"\w+://|git@")
_PLATFORM_ARGUMENTS = {
    f"{side}{name}": value
    for side in ("BUILD", "TARGET")
    for name, value in (
        ("OS", "linux"),
        ("ARCH", registries.ARCHITECTURE),
        ("PLATFORM", f"linux/{registries.ARCHITECTURE}"),
    )
}


@dataclass(frozen=True)
class Heredoc:
    """The lines that follow an instruction. `body` has them as they were written, and `end` is the closing line."""

    body: str
    end: str
    is_quoted: bool
    strips_tabs: bool


@dataclass(frozen=True)
class Instruction:
    """One instruction. A comment or an empty line has an empty `keyword`.

    `source` is the original text. It is empty if hostd has added or changed the instruction. With `is_internal`,
    it stands for nothing that the user wrote, and the log does not show it.
    """

    keyword: str
    arguments: str
    flags: tuple[str, ...] = ()
    heredocs: tuple[Heredoc, ...] = ()
    source: str = ""
    is_internal: bool = False

    @property
    def line(self) -> str:
        """The instruction on one line, without its heredocs."""
        return " ".join((self.keyword, *self.flags, self.arguments))

    @property
    def text(self) -> str:
        """The whole instruction, as it belongs in a Dockerfile."""
        return self.source or self.line + "\n" + "".join(heredoc.body + heredoc.end for heredoc in self.heredocs)

    def changed(
        self,
        *,
        keyword: str | None = None,
        arguments: str | None = None,
        flags: Sequence[str] | None = None,
        heredocs: Sequence[Heredoc] | None = None,
    ) -> Instruction:
        """Return the instruction with other parts. It keeps its original text if they are the same as before."""
        new = replace(
            self,
            keyword=self.keyword if keyword is None else keyword,
            arguments=self.arguments if arguments is None else arguments,
            flags=self.flags if flags is None else tuple(flags),
            heredocs=self.heredocs if heredocs is None else tuple(heredocs),
        )
        return self if new == self else replace(new, source="")

    def values_of(self, flag_name: str) -> list[str]:
        """Return the values of a flag such as `--chmod`, without quotes. A flag without a value has an empty one."""
        parts = (unquote(flag).partition("=") for flag in self.flags)
        return [value for name, _, value in parts if name == flag_name]

    def flags_except(self, *flag_names: str) -> list[str]:
        """Return the flags that have another name."""
        return [flag for flag in self.flags if flag.partition("=")[0] not in flag_names]

    def json_arguments(self) -> list[str] | None:
        """Return the arguments if they are a JSON array of strings, which Docker calls the exec form."""
        try:
            words = json.loads(self.arguments)
        except ValueError:
            return None
        return words if isinstance(words, list) and all(isinstance(word, str) for word in words) else None

    def words(self) -> list[str]:
        """Return the arguments as a list, whichever form they have. Variables and quotes stay as they are."""
        return self.json_arguments() or WORD.findall(self.arguments)

    def mounts(self) -> list[dict[str, str]]:
        """Return the options of each `--mount`, by their standard names. Each has a `type`."""
        mounts = []
        for value in self.values_of("--mount"):
            options = (option.partition("=") for option in value.split(","))
            mounts.append({"type": "bind"} | {_MOUNT_OPTION_ALIASES.get(key, key): text for key, _, text in options})
        return mounts

    def local_sources(self) -> list[str]:
        """Return the sources of a COPY or ADD that are neither URLs nor heredocs."""
        if self.keyword not in ("COPY", "ADD"):
            return []
        sources = [word for word in self.words()[:-1] if not _HEREDOC_MARKER.fullmatch(word)]
        return [unquote(source) for source in sources if not is_remote(source)]

    def context_paths(self) -> list[str]:
        """Return the paths and patterns that the instruction reads from the build context."""
        possible_binds = [mount for mount in self.mounts() if mount["type"] == "bind" or "$" in mount["type"]]
        mounts = [mount for mount in possible_binds if "from" not in mount]
        copied_paths = [] if self.values_of("--from") else self.local_sources()
        return copied_paths + [mount.get("source", ".") for mount in mounts]

    def origins(self) -> list[str]:
        """Return the stages and images that the instruction reads files from."""
        return self.values_of("--from") + [mount["from"] for mount in self.mounts() if "from" in mount]


@dataclass(frozen=True)
class BuildStage:
    """A FROM and the `steps` after it. A stage without `AS` has its index as its `name`.

    `base` is the name of the image or stage that it starts from, with the variables expanded.
    """

    index: int
    name: str
    base: str
    start: Instruction
    steps: list[Instruction]


@dataclass(frozen=True)
class Dockerfile:
    """The stages of a Dockerfile. The `preamble` has its directives and global arguments."""

    preamble: list[Instruction]
    stages: list[BuildStage]
    global_arguments: Mapping[str, str]

    def find_stage(self, reference: str, *, before: int) -> BuildStage | None:
        """Return the stage with this name or index among the first `before`. As in Docker, case does not matter."""
        candidates = reversed(self.stages[:before])
        return next(
            (stage for stage in candidates if reference.lower() in (stage.name.lower(), str(stage.index))), None
        )

    def target_stage(self, name: str) -> BuildStage:
        """Return the stage with this name, or the last one if it is empty. Raises `BuildError`."""
        if not self.stages:
            raise BuildError("The Dockerfile has no FROM")
        if not name:
            return self.stages[-1]
        if stage := self.find_stage(name, before=len(self.stages)):
            return stage
        raise BuildError(
            f"DOCKERFILE_TARGET: the Dockerfile has no stage {name!r}",
            "To build its last stage: flynn env unset DOCKERFILE_TARGET",
        )

    def ancestry(self, stage: BuildStage) -> list[BuildStage]:
        """Return the stages that a stage continues, oldest first, and then the stage itself."""
        parent = self.find_stage(stage.base, before=stage.index)
        return [*self.ancestry(parent), stage] if parent else [stage]

    def references(self, stage: BuildStage) -> list[str]:
        """Return the stages and images that a stage starts from or reads, with their variables expanded."""
        origins = (origin for step in stage.steps for origin in step.origins())
        return [stage.base, *(expand(origin, self.global_arguments) for origin in origins)]

    def needed_stages(self, target: BuildStage) -> list[BuildStage]:
        """Return the stages that are built for `target`, in the order of the file."""
        needed_indexes = {target.index}
        for stage in reversed(self.stages):
            if stage.index in needed_indexes:
                used_stages = (self.find_stage(reference, before=stage.index) for reference in self.references(stage))
                needed_indexes |= {used.index for used in used_stages if used}
        return [stage for stage in self.stages if stage.index in needed_indexes]


def read(text: str, variables: Mapping[str, str]) -> Dockerfile:
    """Group a Dockerfile's instructions. `variables` are the values that its arguments may get."""
    preamble: list[Instruction] = []
    stages: list[BuildStage] = []
    global_arguments = dict(_PLATFORM_ARGUMENTS)
    for instruction in parse(text):
        if instruction.keyword == "FROM":
            words = instruction.arguments.split()
            name = words[2] if len(words) > 2 else str(len(stages))
            base = expand(words[0], global_arguments) if words else ""
            stages.append(BuildStage(len(stages), name, base, instruction, []))
        elif stages:
            stages[-1].steps.append(instruction)
        else:
            preamble.append(instruction)
            for name, default in declared_arguments(instruction).items():
                fallback = expand(default, global_arguments) or global_arguments.get(name, "")
                global_arguments[name] = variables.get(name, fallback)
    return Dockerfile(preamble, stages, global_arguments)


def declared_arguments(instruction: Instruction) -> dict[str, str]:
    """Return the names that an ARG declares, each with its unexpanded default. Other instructions declare none."""
    parts = (word.partition("=") for word in WORD.findall(instruction.arguments))
    return {name: default for name, _, default in parts} if instruction.keyword == "ARG" else {}


def expand(word: str, variables: Mapping[str, str]) -> str:
    """Remove a word's quotes, and replace its variables. Source: Dockerfile reference, "Environment replacement"."""

    def value_of(match: re.Match[str]) -> str:
        name = match["plain"] or match["name"]
        value = variables.get(name, "")
        operator = (match["operator"] or "").removeprefix(":")
        operand = expand(match["word"] or "", variables)
        if operator == "?" and not value:
            raise BuildError(f"The Dockerfile requires the argument {name}", f"Set it: flynn env set {name}=VALUE")
        if operator == "+":
            return value and operand
        if operator == "-":
            return value or operand
        return value if operator in ("", "?") else _apply_pattern(value, operator, operand)

    return _VARIABLE.sub(value_of, unquote(word))


def _apply_pattern(value: str, operator: str, operand: str) -> str:
    """Remove a prefix (`#`) or a suffix (`%`), or replace a part (`/`). A doubled operator is greedy, as in a shell."""
    if operator.startswith("/"):
        pattern, _, replacement = operand.partition("/")
        expression = re.escape(pattern).replace(r"\*", ".*").replace(r"\?", ".")
        return re.sub(expression, lambda _: replacement, value, count=0 if operator == "//" else 1)
    lengths = range(len(value) + 1)
    for length in reversed(lengths) if len(operator) == 2 else lengths:
        if operator.startswith("#") and fnmatch.fnmatchcase(value[:length], operand):
            return value[length:]
        if operator.startswith("%") and fnmatch.fnmatchcase(value[len(value) - length :], operand):
            return value[: len(value) - length]
    return value


def parse(dockerfile: str) -> Iterator[Instruction]:
    """Split a Dockerfile into instructions, whose `source` fields add up to its text."""
    escape = "`" if BACKTICK_DIRECTIVE.match(dockerfile) else "\\"
    lines = (f"{line}\n" for line in dockerfile.removesuffix("\n").split("\n"))
    for first_line in lines:
        source = first_line
        text = "" if first_line.lstrip().startswith("#") else first_line.strip()
        while text.endswith(escape) and (line := next(lines, "")):
            source += line
            if line.strip() and not line.lstrip().startswith("#"):
                text = text[:-1] + line.rstrip()
        keyword, arguments, *_ = *text.split(maxsplit=1), "", ""
        flags = []
        while arguments.startswith("--") and (flag := WORD.match(arguments)):
            flags.append(flag[0])
            arguments = arguments[flag.end() :].lstrip()
        words = WORD.findall(arguments) if keyword.upper() in ("RUN", "COPY", "ADD", "ONBUILD") else []
        heredocs = tuple(_read_heredoc(marker, lines) for marker in map(_HEREDOC_MARKER.fullmatch, words) if marker)
        source += "".join(heredoc.body + heredoc.end for heredoc in heredocs)
        yield Instruction(keyword.upper(), arguments, tuple(flags), heredocs, source)


def _read_heredoc(marker: re.Match[str], lines: Iterator[str]) -> Heredoc:
    body = ""
    end = ""
    for line in lines:
        if line.lstrip("\t" if marker["dash"] else "") == f"{marker['name']}\n":
            end = line
            break
        body += line
    return Heredoc(body, end, is_quoted=bool(marker["quote"]), strips_tabs=bool(marker["dash"]))


def is_remote(source: str) -> bool:
    """Return whether a source of ADD is a URL."""
    return bool(_REMOTE_SOURCE.match(unquote(source)))


def unquote(word: str) -> str:
    """Remove all quotes from a word."""
    return re.sub("[\"']", "", word)
