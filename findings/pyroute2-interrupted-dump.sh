#!/usr/bin/env bash
# pyroute2 0.9: a dump that the kernel marks as interrupted is returned as if it were complete.
#
# If links are added or removed during a dump, Linux sets NLM_F_DUMP_INTR on the reply. Entries may be missing, and the
# caller should retry. pyroute2 0.8.1 raises NetlinkDumpInterrupted in this case. Release 0.9.7 still documents the
# exception and catches it in IPRoute.poll, but never raises it. Code that relies on the exception gets the list without
# an error. The flag is visible only in the message headers.
#
# Requires root (to create a network namespace) and python3 with venv. The flag is described in the kernel's
# Documentation/userspace-api/netlink/intro.rst, "Dump consistency".
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d)
trap 'rm -rf "$workdir"' EXIT
python3 -m venv "$workdir/venv"
for release in 0.8.1 0.9.7; do
    "$workdir/venv/bin/pip" install -q --disable-pip-version-check --target "$workdir/$release" "pyroute2==$release"
done

cat >"$workdir/dumps.py" <<'END'
import os, sys, threading
from pyroute2 import IPRoute
from pyroute2.netlink.exceptions import NetlinkDumpInterrupted

INTERRUPTED = 0x10  # NLM_F_DUMP_INTR, linux/netlink.h
stop = threading.Event()


def churn_links():
    with IPRoute() as route:
        while not stop.is_set():
            route.link("add", ifname="short", kind="bridge")
            route.link("del", index=route.link_lookup(ifname="short")[0])


marked_count = raised_count = 0
with IPRoute() as route:
    for number in range(200):  # enough links for a multipart reply
        route.link("add", ifname=f"long{number}", kind="bridge")
    thread = threading.Thread(target=churn_links)
    thread.start()
    for _ in range(40):
        try:
            links = list(route.link("dump"))
            marked_count += any(link["header"]["flags"] & INTERRUPTED for link in links)
        except NetlinkDumpInterrupted:
            raised_count += 1
    stop.set()
    thread.join()
print("raised" if raised_count else "silent", "marked" if marked_count else "unmarked")
END

for release in 0.8.1 0.9.7; do
    output=$(PYTHONPATH="$workdir/$release" unshare --net "$workdir/venv/bin/python" "$workdir/dumps.py")
    echo "pyroute2 $release: $output"
    declare "output_${release//./_}=$output"
done
[[ "$output_0_8_1" = raised* ]] && [ "$output_0_9_7" = "silent marked" ] || { echo "the behavior no longer reproduces" >&2; exit 1; }
