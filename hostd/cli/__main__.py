"""Run the `hostd` command as `python -m hostd.cli`."""

from __future__ import annotations

import sys

from hostd.cli.main import main

sys.exit(main())
