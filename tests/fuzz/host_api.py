"""Fuzz targets for the host API's inputs: job specs and attach frames."""

from __future__ import annotations

import json
import random
from collections.abc import Iterable
from pathlib import Path

import msgspec

from discovery.wire.attach import frames
from discovery.wire.errors import ErrorBody, Invalid, ServiceError
from discovery.wire.fields import decode_strict
from hostd import admission
from hostd.runtime import launch
from hostd.runtime.cgroup.tree import CgroupState
from hostd.runtime.network.manager import NetworkState
from hostd.runtime.storage.manager import StorageState
from hostd.types.health import HealthCheck
from hostd.types.images import LayerRef
from hostd.types.jobs import Job, JobSpec
from hostd.types.limits import Resources
from hostd.types.network import Port
from hostd.types.volumes import BindMount, VolumeMount
from rootfs import mounts
from tests.fuzz import mutation
from tests.fuzz.harness import InvariantViolation


def sample_spec(**overrides: object) -> JobSpec:
    fields: dict[str, object] = {
        "id": "job-1",
        "layers": (LayerRef(digest="sha256:" + "a" * 64, size_bytes=10, url="http://blobs.discoverd/x"),),
        "args": ("/bin/sh", "-c", "true"),
        "env": {"A": "1"},
        "hostname": "name",
        "ports": (Port(number=80, service="web", check=HealthCheck(kind="http")), Port(protocol="udp")),
        "volumes": (VolumeMount(name="data", path="/data"),),
        "mounts": (BindMount(source="/tmp", path="/mnt"),),
        "capabilities_add": ("NET_ADMIN",),
        "labels": {"app": "x"},
        "resources": Resources(),
    }
    return JobSpec(**(fields | overrides))  # type: ignore[arg-type]


class JobSpecFuzzer:
    """Decode, admit and translate a job spec. The result must be a spawn request or a typed error."""

    def open(self) -> None:
        self._kernel = mounts.probe_kernel_paths()

    def close(self) -> None: ...

    def seeds(self) -> Iterable[bytes]:
        for job_spec in (
            sample_spec(),
            sample_spec(has_tty=True, user="1000:1000", has_host_network=True, working_dir="/srv"),
        ):
            document = msgspec.to_builtins(job_spec)
            yield mutation.dump_json(document)
            document["resources"] |= {"memory_bytes": 2**30}
            yield mutation.dump_json(document)

    def mutate(self, data: bytes, rng: random.Random) -> bytes:
        return mutation.mutate_bytes(data, rng) if rng.random() < 0.05 else mutation.mutate_json_text(data, rng)

    def run(self, data: bytes) -> str:
        try:
            job_spec = decode_strict(data, JobSpec)
        except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError):
            return "undecodable"
        try:
            admission.check(job_spec)
        except ServiceError as error:
            msgspec.json.encode(error.message)
            return f"{error.code}:{error.detail.get('field', '')}"
        state = NetworkState(
            netns_name="n", ip="100.100.0.2", host_ports=tuple(55000 for _ in job_spec.ports), ports=job_spec.ports
        )
        env = launch.environment(job_spec, state.host_ports, {})
        capabilities = admission.capabilities_of(job_spec)
        paths = [*(mount.path for mount in job_spec.volumes), *(mount.path for mount in job_spec.mounts)]
        binds = [mounts.Bind(source="/x", target=path, is_read_only=True) for path in paths]
        plan = mounts.plan(lower=[Path("/l")], upper=Path("/u"), work=Path("/w"), kernel=self._kernel, binds=binds)
        files = StorageState(root="/r", plan=tuple(plan))
        request = launch.spawn_request(job_spec, CgroupState(procs=()), state, files, capabilities, "", env, 0)
        encoded_request = json.dumps(msgspec.to_builtins(request)).encode()
        if any("\0" in text for text in (*request.args, *request.env, *request.env.values(), request.working_dir)):
            raise InvariantViolation("a NUL byte passed admission")
        if len(encoded_request) > 16 * 2**20:
            raise InvariantViolation(f"the spawn request is too large: {len(encoded_request)} bytes")
        encoded_job = msgspec.json.encode(Job(spec=job_spec, host_id="h", status="pending"))
        if msgspec.json.decode(encoded_job, type=Job).spec != job_spec:
            raise InvariantViolation("the stored spec differs from the submitted one")
        return "ok"


class AttachFrameFuzzer:
    """Decode a frame. It must round-trip or raise `Invalid`."""

    def open(self) -> None: ...
    def close(self) -> None: ...

    def seeds(self) -> Iterable[bytes]:
        body = ErrorBody(code="x", message="y")
        for frame in (
            *(
                frames.DataFrame(0, b"hello"),
                frames.DataFrame(1, b""),
                frames.SignalFrame(15),
                frames.ResizeFrame(24, 80),
                frames.ExitFrame(-1),
            ),
            frames.ErrorFrame(body),
        ):
            yield frames.encode(frame)

    def mutate(self, data: bytes, rng: random.Random) -> bytes:
        if data[:1] == b"\x04" and rng.random() < 0.6:
            return data[:1] + mutation.mutate_json_text(data[1:], rng)
        return mutation.mutate_bytes(data, rng)

    def run(self, data: bytes) -> str:
        try:
            frame = frames.decode(data)
        except Invalid as error:
            return f"Invalid:{data[0] if data else ''}:{error.message[:30]}"
        if frames.decode(frames.encode(frame)) != frame:
            raise InvariantViolation(f"{frame} does not round-trip")
        return type(frame).__name__
