"""`hostd leave` and `hostd purge` change nothing unless it is safe and confirmed."""

from __future__ import annotations

import builtins
import io
import os
import sys
from types import SimpleNamespace

import pytest

from discovery.wire.errors import Unauthorized
from hostd.node import identity, self_update
from hostd.node.cluster import roster as rosters
from hostd.types.cluster import Node, Roster
from tests.hostd.stand_in import OLD, StandInNode, write_script

pytestmark = pytest.mark.needs_root


@pytest.mark.parametrize(
    ("voters", "store_status", "answer", "status"),
    [
        ("bac", {}, "a", 75),
        ("bac", {"leader_id": ""}, "a", 0),
        ("bc", {"role": "learner"}, "a", 0),
        ("a", {}, "a", 0),
        ("a", {}, "yes", 64),
    ],
)
async def test_node_leaves_only_if_confirmed_and_not_a_voter_of_a_working_cluster(
    stand_in: StandInNode,
    monkeypatch: pytest.MonkeyPatch,
    voters: str,
    store_status: dict[str, str],
    answer: str,
    status: int,
) -> None:
    stand_in.set_store_status(voters, **store_status)
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr(builtins, "input", lambda _: answer)
    result = await stand_in.hostd("leave")
    assert (result.status, identity.retirement(stand_in.config) is not None) == (status, status == 0)
    assert ("Run `hostd backup` first" in result.stdout) == (voters == "a")


async def test_purge_lists_the_volumes_and_passes_this_nodes_paths_to_the_installer(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, executions = stand_in.config, []
    monkeypatch.chdir(stand_in.directory)  # restores the directory that `purge` changes
    monkeypatch.setattr(os, "execve", lambda _, args, env: executions.append((args, env)))
    stand_in.install(running=OLD, boot=OLD)
    script = self_update.SOURCE_DIR / "packaging/provision.sh"
    write_script(script, "")
    for name in ("data", ".new-1"):
        (config.state_dir / "volumes" / name).mkdir(parents=True)
    rosters.write(config, Roster(nodes={id: Node(id=id, address="192.0.2.1") for id in "ab"}))
    result = await stand_in.hostd("purge")
    assert (result.status, executions) == (64, [])
    assert "cannot be recovered:\n  data\na is still in its cluster" in result.stdout
    await stand_in.hostd("purge --yes")
    ((args, env),) = executions
    assert args == ["bash", str(script), "purge"]
    paths = [env[f"HOSTD_{name}"] for name in ("PREFIX", "STATE_DIR", "RUN_DIR", "CACHE_DIR")]
    assert paths == list(map(str, (stand_in.directory, config.state_dir, config.run_dir, config.cache_dir)))


async def test_piped_name_does_not_confirm_but_yes_does_even_without_a_store(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO("a\n"))
    del stand_in.raft.responses["GET /status"]
    assert ((await stand_in.hostd("leave")).status, identity.retirement(stand_in.config)) == (64, None)
    assert ((await stand_in.hostd("leave --yes")).status, str(stand_in.config.retired_file.readlink())) == (0, "left")


@pytest.mark.parametrize(("node_ids", "is_retired"), [("a", False), ("ab", True)])
async def test_purge_of_a_sole_or_retired_node_needs_no_removal(
    stand_in: StandInNode, node_ids: str, is_retired: bool
) -> None:
    stand_in.install(running=OLD, boot=OLD)
    assert "is not installed" in (await stand_in.hostd("purge")).stderr
    write_script(self_update.SOURCE_DIR / "packaging/provision.sh", "exit 1")
    rosters.write(stand_in.config, Roster(nodes={id: Node(id=id, address="192.0.2.1") for id in node_ids}))
    if is_retired:
        identity.retire(stand_in.config, "left")
    assert (await stand_in.hostd("purge")).stdout.endswith("This node has no volumes.\n")


@pytest.mark.parametrize("command", ["leave", "purge", "update b"])
async def test_command_needs_root(stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert (await stand_in.hostd(command)).status == Unauthorized.exit_code
