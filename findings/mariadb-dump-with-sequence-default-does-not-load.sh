#!/usr/bin/env bash
# MariaDB cannot load its own default dump of a table whose column default is a sequence's next value.
#
# The dump locks only the table. A statement under that lock then needs the sequence, and fails with error 1100, "Table
# 'ids' was not locked with LOCK TABLES". A dump made with --skip-add-locks loads. This script needs Debian 12.
#
# Observed with MariaDB 10.11.19 and 11.8.9.
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$workdir"' EXIT
cd "$workdir"
apt-get download -qq mariadb-server-core mariadb-client-core mariadb-client liburing2 libnuma1 libpmem1 libndctl6 \
    libaio1 libdaxctl1 libncurses6 2>/dev/null
for package in *.deb; do dpkg --extract "$package" .; done
libraries=lib/$(uname -m)-linux-gnu
export PATH=$workdir/usr/bin:$workdir/usr/sbin:$PATH LD_LIBRARY_PATH=$workdir/usr/$libraries:$workdir/$libraries
changed() { echo "the behavior no longer reproduces: $1" >&2; exit 1; }

options=(--no-defaults --socket="$workdir/socket")
mkdir -p data/mysql
mariadbd "${options[@]}" --user="$(id -un)" --basedir="$workdir/usr" --datadir="$workdir/data" --skip-networking \
    --skip-grant-tables 2>server.log &
for _ in {1..120}; do mariadb "${options[@]}" -Ne 'SELECT VERSION()' 2>/dev/null && break; sleep 1; done
mariadb "${options[@]}" -e 'CREATE DATABASE shop; USE shop; CREATE SEQUENCE ids;
    CREATE TABLE orders (id INT DEFAULT NEXTVAL(ids)); INSERT INTO orders VALUES ()'
mariadb-dump "${options[@]}" shop >default.sql
mariadb-dump "${options[@]}" --skip-add-locks shop >unlocked.sql
output=$(mariadb "${options[@]}" shop <default.sql 2>&1) && changed "the dump loads"
echo "$output"
[[ $output = *"ERROR 1100"* ]] || changed "the load failed differently"
mariadb "${options[@]}" shop <unlocked.sql || changed "it fails without locks too"
