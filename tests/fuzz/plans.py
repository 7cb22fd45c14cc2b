"""Fuzz the plan parser of `zygote.c` under ASan and UBSan. Plans are only parsed, and never carried out."""

from __future__ import annotations

import random
import struct
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec

from hostd.runtime.spawner.messages import JOB_NAMESPACES, SpawnRequest
from hostd.runtime.spawner.plan import SpawnContext, encode_plan
from rootfs import mounts
from tests.fuzz.harness import InvariantViolation
from tests.fuzz.mutation import EDGE_CASE_NUMBERS, mutate_bytes
from tests.support.c_programs import compile_with_zygote

# Each input gets a buffer of its exact size, so that ASan detects a read past its end.
_DRIVER = r"""
int main(void) {
    for (uint32_t size_bytes; fread(&size_bytes, sizeof size_bytes, 1, stdin); fflush(stdout)) {
        struct plan plan;
        char *data = malloc(size_bytes);
        const char *error = parse_plan(data, fread(data, 1, size_bytes, stdin), &plan);
        if (!error && (!plan.args[0] || plan.uid == (uid_t)-1 || plan.gid == (gid_t)-1)) abort();
        char **lists[] = {plan.cgroup_files, plan.sysctl_paths, plan.sysctl_values, plan.args, plan.env};
        for (size_t i = 0; i < sizeof lists / sizeof *lists; free(lists[i++]))
            for (char **text = lists[i]; *text; text++)
                if (strlen(*text) > size_bytes) abort();
        puts(error ? error : "valid");
        free(plan.mounts), free(plan.groups), free(plan.seccomp.filter), free(data);
    }
}
"""


def plan_for(seccomp_filter: bytes = b"", **fields: Any) -> bytes:
    """Return the plan of a request with these fields."""
    request = SpawnRequest(**{"id": "job", "args": ("true",), "namespaces": JOB_NAMESPACES, **fields})
    return encode_plan(msgspec.structs.asdict(request), SpawnContext("/root", 0, True), seccomp_filter)


class PlanFuzzer:
    def open(self) -> None:
        self._parser = subprocess.Popen([compile_with_zygote(_DRIVER)], stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def close(self) -> None:
        self._parser.communicate(timeout=60)

    def seeds(self) -> Iterable[bytes]:
        steps = mounts.plan(lower=[Path("/l")], upper=Path("/u"), work=Path("/w"), kernel=mounts.probe_kernel_paths())
        yield plan_for()
        yield plan_for(bytes(16), env={"A": "b"}, groups=(5,), rlimits={"NOFILE": 9}, cgroup_procs=("/c",))
        yield plan_for(mounts=steps, uid_base=65536, capabilities=("SYS_ADMIN",), has_init=True)
        yield plan_for(mounts=[("idmap", "/a"), ("open", "/b", 256), ("attach", "/c", "/d", True), ("file", "/e")])

    def mutate(self, data: bytes, rng: random.Random) -> bytes:
        if rng.random() < 0.3:
            return mutate_bytes(data, rng)
        fields = data.split(b"\0")
        index, number = rng.randrange(len(fields)), rng.choice((*EDGE_CASE_NUMBERS, 2**32 - 1, *range(20)))
        fields[index : index + rng.choice((0, 1, 1, 2))] = [rng.choice((str(number).encode(), rng.choice(fields)))]
        return b"\0".join(fields)

    def run(self, data: bytes) -> str:
        assert self._parser.stdin is not None
        assert self._parser.stdout is not None
        self._parser.stdin.write(struct.pack("I", len(data)) + data)
        self._parser.stdin.flush()
        if outcome := self._parser.stdout.readline():
            return outcome.decode().strip()
        self.close()
        self.open()
        raise InvariantViolation("the parser crashed; the sanitizer's report is on stderr")
