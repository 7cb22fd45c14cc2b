"""Shared helpers for the tests in tests/controller/admin."""

from __future__ import annotations

import asyncio

import msgspec
import pytest

from controller.admin.bootstrap.command import MANIFEST_PATH, StepPrinter, bootstrap
from controller.admin.bootstrap.steps import BootstrapManifest, WaitStep, parse_manifest
from controller.daemon import read_settings
from controller.model.apps import App
from controller.model.releases import Release
from controller.model.resources import Inventory, Resource
from controller.state.resources import records
from discovery.types import KeyValue
from hostd.types.jobs import Job, JobSpec
from tests.controller.conftest import running_controller_with
from tests.controller.fake_host import FakeHost
from tests.support.memory_store import MemoryDiscovery

APP_ID, PLATFORM_APP_ID, DELETED_APP_ID = ("1" * 32), ("2" * 32), ("3" * 32)
SHOP = App(id="a" * 32, name="shop", release_id="b" * 32)
RELEASE = Release(id=SHOP.release_id, app_id=SHOP.id, number=1, artifact_ids=(), created_at=0)


def add_resource(inventory: Inventory, name: str, attachments: dict[str, str]) -> Resource:
    appliance = records.add_appliance(inventory, "redis")
    inventory.resources[name] = Resource(
        name=name, provider="redis", appliance=appliance.name, database=records.new_database(0), attachments=attachments
    )
    return inventory.resources[name]


def key_value(key: str, value: bytes = b"", *, lease: int = 0) -> KeyValue:
    return KeyValue(key=key, value=value, create_revision=1, mod_revision=1, version=1, lease=lease)


@pytest.fixture
def manifest() -> BootstrapManifest:
    """The built-in manifest, without the steps that connect to the host's ports."""
    steps = parse_manifest(MANIFEST_PATH.read_bytes()).steps
    return BootstrapManifest(steps=tuple(step for step in steps if not isinstance(step, WaitStep) or step.service))


class InProcessControllerHost(FakeHost):
    """Runs each controller job as a task with the job's environment, so that it follows virtual time."""

    async def _run_process(self, spec: JobSpec, job: Job) -> None:
        settings = read_settings({**spec.env, "PORT": str(job.ports[0]), "CONTROLLER_ID": spec.id})
        async with running_controller_with(settings):
            await self._register(spec)
            self.emit("up", msgspec.structs.replace(self.jobs[spec.id], is_up=True))
            while self.jobs[spec.id].status == "running":
                await asyncio.sleep(0.1)
        await self._deregister(job)


async def run_bootstrap(discovery: MemoryDiscovery, manifest: BootstrapManifest, domain: str = "lab.test") -> None:
    await bootstrap(discovery.directory, domain, StepPrinter(is_json=False), manifest=manifest)
