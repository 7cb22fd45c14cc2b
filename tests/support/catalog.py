"""Write catalogs of templates, and serve them over HTTP."""

from __future__ import annotations

import base64
import json
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from vagrant.lab.file_server import serve_directory


@dataclass(frozen=True)
class ServedCatalog:
    """A directory and its URL. Each method publishes one template, and returns the catalog's URL."""

    directory: Path
    url: str

    def publish_coolify(self, name: str, compose: str, description: str = "Take notes") -> str:
        entry = {"slogan": description, "compose": base64.b64encode(textwrap.dedent(compose).encode()).decode()}
        (self.directory / "templates.json").write_text(json.dumps({name: entry, "malformed": {}, "../up": entry}))
        return f"{self.url}/templates.json"

    def publish_dokploy(self, name: str, compose: str, config: str) -> str:
        blueprint = self.directory / "blueprints" / name
        blueprint.mkdir(parents=True, exist_ok=True)
        (blueprint / "docker-compose.yml").write_text(textwrap.dedent(compose))
        (blueprint / "template.toml").write_text(textwrap.dedent(config))
        (self.directory / "meta.json").write_text(json.dumps([{"id": name}, {"id": "../up"}, 7]))
        return self.url


@pytest.fixture
def served_catalog(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedCatalog]:
    directory = tmp_path_factory.mktemp("catalog")
    with serve_directory(directory) as url:
        yield ServedCatalog(directory, url)
