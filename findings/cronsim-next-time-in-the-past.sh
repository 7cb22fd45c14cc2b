#!/usr/bin/env bash
# cronsim: during the repeated hour at the end of daylight saving time, the "next" time can be in the past.
#
# For a schedule with a fixed hour and minute, cronsim counts in wall-clock time like Debian's cron. It ignores which
# of the two repeated hours it started in. Observed with cronsim 2.9: from 2027-10-31 02:15+01:00 in Berlin, the next
# time for "30 2 * * *" is 02:30+02:00, which is 45 minutes earlier. Python still compares it as later, because both
# datetimes have the same tzinfo. A scheduler that iterates from the current time therefore runs the job twice.
#
# Workaround: compare timestamps and skip times that have passed.
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d)
trap 'rm -rf "$workdir"' EXIT
python3 -m venv "$workdir"
"$workdir/bin/pip" install -q cronsim==2.9 tzdata==2025.2
"$workdir/bin/python" - <<'PYTHON'
from datetime import datetime
from zoneinfo import ZoneInfo

from cronsim import CronSim

now = datetime(2027, 10, 31, 2, 15, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
next_time = next(CronSim("30 2 * * *", now))
minutes = (next_time.timestamp() - now.timestamp()) / 60
print(f"next time after {now}: {next_time} ({minutes:+.0f} minutes); compares as later: {next_time > now}")
assert (minutes, next_time > now) == (-45, True), "the behavior no longer reproduces"
PYTHON
