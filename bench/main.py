"""Run the benchmarks, print the results and write `results.json`.

Each benchmark runs in a subprocess with its own session, so Ctrl-C reaches only the runner. The runner forwards the
signal. The benchmark then cleans up and exits after the current round, or as soon as one of its commands fails. A
benchmark includes its pid in the names of the kernel objects that it creates, which lets the runner check for leaks.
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

from bench.measure import RESULTS_PATH, Row, format_table, save_results
from bench.support.interrupts import is_interrupted, on_signal

ROOT = Path(__file__).parent.parent
CLEANUP_TIMEOUT_S = 120.0
# crun creates directories under the mount point. The tmpfs keeps them off the host's /sys/fs/cgroup.
_UNMOUNT_SCRIPT = 'v2=/sys/fs/cgroup/unified; umount $v2 2>/dev/null && mount -t tmpfs bench $v2; exec "$@"'
UNSHARE_COMMAND = ("unshare", "-m", "--propagation", "private", "sh", "-c", _UNMOUNT_SCRIPT, "sh")


@dataclass(frozen=True)
class Benchmark:
    """A module of this package whose `measure(rounds)` function returns the named rows."""

    rounds: int
    rows: tuple[str, ...]
    needs_mount_namespace: bool = False


_STORE_WORKLOADS = ("put_1", "put_16", "put_64", "read_16")
_STORE_ROWS = [f"store_{load}{suffix}" for load in _STORE_WORKLOADS for suffix in ("", "_p50", "_p99")]
_ROUTER_BASELINES = ("noise", "routes", "haproxy", "traefik")
_ROUTER_ROWS = [f"router_{scheme}_{baseline}" for scheme in ("http", "https") for baseline in _ROUTER_BASELINES]
_NEIGHBOUR_ROWS = [f"neighbour_{name}_p99" for name in ("build", "backup", "busy")]
BENCHMARKS = {
    "job_start": Benchmark(10, ("job_start",), needs_mount_namespace=True),
    "job_start_network": Benchmark(7, ("job_start_docker", "job_start_podman")),
    "job_start_spawner": Benchmark(10, ("job_start_spawner", "spawner_throughput"), needs_mount_namespace=True),
    "exec": Benchmark(10, ("exec",), needs_mount_namespace=True),
    "job_start_lower_bound": Benchmark(10, ("job_start_lower_bound",)),
    "job_log": Benchmark(4, ("log_write", "log_read")),
    "router": Benchmark(11, (*_ROUTER_ROWS, "router_p99")),
    "certificates": Benchmark(7, ("certificate_add",)),
    "idle_500": Benchmark(
        1,
        ("idle_500_pss", "idle_500_cpu", "idle_job_pss", "stats_500", "job_memory_docker", "job_memory_podman"),
    ),
    "volume_pause": Benchmark(3, ("volume_pause_xfs", "volume_pause_btrfs")),
    "dns": Benchmark(4, ("dns_rps", "dns_p99")),
    "store": Benchmark(4, (*_STORE_ROWS, "store_watch_1000", "store_restart", "store_memory")),
    "idle": Benchmark(1, ("idle_pss", "idle_cpu")),
    "idle_release": Benchmark(5, ("idle_cpu_release",)),
    "idle_memory": Benchmark(1, ("idle_pss_release",)),
    "database_memory": Benchmark(1, ("database_node_pss", "valkey_pss")),
    "firewall_reload": Benchmark(15, ("firewall_reload",)),
    "idle_apps": Benchmark(1, ("idle_apps_cpu",)),
    "sleep": Benchmark(8, ("sleep_memory", "sleep_cpu", "sleep_wake")),
    "scale": Benchmark(15, ("scale_2000",)),
    "client": Benchmark(7, ("client_env_set", "client_ps", "client_size")),
    "install": Benchmark(1, ("install",)),
    "install_checkout": Benchmark(2, ("install_checkout",)),
    "push_to_200": Benchmark(6, ("push_to_200",)),
    "first_push": Benchmark(
        3,
        (
            "first_push_nodejs",
            "first_push_nodejs_cold",
            "first_push_nodejs_release",
            "first_push_django",
            "first_push_django_cold",
            "first_push_django_release",
        ),
    ),
    "node_apps": Benchmark(1, ("node_apps_disk", "node_apps_pss")),
    "push_change": Benchmark(3, ("push_django", "push_django_all", "push_nodejs", "push_nodejs_all")),
    "busy_fix": Benchmark(5, ("busy_fix", "busy_fix_p99")),
    "written_files": Benchmark(5, ("written_files_env_set", "written_files_p99", "written_files_push")),
    "push_kit": Benchmark(5, ("push_three_web", "push_kit_release", "push_kit_cost")),
    "dockerfile": Benchmark(2, ("dockerfile_build", "dockerfile_disk", "dockerfile_disk_all", "dockerfile_change")),
    "dockerfile_push": Benchmark(5, ("dockerfile_push_new", "dockerfile_push_change")),
    "compose": Benchmark(2, ("compose_shared_build",)),
    "compose_rehearsal": Benchmark(3, ("compose_rehearsal",)),
    "compose_push": Benchmark(5, ("compose_push", "compose_push_answer")),
    "dashboard": Benchmark(3, ("overview_paint", "overview_transfer", "open_pages_p99")),
    "dashboard_pages": Benchmark(7, ("pages_100_apps", "pages_100_apps_changing")),
    "hostile_deployer": Benchmark(12, ("hostile_deployer_p99",)),
    "largest_inputs": Benchmark(3, ("largest_inputs_p99", "largest_inputs_memory")),
    "cold_start": Benchmark(5, ("pg_cold_start",)),
    "databases": Benchmark(5, ("pg_failover_crash", "pg_failover_power", "resource_add")),
    "node_loss": Benchmark(3, ("node_loss_order", "valkey_failover")),
    "fork": Benchmark(4, ("fork_xfs", "fork_disk_xfs", "fork_ext4")),
    "pg_import": Benchmark(3, ("pg_import", "pg_import_uncompressed")),
    "restore": Benchmark(3, ("restore_first_write",)),
    "restore_drill": Benchmark(1, ("drill_database", "drill_memory", "drill_disk")),
    "pgbench": Benchmark(40, ("pgbench_url", "pgbench_select")),
    # Run last, because hypervisors throttle a virtual machine for a while after heavy CPU use.
    "noisy_neighbours": Benchmark(3, ("noisy_neighbours_p99", "noisy_neighbours_host_p99", *_NEIGHBOUR_ROWS)),
}


def enter_mount_namespace() -> None:
    """Re-execute in a private mount namespace without the hybrid cgroup v2 mount, which crun rejects."""
    if os.environ.get("HOSTD_BENCH_MOUNTS") == "private":
        return
    os.environ["HOSTD_BENCH_MOUNTS"] = "private"
    os.execvp(UNSHARE_COMMAND[0], [*UNSHARE_COMMAND, sys.executable, "-m", "bench.main", *sys.argv[1:]])


def run_benchmark(name: str, result_path: Path) -> int:
    """Run one benchmark in this process, write its rows to `result_path` and return the exit status."""
    for signum in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signum, on_signal)
    benchmark = BENCHMARKS[name]
    if benchmark.needs_mount_namespace:
        enter_mount_namespace()
    try:
        rows: list[Row] = import_module(f"bench.{name}").measure(benchmark.rounds)
    except Exception:
        if is_interrupted():  # the interrupt probably caused the failure
            return 130
        raise
    result_path.write_bytes(msgspec.json.encode(rows))
    return 0


def run_in_subprocess(name: str, directory: Path) -> list[Row]:
    """Run a benchmark in a subprocess and return its rows.

    Raises:
        KeyboardInterrupt: The run was interrupted, and the benchmark has cleaned up.
        RuntimeError: The benchmark failed or leaked resources.
    """
    result_path = directory / f"{name}.json"
    command = [sys.executable, "-m", "bench.main", "--benchmark", name, "--result", str(result_path)]
    with (directory / f"{name}.log").open("wb") as log:
        process = subprocess.Popen(command, cwd=ROOT, start_new_session=True, stdin=subprocess.DEVNULL, stderr=log)
    try:
        process.wait()
    except KeyboardInterrupt:
        for signum in (signal.SIGINT, signal.SIGTERM):
            signal.signal(signum, signal.SIG_IGN)  # a second signal must not abort the cleanup
        print(f"\nbench: cleaning up after {name} (this may take a moment)", file=sys.stderr)
        process.send_signal(signal.SIGINT)
        process.wait(CLEANUP_TIMEOUT_S)
        check_no_leaks(process.pid)
        raise
    check_no_leaks(process.pid)
    if process.returncode:
        tail = (directory / f"{name}.log").read_text(errors="replace")[-4000:]
        raise RuntimeError(f"{name} failed with exit status {process.returncode}:\n{tail}")
    return msgspec.json.decode(result_path.read_bytes(), type=list[Row])


def find_leaks(pid: int) -> list[str]:
    """Return the remaining cgroups, namespaces, processes and directories that are named after `pid`."""
    prefixes = (f"hostd-bench-{pid}", f"hostd-bench-lower-bound-{pid}", f"hostd_test_{pid}_", f"hostd-e2e-{pid}")
    leaks = []
    for directory, pattern in (("/sys/fs/cgroup", "*"), ("/sys/fs/cgroup", "*/*"), ("/run/netns", "*"), ("/run", "*")):
        leaks += [str(path) for path in Path(directory).glob(pattern) if path.name.startswith(prefixes)]
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            cmdline = (entry / "cmdline").read_bytes().decode(errors="replace")
        except OSError:
            continue
        if any(prefix in cmdline for prefix in prefixes):
            leaks.append(f"process {entry.name}: {cmdline[:100].replace(chr(0), ' ')}")
    return sorted(set(leaks))


def check_no_leaks(pid: int) -> None:
    if leaks := find_leaks(pid):
        raise RuntimeError("the benchmark leaked resources:\n" + "\n".join(leaks))


def parse_args(argv: list[str]) -> argparse.Namespace:
    choices = " ".join(
        name if spec.rows == (name,) else f"{name} ({' '.join(spec.rows)})" for name, spec in BENCHMARKS.items()
    )
    parser = argparse.ArgumentParser(
        prog="bench/run", description="Run the benchmarks and compare hostd with its baselines."
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"benchmarks or rows to run (default: all): {choices}")
    parser.add_argument("--benchmark", choices=BENCHMARKS, help=argparse.SUPPRESS)
    parser.add_argument("--result", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args(argv)
    if unknown := set(args.names) - {name for module, spec in BENCHMARKS.items() for name in (module, *spec.rows)}:
        parser.error(f"unknown benchmark {min(unknown)!r}; choose from: {choices}")
    return args


def main() -> int:
    args = parse_args(sys.argv[1:])
    if os.geteuid() != 0:
        print("bench: root is required to create namespaces and cgroups. Run: sudo bench/run", file=sys.stderr)
        return 1
    if args.benchmark:
        return run_benchmark(args.benchmark, args.result)
    for signum in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signum, signal.default_int_handler)
    selected_benchmarks = [
        benchmark
        for benchmark, spec in BENCHMARKS.items()
        if not args.names or {benchmark, *spec.rows} & set(args.names)
    ]
    rows: list[Row] = []
    failed_benchmarks: list[str] = []
    with tempfile.TemporaryDirectory(prefix="hostd-bench-") as name:
        for benchmark in selected_benchmarks:
            try:
                print(f"bench: {benchmark} …", file=sys.stderr, flush=True)
                started_s = time.monotonic()
                rows += run_in_subprocess(benchmark, Path(name))
                save_results(rows)  # so that an interruption loses only the current benchmark
                print(f"bench: {benchmark} took {time.monotonic() - started_s:.0f} s", file=sys.stderr, flush=True)
            except KeyboardInterrupt:
                return 130
            except (RuntimeError, subprocess.TimeoutExpired) as error:
                print(f"bench: {error}", file=sys.stderr)
                failed_benchmarks.append(benchmark)
    print(format_table(rows))
    print(f"\nSaved the results to {RESULTS_PATH.relative_to(ROOT)}. See bench/README.md for what they mean.")
    print("Run `bench/run --report` to update docs/benchmarks.md.")
    if failed_benchmarks:
        print(f"bench: these benchmarks failed: {' '.join(failed_benchmarks)}", file=sys.stderr)
    return 1 if failed_benchmarks else 0


if __name__ == "__main__":
    sys.exit(main())
