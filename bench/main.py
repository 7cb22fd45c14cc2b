"""Run the benchmarks, print their table, write `results.json`, leave nothing behind. Called by `bench/run`.

Each unit runs in a process of its own, in a session of its own, so that Ctrl-C reaches only this one, which passes
it on as a wish: a unit ends between two rounds (or as soon as a command of its own fails), cleans up, and exits. What
a unit names in the kernel has its process id in it; after each unit this looks whether any such name is left.
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path

import msgspec

from bench.measure import RESULTS, Row, save, show
from bench.stopping import is_stop_asked, on_signal

ROOT = Path(__file__).parent.parent
CLEAN_UP_S = 120.0
_UNMOUNT = 'umount /sys/fs/cgroup/unified 2>/dev/null; exec "$@"'
WITHOUT_UNIFIED = ("unshare", "-m", "--propagation", "private", "sh", "-c", _UNMOUNT, "sh")


@dataclass(frozen=True)
class Unit:
    """A module of this package, whose `measure` makes the rows from so many rounds."""

    rounds: int
    rows: tuple[str, ...]
    has_own_mounts: bool = False


_LOADS = ("put_1", "put_16", "put_64", "read_16")
_STORE = [f"store_{load}{what}" for load in _LOADS for what in ("", "_p50", "_p99")]
UNITS = {
    "job_start": Unit(10, ("job_start",), has_own_mounts=True),
    "job_start_network": Unit(7, ("job_start_docker", "job_start_podman")),
    "job_start_spawner": Unit(10, ("job_start_spawner", "jobs_per_s_4"), has_own_mounts=True),
    "exec": Unit(10, ("exec",), has_own_mounts=True),
    "job_start_floor": Unit(10, ("job_start_floor",)),
    "job_log": Unit(4, ("log_write", "log_read")),
    "router": Unit(5, ("router_rps", "router_p99")),
    "idle_500": Unit(
        1,
        ("idle_500_pss", "idle_500_cpu", "idle_job_pss", "stats_500", "job_memory_docker", "job_memory_podman"),
    ),
    "dns": Unit(4, ("dns_rps", "dns_p99")),
    "store": Unit(4, (*_STORE, "store_watch_1000", "store_restart", "store_memory")),
    "idle": Unit(1, ("idle_pss", "idle_cpu")),
    "push_to_200": Unit(6, ("push_to_200",)),
    # last: a virtual machine that was busy is given less CPU time by its host for a while
    "neighbours": Unit(3, ("neighbours_p99", "neighbours_host_p99")),
}


# one unit, in its own process


def in_own_mounts() -> None:
    """Go on in a private mount namespace without the empty v2 mount of a hybrid machine, which crun refuses."""
    if os.environ.get("HOSTD_BENCH_MOUNTS") == "own":
        return
    os.environ["HOSTD_BENCH_MOUNTS"] = "own"
    os.execvp(WITHOUT_UNIFIED[0], [*WITHOUT_UNIFIED, sys.executable, "-m", "bench.main", *sys.argv[1:]])


def run_unit(name: str, result: Path) -> int:
    """Measure one unit and leave its rows in a file."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, on_signal)
    unit = UNITS[name]
    if unit.has_own_mounts:
        in_own_mounts()
    try:
        rows: list[Row] = import_module(f"bench.{name}").measure(unit.rounds)
    except Exception:
        if is_stop_asked():  # then it matters little what failed
            return 130
        raise
    result.write_bytes(msgspec.json.encode(rows))
    return 0


# all units


def start_unit(name: str, folder: Path) -> list[Row]:
    """Run a unit's process to its end, also when interrupted. Raises `KeyboardInterrupt` or `RuntimeError`."""
    result = folder / f"{name}.json"
    command = [sys.executable, "-m", "bench.main", "--unit", name, "--result", str(result)]
    with (folder / f"{name}.log").open("wb") as log:
        process = subprocess.Popen(command, cwd=ROOT, start_new_session=True, stdin=subprocess.DEVNULL, stderr=log)
    try:
        process.wait()
    except KeyboardInterrupt:
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, signal.SIG_IGN)  # once is enough: a clean-up is never cut short
        print(f"\nbench: cleaning up after {name}, this may take a moment", file=sys.stderr)
        process.send_signal(signal.SIGINT)
        process.wait(CLEAN_UP_S)
        check_nothing_left(process.pid)
        raise
    check_nothing_left(process.pid)
    if process.returncode:
        tail = (folder / f"{name}.log").read_text(errors="replace")[-4000:]
        raise RuntimeError(f"{name} failed with exit status {process.returncode}:\n{tail}")
    return msgspec.json.decode(result.read_bytes(), type=list[Row])


def leftovers(pid: int) -> list[str]:
    """Return what is still there of a unit: cgroups, namespaces, processes and directories named after its pid."""
    marks = (f"hostd-bench-{pid}", f"hostd-bench-floor-{pid}", f"hostd_test_{pid}_", f"hostd-e2e-{pid}")
    found = []
    for place, pattern in (("/sys/fs/cgroup", "*"), ("/sys/fs/cgroup", "*/*"), ("/run/netns", "*"), ("/run", "*")):
        found += [str(path) for path in Path(place).glob(pattern) if path.name.startswith(marks)]
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            words = (entry / "cmdline").read_bytes().decode(errors="replace")
        except OSError:
            continue
        if any(mark in words for mark in marks):
            found.append(f"process {entry.name}: {words[:100].replace(chr(0), ' ')}")
    return sorted(set(found))


def check_nothing_left(pid: int) -> None:
    if left := leftovers(pid):
        raise RuntimeError("left behind:\n" + "\n".join(left))


def parse(words: list[str]) -> argparse.Namespace:
    known = " ".join(
        unit if spec.rows == (unit,) else f"{unit} ({' '.join(spec.rows)})" for unit, spec in UNITS.items()
    )
    parser = argparse.ArgumentParser(prog="bench/run", description="Measure everything beside its peer.")
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"only these: {known}")
    parser.add_argument("--unit", choices=UNITS, help=argparse.SUPPRESS)
    parser.add_argument("--result", type=Path, help=argparse.SUPPRESS)
    found = parser.parse_args(words)
    if unknown := set(found.names) - {name for unit, spec in UNITS.items() for name in (unit, *spec.rows)}:
        parser.error(f"no benchmark {min(unknown)!r}; there are: {known}")
    return found


def main() -> int:
    wanted = parse(sys.argv[1:])
    if os.geteuid() != 0:
        print("bench: needs root: it makes namespaces, cgroups and a whole node. Try: sudo bench/run", file=sys.stderr)
        return 1
    if wanted.unit:
        return run_unit(wanted.unit, wanted.result)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    units = [unit for unit, spec in UNITS.items() if not wanted.names or {unit, *spec.rows} & set(wanted.names)]
    rows: list[Row] = []
    failed = False
    with tempfile.TemporaryDirectory(prefix="hostd-bench-") as name:
        for unit in units:
            try:
                print(f"bench: {unit} …", file=sys.stderr, flush=True)
                begin = time.monotonic()
                rows += start_unit(unit, Path(name))
                print(f"bench: {unit} took {time.monotonic() - begin:.0f} s", file=sys.stderr, flush=True)
            except KeyboardInterrupt:
                return 130
            except (RuntimeError, subprocess.TimeoutExpired) as error:
                print(f"bench: {error}", file=sys.stderr)
                failed = True
    save(rows)
    print(show(rows))
    print(f"\nThe rows are in {RESULTS.relative_to(ROOT)}, what they mean in bench/README.md.")
    print("bench/run --report brings docs/benchmarks.md up to date.")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
