"""Run tests in a Debian virtual machine with its own kernel, systemd and cgroup v2: `make test-vm`.

Usage: python -m tests.vm [--arch NAME] [--part NAME] [options] [--shell COMMAND | pytest arguments...]

The VM is emulated in software, so it needs no KVM and runs about ten times slower than the host. Its root disk is built
with mmdebstrap from the host's Debian sources, and cached. A second disk holds the checkout, its virtual environment
and the images. The VM has no network and cannot modify host files. It compiles the platform's C programs itself.

For a foreign architecture, Debian packages are only extracted, because their installation scripts cannot run on the
host. Such a run therefore covers neither `make up` nor the image builder.

Needs root and an image cache (`make images`). Exits with pytest's status, or with 70 if the VM itself failed.
"""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import hashlib
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from importlib import metadata
from pathlib import Path

from rootfs.build import layer_tar, python_layers, recipes, sources
from rootfs.build.images import build_images
from rootfs.oci.documents import ARCHITECTURE as HOST_ARCH
from rootfs.oci.store import ImageStore
from tests.lab.temporary import remove_abandoned_labs, temporary_lab_dir
from tests.support.checkout import checkout_files
from tests.support.releases import release_file

ROOT = Path(__file__).parents[2]
VM_CACHE_DIR = Path("/var/cache/hostd/vm")
IMAGE_NAMES = ("base", "system")
EXIT_VM_ERROR = 70
TIMEOUT_MULTIPLIER_ENV = {"HOSTD_TEST_TIMEOUT_MULTIPLIER": "3"}
"""Extend the tests' deadlines, because every instruction is emulated."""
NETWORK_AND_MOUNT_TESTS = (
    "tests/netns",
    "tests/rootfs/test_mounts.py",
    "tests/rootfs/layers/test_unpack.py",
    "tests/rootfs/layers/test_cache.py",
)
KERNEL_TESTS = ("tests/hostd", *NETWORK_AND_MOUNT_TESTS)
"""Tests that depend on the kernel. Only those that need root are run. The others behave the same on any kernel."""
SKIPPED_BY_DEFAULT = {
    "tests/hostd/host/test_image_builder.py": "downloads packages, and the VM has no network",
    "tests/hostd/test_instant_backups.py": "downloads restic, and the VM has no network",
    "tests/hostd/test_volume_clones.py": "downloads restic, and the VM has no network",
    "tests/hostd/test_podman_differential.py": "the VM has no podman",
    "tests/hostd/test_fault_points.py": "starts 99 nodes and takes an hour; pass its path to run it",
    "tests/hostd/test_crash_recovery.py": "35 restarts take half an hour; pass its path to run it",
}
"""Tests that run only on request, with the reason."""
SYSTEMD_TESTS = "tests/vm/test_systemd.py"
SMALL_SERVER_TESTS = "tests/vm/test_small_server.py"
"""They install a release file, and need a machine of their own."""
MEMORY_MIB, SMALL_SERVER_MEMORY_MIB = 3072, 1024
TEST_PARTS = {
    "boot": (
        f"{SYSTEMD_TESTS}::test_unit_starts_hostd_and_waits_for_readiness",
        f"{SYSTEMD_TESTS}::test_job_has_its_limits_and_its_volume_and_serves_its_port",
    ),
    "isolation": (
        "tests/hostd/escape",
        "tests/hostd/test_default_job.py",
        "tests/hostd/runtime/security/test_idmap.py",
    ),
    "kernel": (
        "tests/hostd/runtime/spawner",
        "tests/hostd/runtime/cgroup",
        "tests/hostd/runtime/test_exec.py",
        "tests/hostd/runtime/network",
        "tests/hostd/runtime/security/test_seccomp.py",
        *NETWORK_AND_MOUNT_TESTS,
    ),
    "jobs": ("tests/hostd",),
    "systemd": (SYSTEMD_TESTS,),
    "install": (f"{SMALL_SERVER_TESTS}::test_release_installs",),
    "small-server": (SMALL_SERVER_TESTS,),
}
"""Subsets that can run separately, because the whole run takes three hours. `jobs` omits what other parts cover.

`boot` is the beginning of `systemd`, without the power cut. `install` is the beginning of `small-server`.
"""
QEMU_NICENESS = -10
"""A lab machine has four times the CPU weight of an ordinary process. Beside a few labs, QEMU would hardly run."""
QEMU_CLOCK_ARGS = ("-smp", "1", "-icount", "shift=1,sleep=on")
"""Advance the guest clock by 2 ns per instruction, so that load on the host cannot cause timeouts in the guest.

Use one CPU. With this clock, QEMU runs two CPUs alternately, at a tenth of the speed.
"""
MACHINE_BY_ARCH = {"amd64": "x86_64", "arm64": "aarch64"}
QEMU_CPU_ARGS = {"amd64": ("-cpu", "max,-erms,-fsrm"), "arm64": ("-machine", "virt", "-cpu", "cortex-a72")}
"""CPUs without the features that are slow to emulate: fast string instructions and pointer authentication."""
CONSOLE_BY_ARCH = {"amd64": "ttyS0", "arm64": "ttyAMA0"}
GUEST_PACKAGES = (
    "systemd systemd-sysv dbus udev kmod python3 python3-venv "
    "nftables iptables iproute2 tini zstd libseccomp2 golang-github-containers-common ca-certificates e2fsprogs "
    "git openssh-client openssl procps util-linux curl wireguard-tools wireguard-go mmdebstrap strace gcc libc6-dev "
    "musl-tools skopeo age xfsprogs btrfs-progs rsyslog rsyslog-gnutls"
).split()
ALTERNATIVES = {
    "usr/bin/awk": "mawk",
    **{f"usr/sbin/iptables{suffix}": "xtables-nft-multi" for suffix in ("", "-save", "-restore")},
}
"""Symlinks that the packages' installation scripts would create."""
ROOT_DISK_SIZE = "25G"
ROOT_OVERLAY_DIR = Path(__file__).with_name("disk")
"""Files that are copied over the root file system from mmdebstrap."""
TARGET_BY_UNIT = {"vm-payload.service": "local-fs.target", "vm-tests.service": "multi-user.target"}


class VmError(Exception):
    """The virtual machine could not be built or run."""


def cache_key() -> str:
    """Return a hash of the root disk's inputs."""
    overlay_files = [
        f"{path.relative_to(ROOT_OVERLAY_DIR)}\n{path.read_text()}"
        for path in sorted(ROOT_OVERLAY_DIR.rglob("*"))
        if path.is_file()
    ]
    text = "\n".join([*GUEST_PACKAGES, *overlay_files, sources.codename(), ROOT_DISK_SIZE])
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def install_debian(tree: Path, arch: str, packages: Sequence[str]) -> None:
    """Create a root file system with the host's Debian release."""
    suite = sources.codename()
    variant_args = ["--variant=minbase"]
    if arch != HOST_ARCH:
        merge_usr = 'for name in bin sbin lib; do mkdir -p "$1/usr/$name"; ln -s "usr/$name" "$1"; done'
        variant_args = ["--variant=extract", "--include=?priority(required)", f"--setup-hook={merge_usr}"]
    run_tool(
        "mmdebstrap", *variant_args, f"--architectures={arch}", "--mode=root", "--format=directory",
        '--aptopt=Acquire::Languages "none"', '--aptopt=APT::Install-Recommends "false"',
        *(f"--aptopt={line}" for line in sources.apt_options()),
        f"--include={','.join(packages)}", suite, str(tree),
        *(source.line() for source in sources.debian_sources(suite)),
    )  # fmt: skip
    if arch != HOST_ARCH:
        for name in ("passwd", "group"):
            shutil.copy(tree / f"usr/share/base-passwd/{name}.master", tree / "etc" / name)
        for name, target in ALTERNATIVES.items():
            (tree / name).symlink_to(target)
        for modules_dir in tree.glob("lib/modules/*"):
            run_tool("depmod", "--basedir", str(tree), modules_dir.name)
        run_tool(sys.executable, "-m", "compileall", "-q", str(tree / f"usr/lib/python{python_layers.PYTHON_VERSION}"))


def build_foreign_images(store_dir: Path, arch: str) -> None:
    """Create the images for a foreign architecture. Both contain only the packages of `base`."""
    store, all_recipes = ImageStore(store_dir), recipes.load()
    with tempfile.TemporaryDirectory(dir=store_dir.parent) as directory:
        tree, layer_file = Path(directory, "tree"), Path(directory, "layer")
        install_debian(tree, arch, all_recipes["base"].packages)
        layer = layer_tar.pack_tree(tree, layer_file)
        store.add_blob(layer_file)
    for name in IMAGE_NAMES:
        store.set_image(name, [layer], recipes.image_config(all_recipes, name))


def install_foreign_wheels(venv: Path, arch: str) -> None:
    """Replace the libraries that have extension modules with their builds for `arch`."""
    requirements = [
        f"{library.name}=={library.version}"
        for library in (*python_layers.deps(), metadata.distribution("hypothesis"))
        if any(file.suffix == ".so" for file in library.files or [])
    ]
    run_tool(
        sys.executable, "-m", "pip", "install", "--no-deps", "--only-binary=:all:", "--upgrade",
        *(f"--platform=manylinux_2_{minor}_{MACHINE_BY_ARCH[arch]}" for minor in range(17, 37)),
        f"--target={venv}/lib/python{python_layers.PYTHON_VERSION}/site-packages", *requirements,
    )  # fmt: skip


def build_root_disk(arch: str) -> Path:
    """Build the root disk, the kernel and any foreign images unless they are cached, and return their directory.

    Raises:
        VmError: mmdebstrap or mkfs failed. The message includes the end of its output.
    """
    cache_dir = VM_CACHE_DIR / arch / cache_key()
    if cache_dir.exists():
        return cache_dir
    print("vm: building the root disk, which takes two minutes", flush=True)
    with tempfile.TemporaryDirectory(dir=cache_dir.parent, prefix="new-") as name:
        directory, tree = Path(name), Path(name) / "tree"
        install_debian(tree, arch, [*GUEST_PACKAGES, f"linux-image-cloud-{arch}"])
        if arch != HOST_ARCH:
            build_foreign_images(directory / "images", arch)
        shutil.copytree(ROOT_OVERLAY_DIR, tree, dirs_exist_ok=True)
        for unit, target in TARGET_BY_UNIT.items():
            wants = tree / "etc/systemd/system" / f"{target}.wants"
            wants.mkdir(parents=True, exist_ok=True)
            (wants / unit).symlink_to(f"/etc/systemd/system/{unit}")
        shutil.copy(next(tree.glob("boot/vmlinuz-*")), directory / "vmlinuz")
        _create_disk(directory / "root.raw", tree, ROOT_DISK_SIZE)
        shutil.rmtree(tree)
        directory.rename(cache_dir)
        directory.mkdir()  # TemporaryDirectory expects to find the directory that was just renamed.
    return cache_dir


@contextlib.contextmanager
def lock_cache(cache_dir: Path) -> Iterator[None]:
    """Take the lock on an architecture's cache, and delete outdated disks and the leftovers of killed builds."""
    cache_dir.mkdir(parents=True, exist_ok=True)
    with (cache_dir / ".lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for entry in cache_dir.iterdir():
            if entry.is_dir() and entry.name != cache_key():
                shutil.rmtree(entry, ignore_errors=True)
        yield


def run_tool(*command: str) -> None:
    result = subprocess.run(command, capture_output=True, text=True)
    if result.returncode != 0:
        raise VmError(f"{command[0]}: {result.returncode}\n{(result.stdout + result.stderr)[-3000:]}")


def _create_disk(path: Path, tree: Path, size: str) -> None:
    run_tool("mkfs.ext4", "-q", "-F", "-E", "lazy_itable_init=1,root_owner=0:0", "-d", str(tree), str(path), size)


def create_payload_disk(directory: Path, arch: str, command: str, cuts_power: bool, release: Path | None) -> Path:
    """Create the disk that holds the checkout, its virtual environment, and either a release or the tests' images."""
    tree = directory / "payload"
    root = tree / "root"
    for name in checkout_files():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / name, root / name)
    # Compile the bytecode on the host. The emulated machine would otherwise spend most of its time compiling.
    run_tool(sys.executable, "-m", "compileall", "-q", "-j", "2", str(root))
    ignore = shutil.ignore_patterns("mypy", "mypy-*", "ruff*", "state", "npm", "libexec", "playwright", "botocore")
    shutil.copytree(ROOT / ".venv", root / ".venv", symlinks=True, ignore=ignore, copy_function=_link_or_copy)
    if release:
        _link_or_copy(str(release), str(tree / release.name))
    elif arch == HOST_ARCH:
        build_images(tree / "images", names=IMAGE_NAMES, progress=lambda text: None)
    else:
        shutil.copytree(build_root_disk(arch) / "images", tree / "images", copy_function=_link_or_copy)
        install_foreign_wheels(root / ".venv", arch)
    values = {
        "ROOT": str((ROOT / ".venv").resolve().parent),  # The environment's scripts contain this path.
        "COMMAND": command,
        "CUTS_POWER": "1" if cuts_power else "",
        "VM_RELEASE_FILE": f"/payload/{release.name}" if release else "",
        "HOSTD_TEST_IMAGE_STORE": "/payload/images",
        **TIMEOUT_MULTIPLIER_ENV,
    }
    (tree / "vm.env").write_text("".join(f"export {name}={shlex.quote(value)}\n" for name, value in values.items()))
    disk = directory / "payload.raw"
    _create_disk(disk, tree, "6G")
    return disk


def _link_or_copy(source: str, target: str) -> str:
    try:
        os.link(source, target)
    except OSError:  # another file system
        shutil.copy2(source, target)
    return target


def boot(directory: Path, arch: str, root_disk: Path, payload_disk: Path, memory_mib: int, monitor: str) -> int:
    """Run the VM until it powers off, print its console output, and return the exit status of its command.

    If the guest resets itself to simulate a power cut, it loses its page cache and is booted again. The virtual disks
    keep every write that reached them, so a missing device flush goes undetected.

    Raises:
        VmError: The VM stopped without reporting a status.
    """
    command = [
        "nice", "-n", str(QEMU_NICENESS), "setpriv", "--pdeathsig", "KILL",
        f"qemu-system-{MACHINE_BY_ARCH[arch]}", "-accel", "tcg,thread=single,tb-size=1536",
        *QEMU_CPU_ARGS[arch], *QEMU_CLOCK_ARGS,
        "-m", str(memory_mib), "-nodefaults", "-display", "none", "-no-reboot", "-serial", "stdio",
        *(["-monitor", f"unix:{monitor},server,nowait"] if monitor else []),
        "-kernel", str(directory / "vmlinuz"),
        "-append", f"root=/dev/nvme0n1 rootwait rw console={CONSOLE_BY_ARCH[arch]} mitigations=off quiet panic=-1 "
        "systemd.show_status=false systemd.getty_auto=0 systemd.condition-first-boot=false "
        "systemd.mask=rsyslog.service",  # the tests of log drains start their own
        # Debian's cloud kernels have the NVMe driver built in, so they need no initrd.
        "-drive", f"file={root_disk},format=qcow2,if=none,id=root,cache=unsafe", "-device", "nvme,drive=root,serial=0",
        "-drive", f"file={payload_disk},format=raw,if=virtio,cache=unsafe",
        "-device", "virtio-rng-pci",
    ]  # fmt: skip
    status = _run_vm(command)
    if status == _STATUS_POWER_CUT:
        status = _run_vm(command)
    if status is None or status == _STATUS_POWER_CUT:
        raise VmError("the virtual machine stopped without reporting an exit status")
    return status


_STATUS_POWER_CUT = -1


def _run_vm(command: list[str]) -> int | None:
    status = None
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True
    ) as vm:
        assert vm.stdout is not None
        try:
            # If the kernel groups processes by session, only the niceness of the session counts (sched(7)).
            with contextlib.suppress(OSError):
                Path(f"/proc/{vm.pid}/autogroup").write_text(str(QEMU_NICENESS))
            for raw in vm.stdout:
                line = raw.decode(errors="replace").rstrip()
                print(line, flush=True)
                if "vm-tests: simulating a power failure" in line:
                    status = _STATUS_POWER_CUT
                elif match := re.search(r"vm-tests: status (\d+)", line):
                    status = int(match[1])
        finally:
            vm.kill()
    return status


def pytest_args_for_part(part: str) -> list[str]:
    """Return the pytest arguments for a part, or for all parts but `small-server` if `part` is empty."""
    other_paths = [path for name, paths in TEST_PARTS.items() if name != part for path in paths]
    paths = TEST_PARTS[part] if part else (*KERNEL_TESTS, SYSTEMD_TESTS)
    ignored_paths = [*SKIPPED_BY_DEFAULT, *(other_paths if part == "jobs" else ())]
    return [*paths, "-m", "needs_root", *(f"--ignore={path}" for path in ignored_paths)]


def main() -> int:
    """Build the disks, run the tests in the VM, and return pytest's exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.vm", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--arch", default=HOST_ARCH, choices=MACHINE_BY_ARCH, help="the guest's architecture")
    parser.add_argument("--part", default="", choices=["", *TEST_PARTS], help="run only this part")
    parser.add_argument("--memory-mib", type=int, help="memory of the virtual machine")
    parser.add_argument("--monitor", default="", help="path of a socket for the QEMU monitor")
    parser.add_argument("--shell", default="", help="a shell command to run instead of pytest")
    arguments, pytest_args = parser.parse_known_args()
    pytest_command = (
        "python -m pytest -p no:cacheprovider -p tests.vm.live_report -v --durations=25 --color=no --timeout 1200 "
    )
    if not pytest_args and not arguments.shell:
        for path, reason in SKIPPED_BY_DEFAULT.items():
            print(f"vm: skipped: {path} ({reason})")
        print("vm: skipped: tests that do not need root, because they do not depend on the kernel", flush=True)
    selected_args = pytest_args or pytest_args_for_part(arguments.part)
    selected_paths = {arg.partition("::")[0] for arg in selected_args}  # not those that follow `--ignore=`
    cuts_power = not arguments.shell and SYSTEMD_TESTS in selected_args  # only if all tests of that file run
    if arguments.shell:
        needs_release = SMALL_SERVER_TESTS in arguments.shell  # The command names that file somewhere in its text.
    else:
        needs_release = SMALL_SERVER_TESTS in selected_paths
    release = release_file() if needs_release else None
    memory_mib = arguments.memory_mib or (SMALL_SERVER_MEMORY_MIB if release else MEMORY_MIB)
    first_boot_command = arguments.shell or pytest_command + shlex.join(selected_args)
    command = f"if [ $VM_TESTS_BOOT = 1 ]; then {first_boot_command}; else {pytest_command} {SYSTEMD_TESTS}; fi"
    try:
        with lock_cache(VM_CACHE_DIR / arguments.arch):
            directory = build_root_disk(arguments.arch)
        remove_abandoned_labs()  # This also deletes the disks of a run that was killed.
        with temporary_lab_dir() as name:
            root = Path(name) / "root.qcow2"
            run_tool(
                "qemu-img", "create", "-q", "-f", "qcow2", "-b", str(directory / "root.raw"), "-F", "raw", str(root)
            )
            disk = create_payload_disk(Path(name), arguments.arch, command, cuts_power, release)
            return boot(directory, arguments.arch, root, disk, memory_mib, arguments.monitor)
    except VmError as error:
        print(f"vm: {error}", file=sys.stderr)
        return EXIT_VM_ERROR


if __name__ == "__main__":
    sys.exit(main())
