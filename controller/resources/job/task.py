"""The name by which controllers of every version start `controller.appliances.task`. It must not change."""

from __future__ import annotations

from controller.appliances.task import main

if __name__ == "__main__":
    raise SystemExit(main())
