"""Generate the command reference: `python -m controller.cli.reference > docs/reference/flynn.md`."""

from __future__ import annotations

import sys

from controller.cli.main import flynn
from discovery.kit.cli import markdown_reference

INTRODUCTION = """\
# The `flynn` command

<!-- Generated: python -m controller.cli.reference > docs/reference/flynn.md -->

`flynn` sends requests to a cluster's controller. Commands that list or show something accept `--json`. Errors are
printed to stderr as `flynn: MESSAGE`, usually followed by a hint. A group that has a `list` command runs it by
default: `flynn route` is the same as `flynn route list`.
"""

if __name__ == "__main__":
    sys.stdout.write(markdown_reference(flynn, INTRODUCTION))
