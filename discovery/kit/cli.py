"""Command-line conventions on top of click: lazy groups, examples, exit statuses, completion and reference pages."""

from __future__ import annotations

import difflib
import errno
import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from itertools import islice
from pathlib import Path
from typing import Any
from urllib.parse import SplitResult, urlsplit

import click

from discovery.kit import stdio
from discovery.wire.errors import Invalid, ServiceError, Unauthorized

EXIT_STATUS_HELP = """\
Exit status:
  0 success, 1 operation failed, 64 invalid usage or input, 66 not found,
  69 unavailable or timed out, 70 internal error, 73 already exists,
  74 I/O error, 75 conflict, 77 permission denied, 130 interrupted
"""
EXIT_INTERNAL_ERROR = 70  # EX_SOFTWARE in sysexits.h
EXIT_IO_ERROR = 74  # EX_IOERR
EXIT_INTERRUPTED = 130  # 128 + SIGINT
EXIT_BROKEN_PIPE = 141  # 128 + SIGPIPE
HELP_OPTIONS = ("-h", "--help")
REFERENCE_WIDTH = 100


class CommandFailed(Exception):
    """The request was valid, but the operation did not succeed. The exit status is 1."""

    exit_code = 1

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint


class WriteFailed(CommandFailed):
    """An output file could not be written. The exit status is 74."""

    exit_code = EXIT_IO_ERROR

    def __init__(self, path: Path, error: OSError) -> None:
        hint = f"check that {path.parent} is a writable directory with enough free space, or choose another path"
        super().__init__(f"cannot write {path}: {error.strerror or error}", hint)


class WholeNumber(click.ParamType[int]):
    """An integer from `minimum` to `maximum`, inclusive. Unlike `click.IntRange`, it describes the range in words."""

    name = "number"

    def __init__(self, minimum: int, maximum: int | None = None) -> None:
        self.minimum = minimum
        self.maximum = maximum

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Return the number. Raises `click.BadParameter` if it is malformed or out of range."""
        with suppress(ValueError):
            number = int(value)
            if number >= self.minimum and (self.maximum is None or number <= self.maximum):
                return number
        bounds = f"of at least {self.minimum}" if self.maximum is None else f"from {self.minimum} to {self.maximum}"
        self.fail(f"{value!r} is not a whole number {bounds}", param, ctx)


def require_socket_access(socket: Path) -> None:
    """Raise `Unauthorized` if this user may not connect to a daemon's Unix socket. A missing socket is not an error."""
    try:
        socket.stat()
        is_allowed = os.access(socket, os.W_OK)  # unix(7): connecting requires write permission
    except PermissionError:
        is_allowed = False
    except OSError:
        return
    if not is_allowed:
        raise Unauthorized(f"only root can connect to {socket}", hint="try again with sudo")


def parse_url(text: str, *, hint: str) -> SplitResult:
    """Split a URL that the user supplied. Raises `Invalid` if its host or port is malformed."""
    try:
        url = urlsplit(text)
        _ = url.port  # The port is validated only on access.
        (url.hostname or "").encode("idna")  # The resolver rejects empty and overlong labels in the same way.
    except ValueError as error:
        raise Invalid(f"invalid URL {text[:200]!r}: malformed host or port", hint=hint) from error
    return url


class CliCommand(click.Command):
    """A command whose help ends with an example and the exit statuses."""

    def __init__(self, *args: Any, example: str = "", **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.example = example

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse `args`, attaching the context to usage errors so that their hint can name this command."""
        try:
            return super().parse_args(ctx, self._split_short_options(ctx, args))
        except click.UsageError as error:
            error.ctx = error.ctx or ctx
            raise

    def _split_short_options(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Rewrite this command's `-a=VALUE` options as `-a VALUE`, because click would include `=` in the value."""
        options = [param for param in self.params if isinstance(param, click.Option) and not param.is_flag]
        names = {name for option in options for name in option.opts}
        result: list[str] = []
        remaining_args = iter(args)
        for arg in remaining_args:
            if arg == "--" or not (arg.startswith("-") or ctx.allow_interspersed_args):
                return [*result, arg, *remaining_args]
            if arg in names:
                result += [arg, *islice(remaining_args, 1)]
            elif arg[:2] in names and arg[2:3] == "=":
                result += [arg[:2], arg[3:]]
            else:
                result.append(arg)
        return result

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the epilog, the example and the exit statuses. Examples are never wrapped."""
        super().format_epilog(ctx, formatter)
        if self.example:
            with formatter.section("Example"):
                for line in self.example.splitlines():
                    formatter.write(f"  {line}\n")
        formatter.write_paragraph()
        formatter.write(EXIT_STATUS_HELP)


class CliGroup(CliCommand, click.Group):
    """A group that imports the module of a subcommand only when that subcommand is needed.

    `lazy_commands` maps command names to `module:attribute`, and `aliases` maps other spellings to command names.
    `default_command` runs if no subcommand is given. Commands are listed in the order of their declaration.
    """

    command_class = CliCommand
    group_class = type  # Subgroups have the class of their parent.

    def __init__(
        self,
        *args: Any,
        lazy_commands: Mapping[str, str] | None = None,
        aliases: Mapping[str, str] | None = None,
        default_command: str | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        self.lazy_commands = lazy_commands or {}
        self.aliases = aliases or {}
        self.default_command = default_command

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of the subcommands, without aliases."""
        return [*self.lazy_commands, *self.commands]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Return the subcommand with this name or alias, importing its module if necessary."""
        name = self.aliases.get(cmd_name, cmd_name)
        if name not in self.lazy_commands:
            return super().get_command(ctx, name)
        module, _, attribute = self.lazy_commands[name].partition(":")
        command: click.Command = getattr(import_module(module), attribute)
        return command

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse `args`, inserting the default command if they are empty or start with an option other than help."""
        lacks_command = not args or (args[0].startswith("-") and args[0] not in HELP_OPTIONS)
        # During completion, a bare group must offer its subcommands.
        if self.default_command and lacks_command and (args or not ctx.resilient_parsing):
            args = [self.default_command, *args]
        return super().parse_args(ctx, args)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Return the canonical name, the command and its arguments. Raises `Invalid` for an unknown command."""
        name = self.aliases.get(args[0], args[0])
        command = self.get_command(ctx, name)
        if command is None and not ctx.resilient_parsing:
            raise Invalid(
                f"unknown command {name!r} for `{ctx.command_path}`", hint=self._unknown_command_hint(ctx, name)
            )
        return name if command else None, command, args[1:]

    def _unknown_command_hint(self, ctx: click.Context, name: str) -> str:
        names = self.list_commands(ctx)
        if matches := difflib.get_close_matches(name, names, n=1):
            return f"did you mean `{ctx.command_path} {matches[0]}`?"
        if ctx.parent is None:
            return f"`{ctx.command_path} --help` lists the commands"
        return f"available commands: {', '.join(names)}"


def run_cli(command: click.Command, args: Sequence[str] | None = None, *, obj: Any = None) -> int:
    """Run a command line (by default `sys.argv`) and return its exit status.

    The name of `command` is the program name, and `obj` becomes `click.Context.obj`. A callback may return an exit
    status. `None` means 0. Errors are printed to stderr as `PROGRAM: MESSAGE` and an optional hint. An unexpected
    exception propagates only if the environment variable `PROGRAM_DEBUG` is set.
    """
    program = str(command.name)
    debug_variable = _environment_variable(program, "DEBUG")
    try:
        with stdio.prepared_streams():
            status = _invoke(command, list(sys.argv[1:] if args is None else args), obj)
        if sys.stdout is not None:
            sys.stdout.flush()
    except (ServiceError, CommandFailed) as error:
        return _report_error(program, error.message, error.hint, error.exit_code)
    except click.ClickException as error:
        return _report_error(program, *_describe_usage_error(error), Invalid.exit_code)
    except (KeyboardInterrupt, click.Abort):
        return EXIT_INTERRUPTED
    except UnicodeEncodeError:
        return _report_error(program, "an argument is not valid UTF-8", "", Invalid.exit_code)
    except OSError as error:
        if stdio.is_broken_pipe(error):
            _flush_or_discard_stdout()
            return EXIT_BROKEN_PIPE
        subject = f"{error.filename}: " if error.filename else ""
        hint = "free space on this machine; `df -h` shows the full disk" if error.errno == errno.ENOSPC else ""
        return _report_error(program, f"{subject}{error.strerror or error}", hint, EXIT_IO_ERROR)
    except Exception as error:  # Users get a one-line report instead of a traceback.
        if os.environ.get(debug_variable):
            raise
        hint = f"set {debug_variable}=1 to see the traceback, and please report this bug"
        return _report_error(program, f"internal error: {type(error).__name__}: {error}", hint, EXIT_INTERNAL_ERROR)
    return status


def _invoke(command: click.Command, args: list[str], obj: Any) -> int:
    program = str(command.name)
    settings: dict[str, Any] = {"obj": obj, "help_option_names": list(HELP_OPTIONS), "max_content_width": 120}
    if instruction := os.environ.get(_completion_variable(program)):
        from click.shell_completion import shell_complete

        return shell_complete(command, settings, program, _completion_variable(program), instruction)
    # `Command.main` is not used because it turns a broken pipe into exit status 1.
    try:
        with command.make_context(program, args, **settings) as ctx:
            return command.invoke(ctx) or 0
    except click.exceptions.Exit as stop:
        return stop.exit_code
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.format_message(), err=True)
        return Invalid.exit_code


def _environment_variable(program: str, suffix: str) -> str:
    """Name a variable after the program's first word, so that `hostd backup` shares `HOSTD_DEBUG` with `hostd`."""
    return f"{program.split()[0]}_{suffix}".upper().replace("-", "_")


def _completion_variable(program: str) -> str:
    return "_" + _environment_variable(program, "COMPLETE")


def _describe_usage_error(error: click.ClickException) -> tuple[str, str]:
    """Return click's message in this project's style (one line, lowercase, no final period), and a hint."""
    message = " ".join(error.format_message().split()).removesuffix(".")
    ctx = error.ctx if isinstance(error, click.UsageError) else None
    hint = ""
    if ctx is not None:
        usage = " ".join([ctx.command_path, *ctx.command.collect_usage_pieces(ctx)])
        hint = f"usage: {usage} (see --help)"
        takes_command = any(param.name == "command" for param in ctx.command.params)
        if isinstance(error, click.NoSuchOption) and takes_command and ctx.allow_interspersed_args:
            hint = f"put -- before COMMAND if the option belongs to it; {hint}"
    return message[:1].lower() + message[1:], hint


def _flush_or_discard_stdout() -> None:
    """Flush stdout. If that fails, redirect it to /dev/null so that the flush at exit does not fail as well."""
    try:
        if sys.stdout is not None:
            sys.stdout.flush()
    except OSError:
        with suppress(OSError), Path(os.devnull).open("wb") as null:
            os.dup2(null.fileno(), sys.stdout.fileno())


def _report_error(program: str, message: str, hint: str, status: int) -> int:
    _flush_or_discard_stdout()
    sys.stderr.write(f"{program}: {message}\n" + (f"  hint: {hint}\n" if hint else ""))
    return status


def completion_command(program: str) -> CliCommand:
    """Create the command `PROGRAM completion SHELL`."""
    description = f"""Print the completion script for bash, zsh or fish.

    To enable completion permanently, save the script where the shell loads it:

    \b
      bash  /etc/bash_completion.d/{program}
      zsh   a file named _{program} in a directory of $fpath
      fish  ~/.config/fish/completions/{program}.fish
    """

    @click.command(cls=CliCommand, help=description, example=f"source <({program} completion bash)")
    @click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
    @click.pass_context
    def completion(ctx: click.Context, shell: str) -> int:
        from click.shell_completion import shell_complete

        return shell_complete(ctx.find_root().command, {}, program, _completion_variable(program), f"{shell}_source")

    return completion


def walk_commands(command: click.Command, parent: click.Context | None = None) -> Iterator[click.Context]:
    """Yield a context for `command` and for each visible command below it, depth first."""
    ctx = click.Context(
        command, parent, command.name, terminal_width=REFERENCE_WIDTH, help_option_names=list(HELP_OPTIONS)
    )
    yield ctx
    if isinstance(command, click.Group):
        for name in command.list_commands(ctx):
            subcommand = command.get_command(ctx, name)
            if subcommand is not None and not subcommand.hidden:
                yield from walk_commands(subcommand, ctx)


def markdown_reference(root: click.Command, introduction: str) -> str:
    """Return a Markdown page: `introduction`, followed by the help of `root` and of every command below it."""
    sections = [introduction.strip()]
    for ctx in walk_commands(root):
        text = ctx.get_help()
        if ctx.parent is not None:
            text = text.removesuffix(EXIT_STATUS_HELP.rstrip()).rstrip()
            sections.append(f"{'##' if ctx.parent.parent is None else '###'} {ctx.command_path}")
        sections.append(f"```text\n{text}\n```")
    return "\n\n".join(sections) + "\n"


def print_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    """Print left-aligned columns, two spaces apart, without trailing whitespace."""
    table = [header, *rows]
    widths = [max(len(row[column]) for row in table) for column in range(len(header))]
    for row in table:
        line = "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True))
        print(line.rstrip())  # noqa: T201
