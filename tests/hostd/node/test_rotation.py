"""One node's steps of replacing the CA."""

from __future__ import annotations

import ssl
import sys
from functools import partial

import pytest
from msgspec.structs import replace

from discovery.wire.errors import Conflict, NotFound, Unavailable
from discovery.wire.http.server import application, listen_tcp
from discovery.wire.tls.contexts import server_context
from hostd.node import ca, rotation, tls_listener
from hostd.tables import JOIN_TOKENS
from hostd.types.cluster import NewCa
from tests.hostd.stand_in import StandInNode
from tests.support.ports import free_port


async def prepare(node: StandInNode) -> NewCa:
    node.run_ca_in_process()
    await tls_listener.ensure_certificate(node.config)
    return await rotation.generate(node.config)


async def test_node_trusts_the_new_ca_before_it_signs_with_it_and_drops_the_old_one_last(stand_in: StandInNode) -> None:
    config, new_ca = stand_in.config, await prepare(stand_in)
    old_pem, new_pem = (config.tls_dir / "ca.pem").read_text(), new_ca.certificate
    for step, trusted_pem, signer_pem in (
        ("trust", old_pem + new_pem, old_pem),
        ("issue", old_pem + new_pem, old_pem),
        ("switch", old_pem + new_pem, new_pem),
        ("drop", new_pem, new_pem),
    ):
        await stand_in.store.put(JOIN_TOKENS.prefix + "hash", b"{}")
        for _ in range(2):
            await rotation.run_step(config, step, new_ca)
        authority = ca.CertificateAuthority.open(config.tls_dir)
        assert (authority.trusted_pem.decode(), authority.signer.certificate_pem.decode()) == (trusted_pem, signer_pem)
        job_signer_pem = ca.CertificateAuthority.for_jobs(config.tls_dir).signer.certificate_pem.decode()
        assert job_signer_pem == (old_pem if step == "trust" else new_pem)
        assert not await tls_listener.ensure_certificate(config), "the step must reissue the node's certificates"
        assert {path.read_text() for path in config.tls_dir.rglob("ca.pem")} == {trusted_pem}
        assert not (await stand_in.store.range(JOIN_TOKENS.prefix)).items


async def test_step_out_of_order_or_with_the_wrong_key_is_refused(stand_in: StandInNode) -> None:
    config = stand_in.config
    old_ca = ca.CertificateAuthority.ensure(config.tls_dir).signer
    new_ca = NewCa(**ca.generate(config.tls_dir))
    with pytest.raises(Conflict, match="has not run the previous step"):
        await rotation.run_step(config, "switch", new_ca)
    ca.rotate(config.tls_dir, "trust", new_ca.certificate.encode())
    with pytest.raises(Conflict, match="has not run the previous step"):
        ca.rotate(config.tls_dir, "drop", new_ca.certificate.encode())
    with pytest.raises(ValueError, match="matches no certificate"):
        ca.rotate(config.tls_dir, "switch", new_ca.certificate.encode(), old_ca.key_pem)
    with pytest.raises(Conflict, match="not the only CA"):
        await rotation.run_step(config, "verify", new_ca)
    with pytest.raises(NotFound):
        await rotation.run_step(config, "finish", new_ca)
    assert ca.CertificateAuthority.open(config.tls_dir).certificate == old_ca.certificate


async def test_verification_finds_each_listener_that_still_uses_the_old_ca(stand_in: StandInNode) -> None:
    new_ca, tls_dir = await prepare(stand_in), stand_in.config.tls_dir
    contexts_by_step = {}
    for step in ("trust", "switch", "drop"):
        await rotation.run_step(stand_in.config, step, new_ca)
        contexts_by_step[step] = server_context(tls_dir / "ca.pem", ca.server_file(tls_dir))
    steps = dict.fromkeys(("api_listen", "discovery_listen", "raft_address"), "drop")

    def context_of(setting: str) -> ssl.SSLContext:
        return contexts_by_step[steps[setting]]

    for setting, host in zip(steps, ("host", "0.0.0.0", "host"), strict=True):
        port = await stand_in.enter(listen_tcp(application("t", "0", []), "127.0.0.1", 0, partial(context_of, setting)))
        stand_in.configure(**{setting: f"{host}:{port}"})
    await rotation.run_step(stand_in.config, "verify", new_ca)
    for setting, step, message in (
        ("raft_address", "trust", "the Raft port does not present a certificate from the new CA"),
        ("discovery_listen", "switch", "the store's API still accepts a certificate from the old CA"),
        ("api_listen", "switch", "hostd's API still accepts a certificate from the old CA"),
    ):
        steps[setting] = step
        with pytest.raises(Conflict, match=message):
            await rotation.run_step(stand_in.config, "verify", new_ca)
    with pytest.raises(Unavailable, match="cannot be verified"):
        await rotation.run_step(replace(stand_in.config, api_listen=f"host:{free_port()}"), "verify", new_ca)


async def test_cli_is_configured_for_this_node_and_a_failure_is_reported(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "executable", f"{stand_in.directory}/bin/python")
    with pytest.raises(Unavailable, match="No such file"):
        await rotation.configure_cli(stand_in.config)
    stand_in.add_program("hostd-bootstrap", 'echo "$HOSTD_CGROUP_PARENT $*" >&2; [ $HOSTD_CGROUP_PARENT = hostd ]')
    await rotation.configure_cli(stand_in.config)
    with pytest.raises(Unavailable, match=f"other --run-dir={stand_in.directory} --no-steps --configure-cli"):
        await rotation.configure_cli(replace(stand_in.config, cgroup_parent="other"))
