"""`hostd signin`, with a real store and no controller."""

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
from controller.model.auth import RoleGrant, User
from controller.model.signin import OIDC_CALLBACK_PATH, OidcProvider
from controller.server.auth.authenticator import SNAPSHOT_AGE_MAX_S, Authenticator
from controller.server.auth.directory import TOKENS_PER_KIND_MAX, UserDirectory
from controller.state.store import ControllerStore
from discovery.wire.errors import Unauthorized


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


async def test_tokens_are_revoked_by_id_name_or_user(
    short_dir: Path, store: ControllerStore, capsys: pytest.CaptureFixture[str]
) -> None:
    async def run(line: str, status: int = 0) -> str:
        assert await asyncio.to_thread(signin.main, ["--run-dir", str(short_dir), *line.split()]) == status
        return "".join(capsys.readouterr())

    directory, limit = UserDirectory(store), RoleGrant(role="viewer")
    await directory.add_user(User(id="a" * 32, name="alice"))
    (first, secret), _, (kept, _) = [
        await directory.create_token("", "api", name=name, limit=limit) for name in ("one", "ci", "kept")
    ]
    for _ in range(TOKENS_PER_KIND_MAX):
        await directory.create_token("a" * 32, "api", name="ci", limit=limit)
        await directory.create_token("a" * 32, "session")
    authenticator, headers = Authenticator(directory, []), {"Authorization": f"Bearer {secret}"}
    await authenticator.authenticate(headers)

    assert "name a token" in await run("revoke", 64)
    assert "several users" in await run("revoke ci", 64)
    assert "no token matches" in await run("revoke kept --user alice", 66)
    for arguments in (first.id, "ci --user root", "--user alice"):
        await run(f"revoke {arguments}")
    assert [line.split() for line in (await run("tokens")).splitlines()[1:]] == [
        [kept.id, "kept", "root", "api", "never"]
    ]
    await asyncio.sleep(SNAPSHOT_AGE_MAX_S)
    with pytest.raises(Unauthorized):
        await authenticator.authenticate(headers)
