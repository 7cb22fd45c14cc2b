"""`hostd signin oidc`, with a real store."""

from __future__ import annotations

import asyncio
import io
import json
from pathlib import Path

import pytest
from msgspec.json import encode

from controller import tables
from controller.admin import signin
from controller.admin.bootstrap.dashboard import set_route
from controller.model.apps import App
from controller.model.signin import OIDC_CALLBACK_PATH, OidcProvider
from controller.state.store import ControllerStore


async def test_provider_is_shown_without_its_secret_and_survives_invalid_changes(
    short_dir: Path, store: ControllerStore, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run(line: str, status: int = 0) -> str:
        assert await asyncio.to_thread(signin.main, ["--run-dir", str(short_dir), "oidc", *line.split()]) == status
        return "".join(capsys.readouterr())

    await set_route(
        store, await store.create_app(App(id="id", name="dashboard", meta={"system": "true"})), "", "admin.test"
    )
    provider = OidcProvider(name="SSO", issuer="https://id.test", client_id="flynn", client_secret="hidden", ca_pem="")
    await store.raw.put(tables.OIDC_PROVIDER.key(), encode(provider))
    monkeypatch.setattr("sys.stdin", io.StringIO("\n"))
    (short_dir / "ca.pem").write_text("PRIVATE KEY")
    for issuer in ("http://id.test", "https://u@id.test", "https://id.test?a", "https://id.test#a"):
        assert "must be an https:// URL" in await run(f"set {issuer} new", 64)
    assert "contains a private key" in await run(f"set https://id.test new --ca {short_dir}/ca.pem", 64)
    assert "secret is empty" in await run("set https://id.test new", 64)

    shown = {
        "issuer": "https://id.test",
        "client_id": "flynn",
        "redirect_uri": f"https://admin.test{OIDC_CALLBACK_PATH}",
    }
    assert json.loads(await run("show --json")) == shown
    assert [line.split()[-1] for line in (await run("show")).splitlines()] == list(shown.values())
    assert "Removed" in await run("remove")
    assert "No provider" in await run("remove")
