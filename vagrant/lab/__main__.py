"""Run a cluster in namespaces and inject faults: `python -m vagrant.lab COMMAND`. Needs root."""

from __future__ import annotations

import argparse
import os
import sys

from discovery.kit.cli import print_table
from discovery.types import StoreStatus
from discovery.wire.errors import ServiceError
from hostd.types.cluster import HostStatus
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

COMMANDS_HELP = """
  up N                    start a cluster of N machines
  status                  show the state of each machine, its hostd and its store
  shell A [COMMAND...]    open a shell on machine A, or run one command
  kill A                  send SIGKILL to hostd, which is then restarted automatically
  power-off A...|all      cut the power: kill all processes at once and keep the disks
  power-on A...|all       boot again
  cut A B                 drop all packets between two machines; with `one-way`, only those from A to B
  cut-store A             drop only the store's packets to and from a machine
  freeze A, thaw A        stop and resume every process of a machine
  fill-disk A             use up all free space on a machine's disk
  free-disk A             undo fill-disk
  clock A SECONDS         shift a machine's wall clock; 0 corrects it (the first use reboots the machine)
  change-address A        reboot with another IP address
  rebuild A               replace a machine with a fresh one of the same name
  heal                    stop dropping packets
  down                    remove the lab
"""


def bring_up(lab: Lab, node_count: int) -> None:
    """Power on the existing machines, and add nodes until there are `node_count`."""
    if not lab.directory.exists():
        lab.open()
    for machine in lab.machines():
        if not machine.pid:
            machine.power_on()
    while len(lab.machines()) < node_count:
        lab.add_node()


def show_status(lab: Lab) -> None:
    print_table(("MACHINE", "ADDRESS", "HOSTD", "STORE"), [_status_row(machine) for machine in lab.machines()])


def _status_row(machine: Machine) -> tuple[str, str, str, str]:
    states = ["off", "-"]
    if machine.pid:
        states = ["unreachable", "unreachable"]
        try:
            states[0] = f"{machine.request('api/hostd.sock', '/status', HostStatus).running_job_count} jobs"
            store_status = machine.request("discovery/discovery.sock", "/status", StoreStatus)
            leader = store_status.leader_id or "unknown"
            states[1] = f"{store_status.role}, revision {store_status.revision}, leader {leader}"
        except ServiceError:
            pass
    return machine.name, machine.address, states[0], states[1]


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m vagrant.lab", description=COMMANDS_HELP, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("command")
    parser.add_argument("operands", nargs=argparse.REMAINDER)
    arguments = parser.parse_args()
    lab, operands = Lab(memory_bytes=int(os.environ.get("LAB_MEMORY_MIB", "2048")) * 2**20), arguments.operands
    all_machines = lab.machines() if operands == ["all"] else None
    match arguments.command, operands:
        case "up", [count]:
            bring_up(lab, int(count))
            show_status(lab)
        case "status", []:
            show_status(lab)
        case "shell", [name, *command]:
            return lab[name].shell(*command)
        case "kill", [name]:
            return lab[name].shell("sh", "-c", "kill -9 $(cat /run/hostd/hostd.pid)")
        case "power-off", [_, *_]:
            cut_power(all_machines or [lab[name] for name in operands])
        case "power-on", [_, *_]:
            for machine in all_machines or [lab[name] for name in operands]:
                if not machine.pid:
                    machine.power_on()
        case "cut", [sender, receiver]:
            lab.cut(sender, receiver)
        case "cut", [sender, receiver, "one-way"]:
            lab.cut(sender, receiver, is_one_way=True)
        case "cut-store", [name]:
            lab.cut_store(name)
        case (("freeze" | "thaw" | "fill-disk" | "free-disk" | "change-address") as fault, [name]):
            getattr(lab[name], fault.replace("-", "_"))()
        case "clock", [name, offset_s]:
            lab[name].set_clock_offset(int(offset_s))
        case "rebuild", [name]:
            lab.rebuild(name)
        case "heal", []:
            lab.heal()
        case "down", []:
            lab.close()
        case _:
            parser.error("unknown command or wrong arguments; see --help")
    return 0


if __name__ == "__main__":
    sys.exit(main())
