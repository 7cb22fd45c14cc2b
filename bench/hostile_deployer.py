"""Measure one team's API latency while a deployer of another team sends requests of extreme size."""

from __future__ import annotations

import asyncio
import multiprocessing
from multiprocessing.synchronize import Event

from bench.dashboard import api_p99_ms
from bench.idle import interruptible_sleep, running_platform
from bench.measure import Row, row
from bench.support.interrupts import raise_if_interrupted
from vagrant.lab.apps import new_app
from vagrant.lab.hostile import REQUEST_TIMEOUT_S, TEAM_QUOTA, attack_node
from vagrant.lab.sandbox import ROOT, Sandbox

SEED = 1
SETTLE_S = 15.0


def deploy_in_team(lab: Sandbox, team: str, app: str) -> str:
    """Deploy a static site, and return the token of a deployer of it."""
    lab.run("git", "push", "flynn", "main", cwd=new_app(lab, app, ROOT / "examples" / "static", "main"))
    lab.run("flynn", "team", "create", team)
    lab.run("flynn", "-a", app, "team", "move", team)
    return lab.run("flynn", "-a", app, "token", "create", team, "--role", "deployer", "--secrets").out.strip()


def attack(address: str, token: str, is_done: Event) -> None:
    attacker = asyncio.run(attack_node(address, token, "evil", SEED, is_done.is_set))
    print(f"hostile_deployer: {attacker.summary()}")
    assert attacker.accepted_bytes, "no hostile request was accepted"
    assert not attacker.failures, attacker.failures


def sample_p99_ms(lab: Sandbox, token: str, rounds: int) -> list[float]:
    samples = []
    for _ in range(rounds):
        raise_if_interrupted()
        samples.append(api_p99_ms(lab.host_ip, token))
    print("hostile_deployer: p99 in ms by round:", *(f"{sample:.1f}" for sample in samples))
    return samples


def measure(rounds: int) -> list[Row]:
    """Return the row `hostile_deployer_p99`. The arms cannot alternate, because the attack leaves state behind."""
    with running_platform() as lab:
        lab.run("flynn", "key-add")
        blue_token, red_token = deploy_in_team(lab, "blue", "source"), deploy_in_team(lab, "red", "evil")
        lab.run("flynn", "team", "quota", "red", *TEAM_QUOTA)
        interruptible_sleep(SETTLE_S)
        alone_ms = sample_p99_ms(lab, blue_token, rounds)
        context = multiprocessing.get_context("spawn")
        is_done = context.Event()
        attacker = context.Process(target=attack, args=(lab.host_ip, red_token, is_done))
        attacker.start()
        try:
            attacked_ms = sample_p99_ms(lab, blue_token, rounds)
            is_done.set()
            attacker.join(4 * REQUEST_TIMEOUT_S)
            assert attacker.exitcode == 0, "the attacker failed"
        finally:
            attacker.kill()
            attacker.join()
    return [row("hostile_deployer_p99", attacked_ms, alone_ms, "no attack", "ms")]
