#!/bin/sh
# PostgreSQL's archive_command. Usage, in the data directory: archive.sh SEGMENT_PATH PGBACKREST_COMMAND...
#
# After a failover, a member can hold its own version of the last segment of an earlier timeline, while another member
# has archived a different one. pgBackRest refuses it, and PostgreSQL would retry forever and archive nothing else.
# Recovery reads that position from the next timeline, so the segment can be skipped. On the current timeline, the same
# error means that another server writes to this repository, and it remains an error.
#
# Patroni runs this command too, with an absolute path, for every pending segment before a crash recovery or a rewind.
# An unreachable repository would keep the server down for one timeout per segment, so Patroni's calls fail at once for
# a minute after a failure. If that leaves a gap in the archive, the primary detects it and takes a new backup.
# The same applies to a server that is stopping. `hostd down` also stops the route to the repository, and the server
# would retry until it is killed. Its segments stay pending, and are archived when it next runs as the primary.
duplicate_status=45
failure_file=${TMPDIR:-/tmp}/archive-failed
segment_path=$1
shift
case $segment_path in /*) fails_fast=true ;; *) fails_fast=false ;; esac
grep -qsx stopping postmaster.pid && fails_fast=true
if $fails_fast && [ -n "$(find "$failure_file" -mmin -1 2>/dev/null)" ]; then
    exit 1
fi
"$@" archive-push "$segment_path" && exit 0
status=$?
if [ "$status" != "$duplicate_status" ]; then
    $fails_fast && touch "$failure_file"
    exit "$status"
fi
segment_timeline=$(basename "$segment_path" | cut -c 1-8)
for history_path in pg_wal/*.history; do
    [ -e "$history_path" ] && [ $((0x$(basename "$history_path" .history))) -gt $((0x$segment_timeline)) ] && exit 0
done
exit "$status"
