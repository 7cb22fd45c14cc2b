"""`hostd acme`: set up automatic certificates, and show their state."""

from __future__ import annotations

import asyncio
import base64
import binascii
import ipaddress
import re
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar

import click
import msgspec
from msgspec.structs import replace

from controller.admin import rootcommand
from controller.admin.rootcommand import print_line
from controller.cli.output import print_fields, print_json, print_table
from controller.state.certificates.acme import planning
from controller.state.certificates.acme.names import select_names
from controller.state.drill import refuse_in_drill
from discovery import clock
from discovery.kit.cli import CliGroup, parse_url
from discovery.wire.errors import Conflict, ErrorBody, Internal, Invalid, Unavailable
from discovery.wire.tls.contexts import read_ca_file
from router.certificates import Certificates
from router.names import is_host_name
from router.routes import Routes
from router.settings import read_acme_settings, read_acme_statuses, read_settings, update_acme_settings
from router.types import AcmeCa, AcmeRegistration, AcmeSettings, DnsHook, Rfc2136Server

LETS_ENCRYPT = "https://acme-v02.api.letsencrypt.org/directory"
TSIG_ALGORITHMS = ("hmac-sha256", "hmac-sha384", "hmac-sha512")
INPUT_MAX_BYTES = 64 * 1024
_EMAIL_PATTERN = re.compile(r"[^\s@,]+@[^\s@,]+\.[^\s@,]+")
_VARIABLE_PATTERN = re.compile(r"([A-Za-z_][A-Za-z0-9_]*)=([^\0]*)")
_INPUT_FILE = click.Path(allow_dash=True, readable=False)
CommandT = TypeVar("CommandT", bound=Callable[..., Any])


class AcmeNameState(msgspec.Struct, frozen=True, kw_only=True):
    """One routed name. `state` is `valid`, `pending`, `failing` or `skipped`. Times are 0 if unknown."""

    name: str
    state: str
    reason: str = ""
    expires_at: float = 0
    renew_at: float = 0
    next_attempt_at: float = 0


def _change_settings(run_dir: Path, change: Callable[[AcmeSettings], AcmeSettings]) -> AcmeSettings:
    async def run() -> AcmeSettings:
        async with rootcommand.connect(run_dir) as clients:
            await refuse_in_drill(clients.store, "request certificates")
            return await update_acme_settings(clients.store, lambda old: replace(change(old), serial=old.serial + 1))

    return asyncio.run(run())


def _read_settings(run_dir: Path) -> AcmeSettings:
    async def run() -> AcmeSettings:
        async with rootcommand.connect(run_dir) as clients:
            return await read_acme_settings(clients.store)

    return asyncio.run(run())


def _require_enabled(settings: AcmeSettings) -> AcmeSettings:
    if not settings.cas:
        raise Conflict("ACME is not enabled", hint="run `hostd acme enable --email ADDRESS`")
    return settings


def _read_text(file: str) -> str:
    """Read a file, or stdin for `-`. Raises `Invalid`."""
    try:
        with click.open_file(file, encoding="utf-8") as stream:
            text: str = stream.read(INPUT_MAX_BYTES + 1)
    except OSError as error:
        raise Invalid(f"cannot read {file}: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise Invalid(f"{file} is not a text file") from error
    if len(text) > INPUT_MAX_BYTES:
        raise Invalid(f"{file} is larger than {INPUT_MAX_BYTES // 1024} KiB")
    return text


def _read_base64_secret(file: str) -> bytes:
    """Read a key in base64 or base64url, with or without padding. Raises `Invalid`."""
    text, hint = _read_text(file).strip().rstrip("="), "the file must contain only the key"
    source = "stdin" if file == "-" else file
    try:
        secret = base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
    except (binascii.Error, ValueError) as error:
        raise Invalid(f"the key in {source} is not base64", hint=hint) from error
    if not secret:
        raise Invalid(f"{source} is empty", hint=hint)
    return secret


def _parse_server(text: str) -> tuple[str, int]:
    hint = "use HOST, HOST:PORT or [IPV6]:PORT"
    url = parse_url(f"dns://[{text}]" if text.count(":") > 1 and "[" not in text else f"dns://{text}", hint=hint)
    if not url.hostname or url.path or not (_is_address(url.hostname) or is_host_name(url.hostname)):
        raise Invalid(f"invalid DNS server {text[:80]!r}", hint=hint)
    return url.hostname, url.port or 53


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def _read_ca(options: dict[str, Any], prefix: str) -> tuple[AcmeCa, tuple[str, str] | None] | None:
    """Return the CA that the options with this prefix describe, and its external account binding."""
    names = ("directory", "ca_file", "profile", "eab_kid", "eab_key_file")
    directory, ca_file, profile, key_id, key_file = (options[prefix + name] for name in names)
    flag = "--" + prefix.replace("_", "-")
    if not directory:
        if ca_file or profile or key_id or key_file or not prefix:
            raise Invalid(f"{flag}directory is missing")
        return None
    hint = f"use the CA's ACME directory, such as {LETS_ENCRYPT}"
    if (url := parse_url(directory, hint=hint)).scheme != "https" or not url.hostname or "@" in url.netloc:
        raise Invalid(f"invalid directory URL {directory[:200]!r}", hint=hint)
    if url.hostname in ("localhost", "127.0.0.1", "::1"):
        raise Invalid("the CA cannot be on localhost", hint="use an address that all nodes can reach")
    if bool(key_id) != bool(key_file):
        raise Invalid(f"{flag}eab-kid and {flag}eab-key-file must be given together")
    binding = (key_id, base64.urlsafe_b64encode(_read_base64_secret(key_file)).decode().rstrip("=")) if key_id else None
    return AcmeCa(directory=directory, ca_pem=read_ca_file(ca_file) if ca_file else "", profile=profile or ""), binding


def _register(registration: AcmeRegistration) -> AcmeSettings:
    """Run the router's registration program. Raises `Invalid` or `Unavailable`."""
    command = [sys.executable, "-P", "-m", "router.certs.acme.account"]
    process = subprocess.run(command, input=msgspec.json.encode(registration), stdout=subprocess.PIPE, check=False)
    if process.returncode == 0:
        return msgspec.json.decode(process.stdout, type=AcmeSettings)
    if not process.stdout:
        raise Internal(f"the registration program exited with status {process.returncode}")
    error = msgspec.json.decode(process.stdout, type=ErrorBody)
    if error.family == Unavailable.family:
        raise Unavailable(error.message, hint="check the directory URL; a private CA also needs its --ca-file")
    raise Invalid(error.message, hint=error.hint or "check the address, and whether the CA requires --eab-kid")


def _ca_options(prefix: str, subject: str) -> Callable[[CommandT], CommandT]:
    options: dict[str, dict[str, Any]] = {
        "directory": {"metavar": "URL", "help": f"ACME directory of {subject}."}
        | ({} if prefix else {"default": LETS_ENCRYPT, "help": "ACME directory. The default is Let's Encrypt."}),
        "ca-file": {"type": Path, "metavar": "FILE", "help": f"Root certificate of {subject}'s server, if private."},
        "profile": {"metavar": "NAME", "help": f"Certificate profile at {subject}, such as shortlived."},
        "eab-kid": {"metavar": "ID", "help": f"Key ID of an external account at {subject}."},
        "eab-key-file": {"type": _INPUT_FILE, "metavar": "FILE", "help": "File with its MAC key, or - for stdin."},
    }

    def decorate(command: CommandT) -> CommandT:
        for name, attributes in reversed(options.items()):
            command = click.option(f"--{prefix}{name}", **attributes)(command)
        return command

    return decorate


@click.group("hostd acme", cls=CliGroup, invoke_without_command=True, example="hostd acme status")
@rootcommand.run_dir_option
@click.pass_context
def acme_command(ctx: click.Context, run_dir: Path) -> None:
    """Get certificates for all routes from Let's Encrypt or another ACME CA."""
    ctx.obj = run_dir
    if ctx.invoked_subcommand is None:
        ctx.invoke(show_status)


@acme_command.command("enable", example="hostd acme enable --email you@your-domain.com --accept-terms")
@click.option("--email", required=True, metavar="ADDRESS", help="Contact address for the CA.")
@click.option("--accept-terms", is_flag=True, help="Accept the CA's terms. Without it, their URL is shown.")
@_ca_options("", "the CA")
@_ca_options("fallback-", "the fallback CA")
@click.option("--resolver", metavar="ADDRESS[:PORT]", help="DNS resolver that sees names as the CA does.")
@click.option("--no-precheck", is_flag=True, help="Order without checking that a name leads to this cluster.")
@click.pass_obj
def enable(run_dir: Path, /, email: str, accept_terms: bool, resolver: str, no_precheck: bool, **options: Any) -> None:
    """Register with a CA, and get a certificate for every route from now on.

    Running it again replaces these settings, and keeps the account key and the DNS-01 settings.
    """
    if not _EMAIL_PATTERN.fullmatch(email):
        raise Invalid(f"invalid e-mail address {email[:80]!r}")
    if (server := _parse_server(resolver) if resolver else None) and not _is_address(server[0]):
        raise Invalid("--resolver must be an IP address")
    entries = [entry for prefix in ("", "fallback_") if (entry := _read_ca(options, prefix))]
    if len({ca.directory for ca, _ in entries}) < len(entries):
        raise Invalid("the fallback CA is the same as the first CA")
    # The key is stored first, because a registration can use up a binding even if the command then fails.
    if not (key := _read_settings(run_dir).account_key):
        new_key = _register(AcmeRegistration(settings=AcmeSettings(), accepts_terms=False)).account_key
        key = _change_settings(run_dir, lambda old: replace(old, account_key=old.account_key or new_key)).account_key
    request = AcmeSettings(email=email, account_key=key, cas=tuple(ca for ca, _ in entries))
    bindings = {ca.directory: binding for ca, binding in entries if binding}
    account = _register(AcmeRegistration(settings=request, accepts_terms=accept_terms, bindings=bindings))
    for ca in account.cas:
        print_line(f"Terms of {ca.directory}: {ca.terms_url or 'none published'}")
    if not accept_terms:
        raise Invalid("the terms were not accepted", hint="read them, and repeat the command with --accept-terms")
    fields = {"email": email, "thumbprint": account.thumbprint, "cas": account.cas, "resolver": server}
    _change_settings(run_dir, lambda old: replace(old, has_precheck=not no_precheck, **fields))
    print_line(f"Registered {email}. Routes now get certificates automatically. See `hostd acme status`.")


@acme_command.command("disable", example="hostd acme disable")
@click.option("--forget-account", is_flag=True, help="Delete the account key too. `enable` then creates a new account.")
@click.pass_obj
def disable(run_dir: Path, forget_account: bool) -> None:
    """Stop ordering and renewing certificates, and delete the DNS credentials."""
    _change_settings(run_dir, lambda old: AcmeSettings(account_key="" if forget_account else old.account_key))
    print_line("ACME is disabled. The existing certificates are still served, but are no longer renewed.")


@acme_command.command("retry", example="hostd acme retry")
@click.pass_obj
def retry(run_dir: Path) -> None:
    """Retry all failing names now, and ask the CA whether any certificate should be renewed early."""
    _change_settings(run_dir, _require_enabled)
    print_line("Checking all names, within the CA's rate limits. See `hostd acme status`.")


@acme_command.group("dns", example="hostd acme dns hook ./dns-hook.py --env-file dns.env")
def dns_command() -> None:
    """Set up DNS-01 challenges, which wildcard certificates need."""


def _dns_options(command: CommandT) -> CommandT:
    command = click.option(
        "--propagation-timeout",
        type=click.IntRange(1, 3600),
        default=300,
        show_default=True,
        metavar="SECONDS",
        help="Time to wait until all name servers have the record.",
    )(command)
    return click.option(
        "--domain",
        "domains",
        multiple=True,
        metavar="DOMAIN",
        help="Allow writing _acme-challenge.DOMAIN. Repeatable. The default is the cluster's domain.",
    )(command)


def _set_dns(run_dir: Path, provider: Rfc2136Server | DnsHook, domains: Sequence[str], timeout_s: int) -> None:
    names = tuple(domain.lower().rstrip(".") for domain in domains)
    for name in names:
        if not is_host_name(name) or "*" in name:
            raise Invalid(f"invalid domain {name[:80]!r}", hint="use a name such as example.com, without `*.`")
    fields = {"dns_provider": provider, "dns_domains": names, "propagation_timeout_s": timeout_s}
    _change_settings(run_dir, lambda old: replace(_require_enabled(old), **fields))
    print_line("Saved. `hostd acme status` shows whether the wildcard certificates are issued.")


@dns_command.command("rfc2136", example="hostd acme dns rfc2136 ns1.example.com --key-name acme --key-file tsig.key")
@click.argument("server", metavar="SERVER[:PORT]", help="The zone's primary name server.")
@click.option("--key-name", required=True, metavar="NAME", help="Name of the TSIG key.")
@click.option(
    "--key-file", required=True, type=_INPUT_FILE, metavar="FILE", help="File with its base64 secret, or - for stdin."
)
@click.option("--algorithm", type=click.Choice(TSIG_ALGORITHMS), default=TSIG_ALGORITHMS[0], help="TSIG algorithm.")
@_dns_options
@click.pass_obj
def use_rfc2136(run_dir: Path, /, server: str, key_name: str, key_file: str, algorithm: str, **options: Any) -> None:
    """Publish challenges with dynamic DNS updates."""
    host, port = _parse_server(server)
    if not is_host_name(key_name.lower().rstrip(".")):
        raise Invalid(f"invalid key name {key_name[:80]!r}", hint="use the key's name in the server's configuration")
    secret = base64.b64encode(_read_base64_secret(key_file)).decode()
    provider = Rfc2136Server(host=host, port=port, key_name=key_name, algorithm=algorithm, secret=secret)
    _set_dns(run_dir, provider, options["domains"], options["propagation_timeout"])


@dns_command.command("hook", example="hostd acme dns hook ./dns-hook.py --env-file dns.env")
@click.argument("script", type=_INPUT_FILE, help="A shell or Python script. It is copied into the cluster.")
@click.option("--env-file", type=_INPUT_FILE, metavar="FILE", help="File with NAME=VALUE lines, or - for stdin.")
@_dns_options
@click.pass_obj
def use_hook(run_dir: Path, /, script: str, env_file: str | None, **options: Any) -> None:
    """Publish challenges with a script.

    It is run as `SCRIPT present|cleanup RECORD VALUE`.
    """
    if not (text := _read_text(script)).startswith("#!"):
        raise Invalid(f"{script} does not start with #!", hint="start it with #!/bin/sh or #!/usr/bin/python3")
    env = {}
    for number, line in enumerate(_read_text(env_file).splitlines() if env_file else (), 1):
        if match := _VARIABLE_PATTERN.fullmatch(line):
            env[match[1]] = match[2]
        elif line.strip() and not line.startswith("#"):
            raise Invalid(f"line {number} of the environment file is not NAME=VALUE")
    _set_dns(run_dir, DnsHook(script=text, env=env), options["domains"], options["propagation_timeout"])


@dns_command.command("off", example="hostd acme dns off")
@click.pass_obj
def use_no_dns(run_dir: Path) -> None:
    """Delete the DNS credentials. Names that a wildcard covered get their own certificates."""
    _change_settings(run_dir, lambda old: replace(old, dns_provider=None, dns_domains=()))
    print_line("DNS-01 is off. Wildcard certificates are no longer renewed.")


async def _read_state(run_dir: Path) -> tuple[AcmeSettings, list[AcmeNameState]]:
    async with rootcommand.connect(run_dir) as clients:
        store = clients.store
        settings, edge = await read_acme_settings(store), await read_settings(store)
        records, statuses = await Certificates(store).list(), await read_acme_statuses(store)
        owners, skipped = select_names(await Routes(store).list(), edge, settings, records)
    snapshot = planning.AcmeSnapshot(
        now_s=clock.now_s(), settings=settings, owners=owners, records=records, statuses=statuses
    )
    names = [AcmeNameState(name=name, state="skipped", reason=reason) for name, reason in skipped.items()]
    for name in owners:
        status, record = snapshot.status(name), snapshot.certificate(name)
        names.append(
            AcmeNameState(
                name=name,
                state="failing" if status.error else "valid" if record else "pending",
                reason=status.error,
                expires_at=record.expires_at if record else 0,
                renew_at=status.renew_at if record else 0,
                next_attempt_at=max(planning.due_at(snapshot, name), snapshot.now_s),
            )
        )
    return settings, sorted(names, key=lambda entry: entry.name) if settings.cas else []


def _describe_dns(settings: AcmeSettings) -> str:
    if (provider := settings.dns_provider) is None:
        return "off"
    method = "hook" if isinstance(provider, DnsHook) else f"RFC 2136 at {provider.host}"
    domains = ", ".join(settings.dns_domains) or "the cluster's domain"
    return f"{method}, for {domains}"


def _describe_name(entry: AcmeNameState) -> str:
    if entry.state == "valid":
        return f"renewal at {planning.format_time(entry.renew_at)}" if entry.renew_at else ""
    if entry.state == "failing":
        return f"{entry.reason} (next attempt by {planning.format_time(entry.next_attempt_at)})"
    return entry.reason


@acme_command.command("status", example="hostd acme status")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@click.pass_obj
def show_status(run_dir: Path, as_json: bool) -> None:
    """Show the settings, and the state of every routed name."""
    settings, names = asyncio.run(_read_state(run_dir))
    directories, dns = [ca.directory for ca in settings.cas], _describe_dns(settings)
    if as_json:
        print_json({"email": settings.email, "directories": directories, "dns": dns, "names": names})
    elif not directories:
        print_line("ACME is not enabled. Run `hostd acme enable --email ADDRESS`.")
    else:
        cas = [f"{ca.directory} (profile {ca.profile})" if ca.profile else ca.directory for ca in settings.cas]
        terms = "\n".join(ca.terms_url for ca in settings.cas).strip()
        print_fields(
            {"E-mail": settings.email, "CA": cas[0], "Fallback": "".join(cas[1:]), "Terms": terms, "DNS-01": dns}
        )
        print_line("")
        rows = [
            (
                entry.name,
                entry.state,
                planning.format_time(entry.expires_at) if entry.expires_at else "",
                _describe_name(entry),
            )
            for entry in names
        ]
        print_table(("NAME", "STATE", "EXPIRES", "DETAILS"), rows)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return rootcommand.run(acme_command, argv)


if __name__ == "__main__":
    sys.exit(main())
