#!/usr/bin/env bash
# A read-only query on a PostgreSQL standby holds up its promotion, even after the query's client has exited.
#
# A standby replays all WAL that it has received before it becomes the primary. If a record conflicts with a query, the
# replay waits for up to max_standby_streaming_delay (30 s by default), and a request to promote does not shorten that.
# Closing the clients' connections does not help, because by default a running query does not check its socket.
#
# Workaround: call pg_terminate_backend for the standby's sessions before a failover.
#
# Observed with PostgreSQL 15.20. This script needs Debian 12.
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d)
as_owner() { if [ "$(id -u)" = 0 ]; then setpriv --reuid nobody --regid nogroup --clear-groups "$@"; else "$@"; fi; }
stop() { as_owner pg_ctl -s -D "$workdir/$1" -m "$2" stop; }
trap 'for name in primary standby; do stop $name immediate 2>/dev/null || true; done; rm -rf "$workdir"' EXIT
cd "$workdir"
apt-get download -qq postgresql-15 postgresql-client-15 libpq5 libicu72 libxml2 libldap-2.5-0 libsasl2-2 2>/dev/null
for package in *.deb; do dpkg --extract "$package" root; done
[ "$(id -u)" != 0 ] || chown -R nobody .
PATH=$workdir/root/usr/lib/postgresql/15/bin:$PATH
LD_LIBRARY_PATH=$workdir/root/usr/lib/$(uname -m)-linux-gnu
export LD_LIBRARY_PATH PGHOST=$workdir PGUSER=postgres
changed() { echo "the behavior no longer reproduces: $1" >&2; exit 1; }
start() { as_owner pg_ctl -s -D "$1" -l "$1.log" -o "-h '' -F -k $workdir -p $2" start; }
on_primary() { psql -XqAt -p 5001 -c "$1"; }
on_standby() { psql -XqAt -p 5002 -c "$1"; }
wait_for() { # wait up to 10 s until a condition holds on the standby
    for _ in {1..50}; do [ "$(on_standby "SELECT $1")" = t ] && return; sleep 0.2; done
    changed "timed out waiting for $1"
}

postgres --version
as_owner initdb -N -A trust -U postgres --no-locale primary >/dev/null
start primary 5001
on_primary 'CREATE TABLE orders AS SELECT 1 AS id'
as_owner pg_basebackup -N -R -c fast -p 5001 -D standby
start standby 5002

report="FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
psql -X -p 5002 -c 'SELECT pg_sleep(60) FROM orders' &
client_pid=$!
wait_for "count(*) = 1 $report"
on_primary 'ALTER TABLE orders ADD note text'
wait_for "count(*) = 1 FROM pg_locks WHERE NOT granted"
kill "$client_pid"
stop primary immediate

[ "$(on_standby 'SELECT pg_promote(wait_seconds => 10)')" = f ] || changed "the promotion did not wait"
[ "$(on_standby "SELECT pg_terminate_backend(pid) $report")" = t ] || changed "the query ended with its client"
wait_for "NOT pg_is_in_recovery()"
echo "the standby was promoted only after the abandoned query had been terminated"
