from __future__ import annotations

import subprocess
import sys
from pathlib import Path


def test_reference_page_is_up_to_date() -> None:
    result = subprocess.run(
        [sys.executable, "-m", "controller.cli.reference"], capture_output=True, text=True, check=True, timeout=30
    )
    page = Path(__file__).parents[3] / "docs/reference/flynn.md"
    assert page.read_text() == result.stdout, "python -m controller.cli.reference > docs/reference/flynn.md"
