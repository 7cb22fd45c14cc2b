"""Tests for the mount plan: its steps, their order and the targets that it rejects."""

from pathlib import Path
from typing import Any

import pytest

from rootfs import mounts
from rootfs.errors import NameInvalid
from rootfs.mounts import (
    MS_BIND,
    MS_NODEV,
    MS_NOEXEC,
    MS_NOSUID,
    MS_RDONLY,
    MS_REC,
    MS_REMOUNT,
    MS_STRICTATIME,
    Bind,
    KernelPaths,
    PlanStep,
    plan,
)

KERNEL_PATHS = KernelPaths(
    masked_files=("/proc/kcore",), masked_dirs=("/sys/firmware",), read_only=("/proc/sys",), has_mqueue=True
)


def build_plan(*binds: Bind, lower: tuple[str, ...] = ("/l/base", "/l/top")) -> list[PlanStep]:
    return plan(
        lower=[Path(path) for path in lower],
        upper=Path("/j/upper"),
        work=Path("/j/work"),
        kernel=KERNEL_PATHS,
        binds=binds,
    )


def test_root_overlay_is_mounted_first_and_lists_the_top_layer_first() -> None:
    kind, source, target, fstype, _, options = build_plan()[0]
    assert (kind, source, target, fstype) == ("mount", "overlay", "/", "overlay")
    assert options == "lowerdir=/l/top:/l/base,upperdir=/j/upper,workdir=/j/work,volatile"


def test_special_characters_in_overlay_paths_are_escaped() -> None:
    options = build_plan(lower=("/a:b,c\\d",))[0][5]
    assert isinstance(options, str)
    assert options.startswith("lowerdir=/a\\:b\\,c\\\\d,")


def test_too_many_layers_are_rejected_before_the_kernel_truncates_them() -> None:
    with pytest.raises(NameInvalid, match="layers"):
        build_plan(lower=tuple(f"/var/lib/hostd/layers/{i:064x}" for i in range(260)))


def test_proc_and_sys_are_mounted_before_their_paths_are_masked() -> None:
    masking_steps = ("mask", "cover")
    targets = [
        step[1 if step[0] in masking_steps else 2] if step[0] in ("mount", *masking_steps) else None
        for step in build_plan()
    ]
    assert targets.index("/proc") < targets.index("/proc/kcore")
    assert targets.index("/sys") < targets.index("/sys/firmware")


def test_no_host_path_is_mounted_unless_requested() -> None:
    sources = {step[1] for step in build_plan() if step[0] == "mount"}
    assert not {source for source in sources if str(source).startswith("/")}
    assert build_plan().index(("mknod", "/dev/null", 0o666, 1, 3)) < build_plan().index(("mask", "/proc/kcore"))


def test_read_only_paths_are_bound_onto_themselves_and_then_made_read_only() -> None:
    steps = [step for step in build_plan() if step[0] == "mount" and step[2] == "/proc/sys"]
    assert [step[1] for step in steps] == [None, None]
    flags = [step[4] for step in steps]
    assert isinstance(flags[1], int)
    assert flags[1] & MS_RDONLY


def test_bind_creates_its_target_and_is_nodev_nosuid() -> None:
    bind = Bind(source="/var/lib/x", target="/data", is_read_only=False)
    mkdir_step, mount_step, remount_step = build_plan(bind)[-3:]
    assert mkdir_step == ("mkdir", "/data", 0o755)
    assert mount_step == ("mount", "/var/lib/x", "/data", None, MS_BIND, None)
    assert remount_step[4] == mounts.MS_REMOUNT | MS_BIND | mounts.MS_NOSUID | mounts.MS_NODEV


def test_bind_mount_of_a_file_creates_a_file_as_its_mount_point() -> None:
    bind = Bind(source="/run/x.sock", target="/run/x.sock", is_read_only=True, is_file=True)
    assert build_plan(bind)[-3] == ("file", "/run/x.sock")
    flags = build_plan(bind)[-1][4]
    assert isinstance(flags, int)
    assert flags & MS_RDONLY


def test_outer_binds_come_before_inner_ones() -> None:
    inner = Bind(source="/i", target="/data/inner", is_read_only=False)
    outer = Bind(source="/o", target="/data", is_read_only=False)
    targets = [step[1] for step in build_plan(inner, outer) if step[0] == "mkdir"]
    assert targets.index("/data") < targets.index("/data/inner")


@pytest.mark.parametrize(
    "target",
    ["", "/", "data", "/a/../etc", "/a/./b", "//a", "/a/", "/proc/1", "/sys", "/dev/sda", "/.hostd/init", "/a\0b"],
)
def test_malformed_or_reserved_targets_are_rejected(target: str) -> None:
    with pytest.raises(NameInvalid):
        build_plan(Bind(source="/x", target=target, is_read_only=True))


def test_targets_that_only_share_a_prefix_with_reserved_paths_are_allowed() -> None:
    assert mounts.check_target("/processes/x") == "/processes/x"
    assert mounts.check_target("/devices") == "/devices"


def test_plan_has_a_link_to_init() -> None:
    assert any(mounts.INIT_PATH in step for step in build_plan())


def test_probe_finds_the_paths_to_protect_on_this_kernel() -> None:
    kernel = mounts.probe_kernel_paths()
    assert "/proc/sys" in kernel.read_only
    assert not set(kernel.masked_files) & set(kernel.masked_dirs)


RESTRICTED = MS_NOSUID | MS_NODEV | MS_NOEXEC


def plan_with(**options: Any) -> list[PlanStep]:
    return plan(lower=[Path("/l")], upper=Path("/u"), work=Path("/w"), kernel=KERNEL_PATHS, **options)


@pytest.mark.parametrize(
    ("cgroups", "cgroup_flags"),
    [
        ({}, {}),
        ({"": "/job"}, {"/sys/fs/cgroup": MS_BIND}),
        ({"cpu": "/job"}, {"/sys/fs/cgroup": MS_BIND | MS_REMOUNT, "/sys/fs/cgroup/cpu": MS_BIND}),
    ],
)
def test_every_mount_ends_up_restricted(cgroups: dict[str, str], cgroup_flags: dict[str, int]) -> None:
    steps = plan_with(cgroups=cgroups, binds=[Bind(source="/v", target="/data", is_read_only=False, flags=MS_NOEXEC)])
    assert {step[2]: step[4] for step in steps if step[0] == "mount"} == {
        "/": MS_NOSUID | MS_NODEV,
        **dict.fromkeys(("/proc", "/dev/shm", "/dev/mqueue"), RESTRICTED),
        "/dev": MS_NOSUID | MS_NOEXEC | MS_STRICTATIME,
        "/dev/pts": MS_NOSUID | MS_NOEXEC,
        "/sys": RESTRICTED | MS_RDONLY,
        "/proc/sys": RESTRICTED | MS_RDONLY | MS_REMOUNT | MS_BIND,
        "/data": RESTRICTED | MS_REMOUNT | MS_BIND,
        **{path: flags | RESTRICTED | MS_RDONLY for path, flags in cgroup_flags.items()},
    }


def test_user_namespace_maps_host_paths_first_and_shifts_the_tty_group() -> None:
    steps = plan_with(uid_base=1000, idmaps=["/l"], attached=[("/fd", "/u", True)], shm_bytes=7)
    assert steps[:2] == [("idmap", "/l"), ("attach", "/fd", "/u", True)]
    assert {"gid=1005", "size=7"} <= {option for step in steps for option in str(step[-1]).split(",")}
    assert ("symlink", "/proc/self/fd/2", "/dev/stderr") in steps
    assert plan_with(idmaps=["/l"]) == plan_with()


def test_layers_are_passed_as_descriptors_if_their_paths_exceed_a_page() -> None:
    longest = "/" + "a" * (4095 - len(str(build_plan(lower=("/", "/top"))[0][5])))
    assert build_plan(lower=(longest, "/top"))[0][0] == "mount"
    top, base, overlay = build_plan(lower=(f"{longest}a", "/top"))[:3]
    assert (top[:2], base[:2]) == (("open", "/top"), ("open", f"{longest}a"))
    assert str(overlay[5]).startswith(f"lowerdir=/proc/self/fd/{top[2]}:/proc/self/fd/{base[2]},upperdir=")


def test_read_only_root_comes_last_and_keeps_tmp_writable() -> None:
    read_only = MS_REMOUNT | MS_BIND | MS_RDONLY | MS_NOSUID | MS_NODEV
    assert mounts.read_only_steps(["/", "/app", "/app"]) == [
        ("mkdir", "/app", 0o755),
        ("mount", None, "/app", None, MS_BIND | MS_REC, None),
        ("mount", None, "/app", None, read_only, None),
        ("mkdir", "/tmp", 0o1777),
        ("mount", None, "/tmp", None, MS_BIND | MS_REC, None),
        ("mount", None, "/", None, read_only, None),
    ]
    assert mounts.read_only_steps(["/a" * 512])
    for path in ("/proc", "/a" * 512 + "a"):
        with pytest.raises(NameInvalid):
            mounts.read_only_steps([path])


def test_images_are_mounted_read_only_after_the_root() -> None:
    steps = plan_with(images={"/run/one": [Path("/a")], "/run/two": [Path("/a"), Path("/b")]})
    root, bind, remount, overlay = [step for step in steps if step[0] == "mount"][:4]
    assert (root[2], bind[1:3], remount[2]) == ("/", ("/a", "/run/one"), "/run/one")
    assert remount[4] == MS_REMOUNT | MS_BIND | MS_RDONLY | MS_NOSUID | MS_NODEV
    assert overlay == ("mount", "overlay", "/run/two", "overlay", MS_RDONLY | MS_NODEV | MS_NOSUID, "lowerdir=/b:/a")
    for count in (1, 2):
        with pytest.raises(NameInvalid):
            plan_with(images={"/run/../proc": [Path("/a")] * count})


def test_root_and_images_with_many_layers_each_get_their_own_descriptors() -> None:
    layers = {target: [Path(f"/layers{target}/{i:064x}") for i in range(127)] for target in ("/", "/one", "/two")}
    images = {target: paths for target, paths in layers.items() if target != "/"}
    steps = plan(lower=layers["/"], upper=Path("/u"), work=Path("/w"), kernel=KERNEL_PATHS, images=images)
    paths_by_name = {f"/proc/self/fd/{step[2]}": step[1] for step in steps[: 3 * 127] if step[0] == "open"}
    for target, paths in layers.items():
        (options,) = [str(step[5]) for step in steps if step[:3] == ("mount", "overlay", target)]
        names = options.partition(",")[0].removeprefix("lowerdir=").split(":")
        assert [paths_by_name[name] for name in reversed(names)] == list(map(str, paths))
