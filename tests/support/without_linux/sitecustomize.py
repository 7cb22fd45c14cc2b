"""Show the client's modules a standard library without Linux's names, and with the `sys.platform` of macOS.

Python imports this file at startup if its directory is on PYTHONPATH. CLIENT_MODULES lists the modules. All other code
still sees Linux, because the tests run servers in the client's process.
"""

from __future__ import annotations

import importlib
import os
import re
import sys
from types import ModuleType
from typing import Any

CLIENT_MODULES = frozenset(os.environ.get("CLIENT_MODULES", "").split())
HIDDEN_NAME_PATTERNS = {
    "os": r"EX_.*|O_(PATH|TMPFILE|DIRECT|NOATIME)|pipe2|memfd_create|pidfd_open|eventfd.*|splice|copy_file_range"
    r"|fdatasync|getrandom|posix_f.*|sched_.*|.*xattr|[gs]etres[ug]id|waitid",
    "select": r"e?poll|E?POLL.*",
    "signal": r"SIG(RTMIN|RTMAX|PWR|STKFLT|POLL|CLD)|pidfd_send_signal|sigtimedwait|sigwaitinfo",
    "socket": r"TCP_(?!NODELAY|KEEPINTVL|KEEPCNT).*|SO_(PEERCRED|PASSCRED|MARK|PRIORITY)|SOCK_(CLOEXEC|NONBLOCK)"
    r"|AF_(NETLINK|PACKET)|MSG_(MORE|NOSIGNAL)",
    "time": r"CLOCK_(BOOTTIME|TAI)",
}
"""`EX_*` and `poll` are missing only on Windows. The client does not need them anywhere."""


def _attribute(name: str, client_value: str | None) -> property:
    def get(module: ModuleType) -> Any:
        if sys._getframe(1).f_globals.get("__name__") not in CLIENT_MODULES:
            return vars(module)[name]
        if client_value is None:
            raise AttributeError(name)
        return client_value

    return property(get, lambda module, value: vars(module).update({name: value}))


def _replace(module: ModuleType, pattern: str, client_value: str | None = None) -> None:
    attributes = {name: _attribute(name, client_value) for name in vars(module) if re.fullmatch(pattern, name)}
    module.__class__ = type("RestrictedModule", (ModuleType,), attributes)


for module_name, name_pattern in HIDDEN_NAME_PATTERNS.items():
    _replace(importlib.import_module(module_name), name_pattern)
_replace(sys, "platform", "darwin")
