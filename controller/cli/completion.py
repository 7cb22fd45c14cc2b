"""`flynn completion bash|zsh`: the shell asks `flynn completion words` on every Tab, so that it is never out of date.

Offers commands, options, apps, clusters, jobs and process types; whatever goes wrong means no offer.
"""

from __future__ import annotations

from argparse import REMAINDER, Namespace
from contextlib import suppress
from typing import TYPE_CHECKING, TypeVar

from controller.cli.command import Command, argument, command
from controller.cli.session import Session
from discovery.wire.errors import ServiceError

if TYPE_CHECKING:
    from controller.types import Release

T = TypeVar("T")
ASK_TIMEOUT_S = 1.5

BASH = """\
_flynn() {
    local IFS=$'\\n'
    COMPREPLY=($(flynn completion words -- "${COMP_WORDS[@]:1:COMP_CWORD}" 2>/dev/null))
    [[ ${COMPREPLY[0]} == *= ]] && compopt -o nospace
}
# web=3 is one word for us
COMP_WORDBREAKS=${COMP_WORDBREAKS//=/}
complete -o default -F _flynn flynn
"""

ZSH = """\
#compdef flynn
_flynn() {
    local -a offers suffix
    offers=("${(@f)$(flynn completion words -- "${(@)words[2,CURRENT]}" 2>/dev/null)}")
    [[ ${offers[1]} == *= ]] && suffix=(-S '')
    [[ -n ${offers[1]} ]] && compadd -Q $suffix -- "${offers[@]}" || _files
}
# sourced: register; found in $fpath by compinit: this file is the function
if [[ ${funcstack[1]} == _flynn ]]; then _flynn; else compdef _flynn flynn; fi
"""


@command(
    "completion",
    "source <(flynn completion bash)",
    argument("shell", metavar="SHELL", choices=("bash", "zsh"), help="bash or zsh"),
    needs_cluster=False,
)
def script(_: Session, arguments: Namespace) -> None:
    """Print the completion script for a shell.

    For good: `flynn completion bash > /etc/bash_completion.d/flynn`;
    for zsh put it into a file named _flynn in a folder of $fpath.
    """
    print({"bash": BASH, "zsh": ZSH}[arguments.shell], end="")


@command(
    "completion words",
    "flynn completion words -- rel",
    argument("words", metavar="WORD", nargs=REMAINDER, help="the command line so far"),
)
def words(session: Session, arguments: Namespace) -> None:
    """Print what may come next (the scripts ask this)."""
    typed = (arguments.words[1:] if arguments.words[:1] == ["--"] else arguments.words) or [""]
    with suppress(ServiceError):
        for offer in sorted(offer for offer in offers(typed) if offer.startswith(typed[-1])):
            print(offer)


def offers(typed: list[str]) -> set[str]:
    """Return what may stand in place of the last word. Raises `ServiceError`: nobody knows."""
    from controller.cli import main

    *before, last = typed
    if before and before[-1] in ("-c", "--cluster"):
        return _clusters()
    is_app = bool(before) and before[-1] in ("-a", "--app")
    app, cluster, rest = main._globals(before[:-1] if is_app else before)
    session = Session(app=app, cluster=cluster)
    if is_app:
        return _names(session, "/apps")
    if not rest:
        return {"-a", "-c", "--help"} if last.startswith("-") else set(main.NOUNS)
    noun = main.ALIASES.get(rest[0], rest[0])
    if noun not in main.NOUNS:
        return set()
    spelled = [noun, *rest[1:]]
    known = [command.words.split() for command in main.commands(noun)]
    verbs = {key[len(spelled)] for key in known if len(key) > len(spelled) and key[: len(spelled)] == spelled}
    if verbs - {"words"}:  # `completion words` is for the scripts, not for people
        return verbs
    command, _ = main.find(rest)
    return _arguments(command, last, session) if command else set()


def _clusters() -> set[str]:
    return {cluster.name for cluster in Session().config.clusters}


def _arguments(command: Command, last: str, session: Session) -> set[str]:
    if last.startswith("-"):
        return {option for action in command.parser()._actions for option in action.option_strings}
    match command.words:
        case "cluster remove" | "cluster default":
            return _clusters()
        case "completion":
            return {"bash", "zsh"}
        case "kill":
            return _names(session, session.app_path("jobs"))
        case "scale":
            return {f"{kind}=" for kind in _release(session).processes}
        case "env get" | "env unset":
            return set(_release(session).env)
        case "env set":
            return {f"{key}=" for key in _release(session).env}
    return set()


def _names(session: Session, path: str) -> set[str]:
    """Return names of apps or ids of jobs."""
    return {str(one.get("name") or one.get("id")) for one in _ask(session, path, list[dict[str, object]])}


def _release(session: Session) -> Release:
    from controller.types import Release

    return _ask(session, session.app_path("release"), Release)


def _ask(session: Session, path: str, into: type[T]) -> T:
    """Ask quietly and briefly: somebody waits for the next letter."""
    session.client.timeout_s = ASK_TIMEOUT_S
    return session.client.request("GET", path, into=into)
