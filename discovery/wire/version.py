"""The version of this distribution. `pyproject.toml` reads it from here."""

from __future__ import annotations

VERSION = "0.3.0"
