"""Fuzz one parser: `python -m tests.fuzz TARGET --seconds 600`."""

from __future__ import annotations

import argparse
import importlib
import importlib.util
import os
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.fuzz.harness import FUZZ_DIR, FuzzSession, FuzzTarget, replay, search, search_by_coverage

TARGETS = {
    "layers": "images:LayerTarFuzzer",
    "archives": "images:ImageArchiveFuzzer",
    "documents": "images:OciDocumentFuzzer",
    "specs": "host_api:JobSpecFuzzer",
    "frames": "host_api:AttachFrameFuzzer",
    "spawner": "spawner:SpawnerMessageFuzzer",
    "plans": "plans:PlanFuzzer",
    "dns": "store:DnsQueryFuzzer",
    "etcd": "store:EtcdRequestFuzzer",
    "services": "store:ServiceDocumentFuzzer",
    "store-files": "store:StoreFileFuzzer",
    "peers": "protocols:PeerMessageFuzzer",
    "streams": "protocols:JsonStreamFuzzer",
}
INSTRUMENTED_PACKAGES = {
    "layers": ("rootfs", "tarfile"),
    "archives": ("rootfs", "tarfile"),
    "documents": ("rootfs",),
    "specs": ("hostd", "rootfs"),
    "frames": ("discovery.wire",),
    "dns": ("discovery", "dns"),
    "etcd": ("discovery",),
    "services": ("discovery",),
    "store-files": ("discovery",),
    "peers": ("discovery",),
    "streams": ("discovery",),
}
"""The packages to instrument for coverage. They must be known before the target is imported."""
_SANDBOXED_ENV_VAR = "HOSTD_FUZZ_SANDBOXED"


def load_target(name: str) -> FuzzTarget:
    module, _, class_name = TARGETS[name].partition(":")
    target: FuzzTarget = getattr(importlib.import_module(f"tests.fuzz.{module}"), class_name)()
    return target


def enter_sandbox(findings_dir: Path) -> None:
    """Re-execute in new namespaces with a read-only root filesystem, because the target runs as root."""
    if os.environ.get(_SANDBOXED_ENV_VAR):
        return
    subprocess.run([sys.executable, "-m", "hostd.runtime.spawner.native"], check=True)  # while the root is writable
    findings_dir.mkdir(parents=True, exist_ok=True)
    script = f"""
        set -e
        mount --make-rprivate /
        mount --bind {shlex.quote(str(findings_dir))} {shlex.quote(str(findings_dir))}
        ip link set lo up
        mount -t tmpfs tmpfs /run
        mount -t tmpfs tmpfs /dev/shm
        for path in / /sys /sys/fs/cgroup /sys/fs/cgroup/*; do
            if mountpoint -q "$path"; then mount -o remount,bind,ro "$path"; fi
        done
        exec "$@"
    """
    command = ["unshare", "-m", "-u", "-i", "-n", "-p", "-f", "--kill-child", "--mount-proc", "sh", "-c", script, "sh"]
    os.execvpe(
        "unshare", [*command, sys.executable, "-m", "tests.fuzz", *sys.argv[1:]], os.environ | {_SANDBOXED_ENV_VAR: "1"}
    )


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument("target", choices=sorted(TARGETS))
    parser.add_argument("--seconds", type=float, default=600.0)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--findings", type=Path, default=FUZZ_DIR / "findings")
    parser.add_argument("--replay", action="store_true", help="run only the seeds and the saved corpus")
    parser.add_argument("--input", type=Path, help="run only this input file")
    parser.add_argument("--no-coverage", action="store_true", help="do not use atheris even if it is installed")
    args = parser.parse_args()
    if args.target == "spawner":
        enter_sandbox(args.findings.absolute())
    has_coverage = importlib.util.find_spec("atheris") and not args.no_coverage and args.target in INSTRUMENTED_PACKAGES
    if has_coverage and not (args.replay or args.input):
        import atheris

        with atheris.instrument_imports(include=list(INSTRUMENTED_PACKAGES[args.target])):
            target = load_target(args.target)
    else:
        target = load_target(args.target)
    target.open()
    try:
        if args.input:
            print(target.run(args.input.read_bytes()))
            return 0
        if args.replay:
            print(f"{args.target}: {replay(args.target, target)} inputs, no findings")
            return 0
        session = FuzzSession(args.target, target, args.findings)
        if has_coverage:
            search_by_coverage(session, args.seconds, args.seed, Path(tempfile.mkdtemp(prefix="fuzz-corpus-")))
        search(session, args.seconds, args.seed)
        print(f"{args.target}: {session.report()}")
        return 1 if session.findings else 0
    finally:
        target.close()


if __name__ == "__main__":
    sys.exit(main())
