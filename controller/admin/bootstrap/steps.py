"""The schema of the bootstrap manifest, and the substitution of step outputs.

In any string, `{{STEP.FIELD}}` refers to an output of an earlier step, and `{{cluster.FIELD}}` to a property of the
cluster. A manifest with unknown actions, fields or references is refused.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

import msgspec

from controller.model.releases import ProcessType
from controller.model.routes import NewRoute
from discovery.wire.errors import Invalid
from discovery.wire.fields import DECODE_ERRORS, decode_strict

_REFERENCE_PATTERN = re.compile(r"\{\{([a-z0-9-]+)\.([a-z0-9_]+)\}\}")
StepOutputs = Mapping[str, Mapping[str, str]]


class AppPlan(msgspec.Struct, frozen=True, kw_only=True):
    """A system app: its processes, the host image they run, and the minimum number of jobs of each type."""

    name: str
    image: str
    env: dict[str, str] = {}
    processes: dict[str, ProcessType]
    scale: dict[str, int]


class Step(msgspec.Struct, frozen=True, kw_only=True, tag_field="action"):
    id: str

    @property
    def action(self) -> str:
        return str(self.__struct_config__.tag)


class GenRandom(Step, frozen=True, kw_only=True, tag="gen-random"):
    """Generate a random key. It is printed only if `is_shown`, because the output may end up in logs."""

    size_bytes: int = 16
    is_shown: bool = False


class GenSshKey(Step, frozen=True, kw_only=True, tag="gen-ssh-key"):
    pass


class GenTlsCert(Step, frozen=True, kw_only=True, tag="gen-tls-cert"):
    hosts: tuple[str, ...]


class RunApp(Step, frozen=True, kw_only=True, tag="run-app"):
    """Start an app's jobs through hostd, because there is no controller yet."""

    app: AppPlan


class AddApp(Step, frozen=True, kw_only=True, tag="add-app"):
    """Create the records for the app that the step `app` started, so that the controller adopts its jobs."""

    app: str


class DeployApp(Step, frozen=True, kw_only=True, tag="deploy-app"):
    app: AppPlan


class DeployDashboard(DeployApp, frozen=True, kw_only=True, tag="deploy-dashboard"):
    """Deploy the dashboard with its route. It runs from its first request until it is idle for `sleep_after_s`."""

    sleep_after_s: float


class CreateArtifact(Step, frozen=True, kw_only=True, tag="create-artifact"):
    image: str


class AddRoute(Step, frozen=True, kw_only=True, tag="add-route"):
    """Add a route if it does not exist, and set its `proxy_token` (see `router.types.Route`)."""

    app: str
    route: NewRoute
    proxy_token: str = ""


class WaitStep(Step, frozen=True, kw_only=True, tag="wait"):
    """Wait until a service or URL responds with `status`, or `tcp` accepts connections."""

    service: str = ""
    path: str = "/"
    url: str = ""
    host: str = ""
    status: int = 200
    tcp: str = ""
    timeout_s: float = 120.0


class LogStep(Step, frozen=True, kw_only=True, tag="log"):
    text: str


AnyStep = (
    GenRandom
    | GenSshKey
    | GenTlsCert
    | RunApp
    | AddApp
    | DeployApp
    | DeployDashboard
    | CreateArtifact
    | AddRoute
    | WaitStep
    | LogStep
)


SecretStep = GenRandom | GenSshKey | GenTlsCert
"""The steps whose output `hostd rotate` and `hostd restore --new-keys` replace."""


class BootstrapManifest(msgspec.Struct, frozen=True, kw_only=True):
    steps: tuple[AnyStep, ...]

    def without_dashboard(self) -> BootstrapManifest:
        return BootstrapManifest(steps=tuple(step for step in self.steps if not isinstance(step, DeployDashboard)))


def parse_manifest(raw: bytes) -> BootstrapManifest:
    """Parse a manifest and check that every reference points to an earlier step. Raises `Invalid`."""
    try:
        manifest = decode_strict(raw, BootstrapManifest)
    except DECODE_ERRORS as error:
        raise Invalid(f"invalid manifest: {error}") from error
    known_ids = {"cluster"}
    for step in manifest.steps:
        if step.id in known_ids:
            raise Invalid(f"the manifest has more than one step with the ID {step.id}")
        for name, _ in _REFERENCE_PATTERN.findall(msgspec.json.encode(step).decode()):
            if name not in known_ids:
                raise Invalid(f"step {step.id} refers to {name}, which is not an earlier step")
        known_ids.add(step.id)
    return manifest


def references(text: str) -> set[str]:
    """Return the IDs of the steps that a string refers to."""
    return {name for name, _ in _REFERENCE_PATTERN.findall(text)}


def substitute(step: AnyStep, outputs: StepOutputs) -> AnyStep:
    """Return the step with every reference replaced. Raises `Invalid` if a step has no such output."""

    def output(match: re.Match[str]) -> str:
        try:
            return msgspec.json.encode(outputs[match[1]][match[2]]).decode()[1:-1]  # as it is inside a JSON string
        except KeyError as error:
            raise Invalid(f"step {step.id} refers to the unknown output {match[1]}.{match[2]}") from error

    return msgspec.json.decode(_REFERENCE_PATTERN.sub(output, msgspec.json.encode(step).decode()), type=type(step))
