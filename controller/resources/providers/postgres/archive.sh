#!/bin/sh
# PostgreSQL's archive_command. Usage, in the data directory: archive.sh SEGMENT_PATH PGBACKREST_COMMAND...
#
# After a failover, a member can hold its own version of the last segment of an earlier timeline, while another member
# has archived a different one. pgBackRest refuses it, and PostgreSQL would retry forever and archive nothing else.
# Recovery reads that position from the next timeline, so the segment can be skipped. On the current timeline, the same
# error means that another server writes to this repository, and it remains an error.
duplicate_status=45
segment_path=$1
shift
"$@" archive-push "$segment_path" && exit 0
status=$?
[ "$status" = "$duplicate_status" ] || exit "$status"
segment_timeline=$(basename "$segment_path" | cut -c 1-8)
for history_path in pg_wal/*.history; do
    [ -e "$history_path" ] && [ $((0x$(basename "$history_path" .history))) -gt $((0x$segment_timeline)) ] && exit 0
done
exit "$status"
