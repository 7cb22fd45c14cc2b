"""The lab's simulated faults behave like real ones: power cuts, network cuts, freezes, full disks and clock shifts."""

from __future__ import annotations

from contextlib import suppress

import pytest

from discovery import clock
from discovery.wire.errors import ServiceError
from hostd.types.cluster import HostStatus
from hostd.types.jobs import Job
from tests.lab.snapshots import is_serving
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(900)]


def test_node_and_apps_restart_after_power_cut(node: Machine) -> None:
    wait_until("the app serves", lambda: is_serving(node))
    status_before = node.request("api/hostd.sock", "/status", HostStatus)
    node.run("sh", "-c", "echo 1 >synced; sync synced; echo 2 >lost")
    cut_power([node])
    assert not node.pid
    node.power_on()
    assert node.run("ls").split() == ["hello", "synced"]
    wait_until("the app serves again", lambda: is_serving(node), 60)

    def all_jobs_run() -> bool:
        return (
            node.request("api/hostd.sock", "/status", HostStatus).running_job_count == status_before.running_job_count
        )

    wait_until("all jobs have restarted", all_jobs_run, 60)


def test_cut_link_drops_packets_until_healed(lab: Lab, node: Machine) -> None:
    other_machine = lab.add(is_empty=True)
    assert other_machine.try_run("sh", "-c", "command -v hostd; find /opt/hostd /var/cache/hostd -mindepth 1").out == ""

    def can_reach(machine: Machine, address: str) -> bool:
        return machine.try_run("curl", "-s", "-m", "1", f"http://{address}").status == 0

    wait_until("machines reach each other", lambda: can_reach(other_machine, node.address))
    lab.cut(node.name, other_machine.name, is_one_way=True)  # drops the responses
    assert not can_reach(other_machine, node.address)
    lab.heal()
    assert can_reach(other_machine, node.address)
    lab.cut(node.name, other_machine.name)
    assert not can_reach(other_machine, node.address)
    lab.heal()
    assert can_reach(other_machine, node.address)


def test_freeze_full_disk_and_clock_offset_take_effect_and_can_be_undone(node: Machine) -> None:
    wait_until("the app serves", lambda: is_serving(node), 60)
    node.freeze()
    with pytest.raises(ServiceError):
        node.request("api/hostd.sock", "/status", HostStatus)
    node.thaw()
    node.request("api/hostd.sock", "/status", HostStatus)

    node.fill_disk()
    assert node.try_run("dd", "if=/dev/zero", "of=probe", "bs=1M", "count=8", "conv=fsync").status != 0
    node.free_disk()
    node.run("dd", "if=/dev/zero", "of=probe", "bs=1M", "count=8", "conv=fsync")

    def controller_offset_s() -> float:
        jobs = node.request("api/hostd.sock", "/jobs", list[Job])
        job_id = next((job.spec.id for job in jobs if job.is_up and job.spec.id.startswith("controller")), "none")
        return float(node.run("hostd", "exec", job_id, "--", "date", "+%s")) - clock.now_s()

    node.install_clock()
    for offset_s in (7200, 0):
        node.set_clock_offset(offset_s)
        assert abs(float(node.run("date", "+%s")) - clock.now_s() - offset_s) < 60

        def is_controller_clock_shifted(offset_s: int = offset_s) -> bool:
            with suppress(ServiceError):
                return abs(controller_offset_s() - offset_s) < 60
            return False

        wait_until("the controller has the same clock", is_controller_clock_shifted, 90)
