#!/usr/bin/env bash
# `pg_restore --jobs` can fire a partitioned table's row triggers for the rows that it restores, and exits with 0.
#
# A parallel restore creates a trigger once the data of its table is loaded. A partitioned table has no data of its own,
# so its trigger does not wait for the partitions, although it is cloned to them. An audit trigger then logs the restored
# rows a second time. A restore without --jobs is correct.
#
# Workaround: restore --section=post-data in a separate run, or leave the triggers out of the parallel one.
#
# Observed with PostgreSQL 17.12 and 18.6. This script needs micromamba.
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d)
as_owner() { if [ "$(id -u)" = 0 ]; then setpriv --reuid nobody --regid nogroup --clear-groups "$@"; else "$@"; fi; }
trap 'as_owner pg_ctl -s -D "$workdir/data" -m immediate stop 2>/dev/null || true; rm -rf "$workdir"' EXIT
cd "$workdir"
micromamba create -qy -c conda-forge -p "$workdir/root" postgresql=18.6
[ "$(id -u)" != 0 ] || chown nobody .
export PATH=$workdir/root/bin:$PATH PGHOST=$workdir PGUSER=postgres

postgres --version
as_owner initdb -N -A trust -U postgres --no-locale data >/dev/null
as_owner pg_ctl -s -D data -l log -o "-h '' -F -k $workdir" start
psql -Xq -v ON_ERROR_STOP=1 <<'SQL'
CREATE TABLE audit (id int);
CREATE TABLE item (id int) PARTITION BY LIST (id);
SELECT format('CREATE TABLE item_%1$s PARTITION OF item FOR VALUES IN (%1$s)', n) FROM generate_series(1, 20) n \gexec
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO public.audit VALUES (NEW.id); RETURN NEW; END';
CREATE TRIGGER audit AFTER INSERT ON item FOR EACH ROW EXECUTE FUNCTION audit();
INSERT INTO item SELECT generate_series(1, 20);
SQL
pg_dump -Fc -f dump
for jobs in 1 4 8 16 24; do
    createdb "copy_$jobs"
    pg_restore --jobs $jobs -d "copy_$jobs" dump
    count=$(psql -XAt -c 'SELECT count(*) FROM audit' "copy_$jobs")
    echo "--jobs $jobs: audit has $count rows; the source has 20"
    [ "$count" = 20 ] || exit 0
done
echo "the behavior no longer reproduces" >&2
exit 1
