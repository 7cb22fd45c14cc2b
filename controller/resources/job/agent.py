"""The name by which controllers of every version start `controller.appliances.agent`. It must not change."""

from __future__ import annotations

from controller.appliances.agent import main

if __name__ == "__main__":
    raise SystemExit(main())
