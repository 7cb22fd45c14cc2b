#!/usr/bin/env bash
# pyroute2 0.9: with two concurrent dumps on one AsyncIPRoute, the second fails with EBUSY.
#
# Concurrent requests that get or change a single object work. However, Linux allows only one dump at a time on a
# netlink socket, even for different object types. It rejects a second dump until the first has been read completely
# (netlink_dump_start in net/netlink/af_netlink.c). The second caller gets "(16, 'Device or resource busy')".
#
# Workaround: run dumps sequentially, or use a second AsyncIPRoute.
#
# Requires root (to create a network namespace) and python3 with venv.
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d)
trap 'rm -rf "$workdir"' EXIT
python3 -m venv "$workdir/venv"
"$workdir/venv/bin/pip" install -q --disable-pip-version-check "pyroute2==0.9.7"

cat >"$workdir/dumps.py" <<'END'
import asyncio

from pyroute2 import AsyncIPRoute


async def count(dump):
    return len([entry async for entry in await dump("dump")])


async def main():
    async with AsyncIPRoute() as route, AsyncIPRoute() as second_route:
        await route.link("add", ifname="one", kind="bridge")
        for label, other_route in (("one socket:", route), ("two sockets:", second_route)):
            _, result = await asyncio.gather(count(route.link), count(other_route.addr), return_exceptions=True)
            print(label, result)


asyncio.run(main())
END

output=$(unshare --net "$workdir/venv/bin/python" "$workdir/dumps.py")
echo "$output"
grep -q "^one socket: (16," <<<"$output" && grep -q "^two sockets: [0-9]" <<<"$output" ||
    { echo "the behavior no longer reproduces" >&2; exit 1; }
