"""The version of this distribution. `pyproject.toml` reads it from here."""

from __future__ import annotations

VERSION = "1.1.0"

MAX_CLUSTER_VERSION = 4
"""The highest cluster version whose data this code can read. Other versions read this line, so keep its form."""
