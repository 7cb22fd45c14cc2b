"""Offer package updates to the nodes of a lab, and follow a patch run."""

from __future__ import annotations

import json

from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

SETUP_SCRIPT = r"""
printf '#!/bin/sh\nsync -f /var/lib/hostd\ntouch /run/lab-reboot\n' >/usr/local/sbin/reboot
chmod 755 /usr/local/sbin/reboot
rm -f /usr/sbin/reboot /etc/apt/sources.list.d/*
echo 'deb [trusted=yes] copy:/srv/archive ./' >/etc/apt/sources.list
apt-get update
apt-get install -y lab-package
echo edited >/etc/lab-package.conf
"""
PUBLISH_SCRIPT = r"""
mkdir -p /srv/archive /tmp/package/DEBIAN /tmp/package/etc
cd /tmp/package
printf 'Package: lab-package\nVersion: %s\nArchitecture: all\nMaintainer: Lab\nDescription: test\n' "$1" >DEBIAN/control
echo /etc/lab-package.conf >DEBIAN/conffiles
printf '#!/bin/sh\n[ ! -e /run/interrupt ] || { rm /run/interrupt; kill -9 $PPID; }\n' >DEBIAN/postinst
chmod 755 DEBIAN/postinst
echo "$1" >etc/lab-package.conf
echo '[ -z "$2" ] || touch /run/reboot-required' >>DEBIAN/postinst
cd /srv/archive
dpkg-deb --build /tmp/package lab.deb
digest() { sha256sum "$1" | cut -d ' ' -f 1; }
dpkg-deb --field lab.deb >Packages
printf 'Filename: ./lab.deb\nSize: %s\nSHA256: %s\n' "$(stat -c %s lab.deb)" "$(digest lab.deb)" >>Packages
printf 'Suite: lab-security\nDate: %s\nSHA256:\n' "$(date -Ru)" >Release
echo " $(digest Packages) $(stat -c %s Packages) Packages" >>Release
"""


def publish(lab: Lab, version: str) -> None:
    for machine in lab.machines():
        machine.run("sh", "-ec", PUBLISH_SCRIPT, "sh", version)


def installed(machine: Machine) -> str:
    return machine.run("dpkg-query", "--show", "--showformat=${Version} ${db:Status-Status}", "lab-package")


def node_states(machine: Machine) -> list[str]:
    return [row["state"] for row in json.loads(machine.run("hostd", "nodes", "--json"))]


def power_off_on_request(machine: Machine) -> None:
    try:
        wait_until(f"{machine.name} reboots", (machine.root / "run/lab-reboot").exists, 900)
    finally:
        print(machine.try_run("tail", "-n", "40", "/var/lib/hostd/patch.log").text)
    cut_power([machine])
