"""The name by which controllers of every version start `controller.appliances.volume_backup`. It must not change."""

from __future__ import annotations

from controller.appliances.volume_backup import main

if __name__ == "__main__":
    main()
