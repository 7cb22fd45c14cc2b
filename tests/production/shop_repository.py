"""The commits that the shop's developers make on top of examples/shop."""

from __future__ import annotations

import shutil
import threading
from dataclasses import dataclass
from pathlib import Path

from tests.production.history import ShopPage
from vagrant.lab.sandbox import ROOT, sh

BACKFILL_TIME_S = 20
MIGRATION = """
from django.db import migrations

class Migration(migrations.Migration):
    dependencies = [("shop", "{previous}")]
    operations = [
        migrations.RunSQL("SELECT pg_sleep({backfill_s}) WHERE EXISTS (SELECT FROM shop_order)"),
        migrations.RunSQL("INSERT INTO shop_product (name) VALUES ('Edition {version}')"),
        migrations.RunSQL("ALTER TABLE shop_order ADD COLUMN option_{version} text"),
    ]
"""
"""Like a real backfill, it is slow only where there are orders."""


@dataclass(frozen=True)
class ShopCommit:
    id: str
    page: ShopPage


def commit_all(directory: Path) -> str:
    git = ("git", "-C", str(directory), "-c", "user.name=Dev", "-c", "user.email=dev@example.test")
    sh(*git, "init", "-q", "-b", "main")
    sh(*git, "add", "--all", timeout_s=600)  # It may compress a base image beside busy machines.
    sh(*git, "commit", "-q", "--no-gpg-sign", "-m", "Change the app")
    return sh(*git, "rev-parse", "HEAD").strip()


class ShopCheckout:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.good_commits: dict[str, ShopCommit] = {}
        self._version = 0
        self._migrated_versions: list[int] = []
        self._lock = threading.Lock()

    def commit(self, *, has_migration: bool = False, mistake: tuple[str, str] | None = None) -> ShopCommit:
        """Commit the next version. `mistake` is a file and a line to append to it, which the next commit reverts."""
        with self._lock:
            self._version += 1
            shutil.copytree(ROOT / "examples/shop", self.directory, dirs_exist_ok=True)
            self._append("config/settings.py", f'VERSION = "{self._version}"')
            if mistake:
                self._append(*mistake)
            if has_migration:
                self._migrated_versions.append(self._version)
            self._write_migrations()
            products = ["Poster", "Mug", *(f"Edition {version}" for version in self._migrated_versions)]
            page = {"version": str(self._version), "products": ", ".join(products)}
            commit = ShopCommit(commit_all(self.directory), page)
            if not mistake:
                self.good_commits[commit.id] = commit
            return commit

    def _write_migrations(self) -> None:
        previous = "0002_products"
        for version in self._migrated_versions:
            backfill_s = BACKFILL_TIME_S if version == self._version else 0  # A restore repeats the earlier ones.
            text = MIGRATION.format(previous=previous, version=version, backfill_s=backfill_s)
            previous = f"{1000 + version}_edition"
            (self.directory / f"shop/migrations/{previous}.py").write_text(text)

    def _append(self, name: str, line: str) -> None:
        with (self.directory / name).open("a") as file:
            print(line, file=file)
