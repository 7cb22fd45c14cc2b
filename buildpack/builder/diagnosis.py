"""Recognize the causes of a failed build that are common to all languages.

Build tools have no error codes for these causes, so this module matches their output. A recognized cause replaces the
buildpack's hint. Without one, no advice is added.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from buildpack.builder import context
from buildpack.builder.memory import BuildMemory

PLACEHOLDER_HOST = "unavailable-during-build.invalid"
"""The host in a build's resource variables. Must match `controller.state.jobs.builds`."""
_OOM_COUNTER_FILES = (Path("/sys/fs/cgroup/memory.events"), Path("/sys/fs/cgroup/memory/memory.oom_control"))
_HEAP_EXHAUSTED = re.compile(r"JavaScript heap out of memory|ERR_WORKER_OUT_OF_MEMORY|OutOfMemoryError: Java heap")
_NETWORK_ERROR = re.compile(
    r"could(?: not|n't) (?:resolve (?:host|proxy|')|connect to server|reach host|fetch specs from)"
    r"|temporary failure (?:in name resolution|resolving)|name or service not known|no address associated with hostname"
    r"|network is unreachable|no route to host|connect(?:ion)? timed out|tls handshake timeout|dial tcp|dns error"
    r"|tcp connect error|unknown ?host|unable to resolve host|curl error (?:6|7|28)\b|failed to open tcp connection"
    r"|\b(?:ENOTFOUND|EAI_AGAIN|ETIMEDOUT|ENETUNREACH|EHOSTUNREACH|ECONNREFUSED)\b|fetch .* from google fonts",
    re.IGNORECASE,
)
_LOOPBACK = re.compile(r"localhost|127\.0\.0\.1:(?!53\b)|::1:")
_MISSING_RESOURCE_VARIABLE = re.compile(
    r"(?:KeyError: '|Set the |(?:not found|resolve environment variable|Missing required environment variable): \"?)"
    r"(DATABASE_URL|REDIS_URL)\b|\b(DATABASE_URL|REDIS_URL)\W* (?:not found|is not set|is required)"
)
_MISSING_VARIABLE = re.compile(
    r"Set the ([A-Z_0-9]+) environment variable|\b([A-Z_0-9]+) not found\. Declare it as envvar"
    r"|The (SECRET_KEY) setting must not be empty|(?:<frozen os>.*|raise KeyError\(key\) from None)\nKeyError: '(\w+)'"
)
_HINTS_BY_PATTERN = {
    re.escape(PLACEHOLDER_HOST): "The build tried to connect to a database, which is available only at run time.\n"
    "Move migrations to the Procfile: `release: COMMAND`",
    r"(?i)no space left on device": "The build ran out of disk space.",
    r"invalid (?:target|source) release|release version \d+ not supported|Unsupported class file major version"
    r"|UnsupportedClassVersionError": "The app needs another Java version. "
    "For the Java buildpack, set java.runtime.version in system.properties.",
}


class _VariableRemedy(NamedTuple):
    """A variable that cures a failure. `introduction` is the text before the command that sets it."""

    introduction: str
    name: str
    value: str


_VARIABLE_REMEDIES_BY_PATTERN = {
    r"unable to detect version for /": _VariableRemedy(
        "The build reads the app's version from .git, which builds do not receive.\nTo supply it",
        "SETUPTOOLS_SCM_PRETEND_VERSION",
        "VERSION",
    ),
    r"ERR_OSSL_EVP_UNSUPPORTED": _VariableRemedy(
        "The app's build tools predate OpenSSL 3. To run them", "NODE_OPTIONS", "--openssl-legacy-provider"
    ),
    r"npm (?:error|ERR!) code ERESOLVE": _VariableRemedy(
        "The app's packages disagree about their peer dependencies. To install them anyway",
        "NPM_CONFIG_LEGACY_PEER_DEPS",
        "true",
    ),
    r"Treating warnings as errors because process\.env\.CI": _VariableRemedy("To allow warnings", "CI", "false"),
}
_NEWEST_PYTHONS_BY_PATTERN = {
    r"No module named '(?:cgi|distutils|imp|imghdr)'": "3.11",
    r"has no member named .tp_print": "3.8",
}
_STALE_LOCK_PATTERNS = {
    "poetry.lock": r"pyproject\.toml changed significantly since poetry\.lock",
    "uv.lock": r"lockfile at `uv\.lock` needs to be updated",
}
_ERROR_LINE_PATTERNS = (
    r"is not in this registry|Package not found|ERR_PNPM_FETCH_404|No matching (?:version|distribution) found"
    r"|Unable to (?:find installation candidates for \w|locate package)|not found in the package registry"
    r"|Could not find (?:gem|artifact) ",
    r"sh: .*not found$|fatal error: |\berror TS\d+|^\w*Error: (?!building at STEP)",
    r"(?i)^\W*(?:error|fatal)\b(?!: building at STEP)",
    r"^Error: building at STEP",
)
"""The most specific pattern comes first."""


def error_line(lines: Iterable[str]) -> str:
    """Quote the line of a failed program's output that most likely names the cause, or return an empty string."""
    plain_lines = [re.sub(r"\x1b\[[\d;]*m", "", line).strip() for line in lines]
    matches = (line for pattern in _ERROR_LINE_PATTERNS for line in reversed(plain_lines) if re.search(pattern, line))
    line = textwrap.shorten(next(matches, ""), 400, break_on_hyphens=False)  # Half of a secret could not be masked.
    return line and f"> {line}"  # A dependency may have written it, so it must not look like our advice.


def stale_lock_file(lines: Iterable[str]) -> str:
    """Return the name of the lock file that Poetry or uv has refused, or an empty string."""
    text = "".join(lines)
    return next((name for name, pattern in _STALE_LOCK_PATTERNS.items() if re.search(pattern, text)), "")


def has_oom_kill() -> bool:
    """Return whether the kernel killed a process of this job for lack of memory (cgroup v2 or v1)."""
    return any(re.search(r"(?m)^oom_kill [1-9]", context.read_optional(file)) for file in _OOM_COUNTER_FILES)


def recognize(lines: Iterable[str], memory: BuildMemory, variables: Mapping[str, str] = {}) -> str:
    """Return the cause and remedy for a failed program's last lines of output, or an empty string.

    `variables` are those of the app.
    """
    text = "".join(lines)
    if memory.memory_bytes and (_HEAP_EXHAUSTED.search(text) or has_oom_kill()):
        return memory.describe_exhaustion()
    is_dockerfile = "building at STEP" in text

    def reaching_the_build(command: str, name: str) -> str:
        """Complete a command that gives the app a variable. A Dockerfile's steps do not get every variable."""
        if not is_dockerfile:
            return command
        if context.COMPOSE_ARGS_VARIABLE in variables:
            return f"The build needs {name}. Add it to build.args in the compose file, and declare it with ARG."
        return f"{command} && flynn env set {context.argument_setting(variables, name)}"

    for pattern, series in _NEWEST_PYTHONS_BY_PATTERN.items():
        if re.search(pattern, text):
            remedy = "change the base image" if is_dockerfile else f"run: flynn env set BUILD_PYTHON_VERSION={series}"
            return f"A package needs Python {series} or older. Update that package, or {remedy}"
    for pattern, hint in _HINTS_BY_PATTERN.items():
        if re.search(pattern, text):
            return hint
    for pattern, (introduction, name, value) in _VARIABLE_REMEDIES_BY_PATTERN.items():
        if re.search(pattern, text):
            return reaching_the_build(f"{introduction}: flynn env set {name}={value}", name)
    if match := _MISSING_RESOURCE_VARIABLE.search(text):
        name = match[1] or match[2]
        provider = "redis" if name == "REDIS_URL" else "postgres"
        hint = f"The build needs {name}. If the app has no such database yet: flynn resource add {provider}"
        return reaching_the_build(hint, name)
    if match := _MISSING_VARIABLE.search(text):
        name = "".join(match.groups(""))
        value = "$(openssl rand -hex 32)" if name in ("SECRET_KEY", "DJANGO_SECRET_KEY") else "VALUE"
        return reaching_the_build(f"The build needs the variable {name}: flynn env set {name}={value}", name)
    for line in text.splitlines():
        if _NETWORK_ERROR.search(line) and not _LOOPBACK.search(line):
            excerpt = textwrap.shorten(line, 400, break_on_hyphens=False)  # Half of a secret could not be masked.
            return (
                f"The build could not reach a server over the network:\n  {excerpt}\n"
                "Check the address and the node's DNS, firewall and proxy settings, then deploy again."
            )
    return ""
