"""The compiled form of `init.c`, which is PID 1 of every job.

The binary is embedded because hosts have no compiler. A test recompiles the source, compares the result, and runs both.
Other architectures use tini, which has the same command line but forwards SIGTERM only to its direct child.

After changing `init.c`, run `python -m tests.hostd.runtime.compile_init` and paste the output into `INIT_BINARIES`.
"""

from __future__ import annotations

import base64
import os
from pathlib import Path

from discovery.wire.errors import Unavailable

TINI_PATH = Path("/usr/bin/tini-static")

INIT_BINARIES = {
    "x86_64": """
f0VMRgIBAQAAAAAAAAAAAAIAPgABAAAAsABAAAAAAABAAAAAAAAAAAAAAAAAAAAAAAAAAEAAOAACAAAAAAAAAAEAAAAFAAAAAAAAAAAAAAAAAE
AAAAAAAAAAQAAAAAAAiQUAAAAAAACJBQAAAAAAAAAQAAAAAAAAUeV0ZAYAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA
AAAAEAAAAAAAAAAx7UiJ50iD5PDosQEAAEiJ/jHSgDwWAHQFSP/C6/VFMdK4AQAAAL8CAAAADwXDQVdJifhIifJBVkFVQVRVU0iB7IgPAABIiz
9IifiKCITJdEmA+S91P0G5OwAAAEUx0kyJxkyJyA8FSIP4+A+FPAEAAEmLGEmNcPhJiThMichJx0D4BwVAAL8HBUAADwVJiRjpGAEAAEj/wOux
SInQTIsITYXJdE1BgDlQdUFBgHkBQXU6QYB5AlR1M0GAeQNIdSxBgHkEPXUlSYPBBUjHw/7///9IjWwkiEG8OwAAAEG+BwVAAE2NaPjpmAAAAE
iDwAjrq0G5eAVAAOvRgPk6dBlIPf8PAAB3B4hMBIhI/8BJ/8FBigmEyXXiSI1I/0iB+f4PAAB3CMZEBIgvSP/ASYsISCnBSD3/DwAAdk2AfASH
AHVmRTHSTIngSInvTInGDwVIg/j4dRxNizhMieBJiShMifdJx0D4BwVAAEyJ7g8FTYk4SIP483UkQYA5AHQvSf/BSInDMcDriUj/wECKdAH/QI
h0BIdAhPZ1meufSIP4/nQGSIP47HUFSInY68tIgcSIDwAAW11BXEFdQV5BX8NBV7oIAAAAMcBBVkiJ0THSQVVBVFVIif1TSIPsWEyLD0iNfCQ4
iVQkEPOrMcBIx0QkGAf7/79IiUQkKEjHRCQwAOH1BUmD+QJ/E0iJykUx0rjnAAAASInPSInODwVFMfZBuggAAAC4DQAAAL8RAAAASI10JDhMif
IPBUG8AgAAAEyNbCQgQbgOAAAATInATInnSI10JBhMieoPBbs4AAAARTHSvxFBAABMifZIidhMifIPBUiJw0iFwA+FpAAAALgnAAAASInfSIne
SInaDwWJRCQUuG0AAAAPBbgQAAAASI1UJBS+EFQAAA8FQboIAAAATInATInnTInuSInaDwVKjXTNEEiNfRjoYv3//78PBUAASYnA6DX9//9Ii3
0Y6Cz9//9Jg/j+dRG/FwVAAOgc/f//v38AAADrGr9jBUAASYP483QFv0kFQADoAP3//79+AAAAMdJFMdK45wAAAEiJ1usfeR+/eQVAAOjg/P//
RTHSuOcAAABMifa/fgAAAEyJ8g8FSInYRTH2RTHtRTHkSPfYMdJBuYAAAAC9PgAAAEiJBCRBvz0AAABBuggAAABMichIjXwkGDH2DwVJicBIg/
gPdR5IizwkRTHSSInoTInGMdIPBUG9AQAAAEiFwHUX6yxIhcB+J0iD+BF0IUiNQOtIg/gBdhdFMdJIiehIid9MicYx0g8F6wVIOcN0HUUx0kyJ
+EiDz/+6AQAAAEiNdCQQDwVIhcB/4Osgi0QkEInCg+J/RI2ygAAAAHUGD7bEQYnGQbwBAAAA68NFheR1BzHS6VL///9Fhe11C0lj/kG45wAAAO
shMfZIizwkRTHSSInoSInyDwVIg/j9dN5IjVQkKOkh////MdJFMdJMicBIidYPBevxL2Jpbi9zaABleGVjOiAiACI6IG5vIHN1Y2ggZmlsZSBv
ciBkaXJlY3RvcnksIG9yIGl0cyBpbnRlcnByZXRlcgoAIjogaXQgY2Fubm90IGJlIGV4ZWN1dGVkCgAiOiBwZXJtaXNzaW9uIGRlbmllZAoAY2
xvbmU6IHJlZnVzZWQKAA==
    """,
}
"""Base64-encoded ELF files by architecture."""


def load_binary() -> bytes:
    """Return the init executable. Raises `Unavailable` if this architecture needs tini and it is not installed."""
    if text := INIT_BINARIES.get(os.uname().machine):
        return base64.b64decode("".join(text.split()))
    if not TINI_PATH.is_file():
        raise Unavailable(
            f"{TINI_PATH} is missing; jobs need it as their init", hint="apt-get install tini", retry=False
        )
    return TINI_PATH.read_bytes()
