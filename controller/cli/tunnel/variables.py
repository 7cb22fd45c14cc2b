"""Adapt an app's variables for a program on this computer."""

from __future__ import annotations

import re
from collections.abc import Mapping
from fnmatch import fnmatchcase
from urllib.parse import urlsplit

from controller.model.releases import expand_references
from hostd.types.network import INTERNAL_ROUTER_HOST

LOCAL_HOST = "127.0.0.1"
"""Not `localhost`, which some programs resolve only to ::1, and which MySQL's clients take for a Unix socket."""
_INTERNAL_ADDRESS = re.compile(rf"(?<![\w.-]){re.escape(INTERNAL_ROUTER_HOST)}:(\d+)")
_WITHHELD_PATTERNS = {
    "dynamic loaders and libc": "LD_* DYLD_* GCONV_PATH GLIBC_* LOCPATH NLSPATH HOSTALIASES RES_OPTIONS LOCALDOMAIN",
    "the session": "PATH HOME USER LOGNAME PWD OLDPWD TMP TEMP TMPDIR TERM TERMINFO* TERMCAP DISPLAY XAUTHORITY XDG_* "
    "DBUS_* GTK_* GIO_* QT_*",
    "Windows": "PATHEXT COMSPEC SYSTEMROOT SYSTEMDRIVE WINDIR USERPROFILE HOMEDRIVE HOMEPATH APPDATA LOCALAPPDATA "
    "PROGRAMDATA PROGRAMFILES* PSMODULEPATH WSLENV",
    "shells": "SHELL SHELLOPTS BASH* ENV IFS CDPATH FPATH ZDOTDIR ZSH* PS[0-4] PROMPT PROMPT[2-4] PROMPT_COMMAND "
    "RPROMPT* RPS[12] MAILPATH HISTFILE INPUTRC",
    "helper programs": "EDITOR *_EDITOR VISUAL *PAGER BROWSER LESS LESSOPEN LESSCLOSE LESSKEY* *ASKPASS VIMINIT EXINIT "
    "PSQL* PGSYSCONFDIR PGSERVICE* PGHOSTADDR MYSQL_HOME MARIADB_HOME *_PLUGIN_DIR LIBMYSQL_* TAR_OPTIONS RSYNC_*",
    "proxies and trust": "HTTP_PROXY HTTPS_PROXY ALL_PROXY NO_PROXY SSL_CERT_* *SSLKEYLOGFILE *_CA_BUNDLE OPENSSL_* "
    "CURL_HOME WGETRC KRB5*",
    "tools with credentials": "FLYNN_* FLYNNRC GIT_* SSH_* GNUPGHOME DOCKER_* KUBECONFIG AWS_CONFIG_FILE",
    "compilers": "CC CXX CPP LD AR RM CFLAGS CXXFLAGS CPPFLAGS LDFLAGS CPATH LIBRARY_PATH MAKE MAKEFILES *MAKEFLAGS "
    "PKG_CONFIG* DEVELOPER_DIR CARGO_* RUSTC* RUSTDOC* RUSTFLAGS RUSTUP_*",
    "Go": "GOFLAGS GOPATH GOROOT GOBIN GOENV GOAUTH GOCACHE* GOPROXY GO*SUMDB GOINSECURE GOTOOLCHAIN CGO_*",
    "Python": "PYTHON* PIP_* UV_* PYTEST_* VIRTUAL_ENV CONDA_* PYENV_* PIPENV_* POETRY_* IPYTHONDIR "
    "GUNICORN_CMD_ARGS UWSGI_*",
    "JavaScript": "NODE_* NPM_CONFIG_* YARN_* PNPM_* COREPACK_* NVM_* BUN_* DENO_* TS_NODE_* ESBUILD_* "
    "*_EXECUTABLE_PATH",
    "Ruby": "RUBY* GEM_* GEMRC IRBRC BUNDLE_* RBENV_* RAKEOPT SPEC_OPTS",
    "the JVM": "*JAVA_* CLASSPATH JVM_OPTS MAVEN_* MVNW_* GRADLE_* SBT_OPTS",
    "other runtimes": "PERL* PHPRC PHP_INI_* COMPOSER* LUA_* R_PROFILE* ERL_* ELIXIR_* ASDF_* MISE_* DOTNET_* "
    "CORECLR_* COR_* COMPLUS_*",
}
"""Variables that make common programs load code, run a command, or trust another server."""
_HARMLESS_NAMES = {"NODE_ENV", "DOTNET_ENVIRONMENT", "PYTHONUNBUFFERED", "PYTHONDONTWRITEBYTECODE", "GIT_COMMIT"}


def is_withheld(name: str) -> bool:
    """Return whether a variable configures the computer instead of the app. Windows and npm ignore case."""
    if not re.fullmatch(r"[A-Za-z][A-Za-z0-9_.-]*", name):
        return True
    patterns = " ".join(_WITHHELD_PATTERNS.values()).split()
    return name not in _HARMLESS_NAMES and any(fnmatchcase(name.upper(), pattern) for pattern in patterns)


def local_url(url: str, port: int) -> str:
    """Return a resource's URL with the address of its tunnel."""
    return _INTERNAL_ADDRESS.sub(f"{LOCAL_HOST}:{port}", url)


def url_for_tools(url: str, *, has_password: bool) -> str:
    """Return a resource's URL in the form that the engine's own client accepts."""
    parts = urlsplit(url)
    user, address = parts.username or "default", parts.netloc.rpartition("@")[2]  # redis-cli needs a user name.
    if has_password:
        address = f"{user}:{parts.password}@{address}"
    elif parts.username:  # redis-cli would take a lone name for the password.
        address = f"{user}@{address}"
    return parts._replace(netloc=address).geturl()


def local_variables(
    env: Mapping[str, str], resource_env: Mapping[str, str], ports: Mapping[str, int]
) -> dict[str, str]:
    """Return a job's `env` with tunnels in place of its resources. `ports` is keyed by each resource's variable.

    This covers references, copies of a resource's address within any value, and pairs such as PGHOST and PGPORT.
    """
    urls = {name: local_url(resource_env[name], port) for name, port in ports.items()}
    local_ports = {str(urlsplit(resource_env[name]).port): str(port) for name, port in ports.items()}

    def replace_address(match: re.Match[str]) -> str:
        return f"{LOCAL_HOST}:{local_ports[match[1]]}" if match[1] in local_ports else match[0]

    merged = expand_references(env, urls) | {name: url for name, url in urls.items() if env[name] == resource_env[name]}
    result = {name: _INTERNAL_ADDRESS.sub(replace_address, value) for name, value in merged.items()}
    for name, value in merged.items():
        port_name = name.removesuffix("HOST") + "PORT"
        if value == INTERNAL_ROUTER_HOST and merged.get(port_name) in local_ports:
            result |= {name: LOCAL_HOST, port_name: local_ports[merged[port_name]]}
    return result
