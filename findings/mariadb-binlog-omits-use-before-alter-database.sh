#!/usr/bin/env bash
# MariaDB cannot replay its own binary log if that has an ALTER DATABASE without a name.
#
# The statement is valid, and changes the session's database. mariadb-binlog prints no USE before any ALTER DATABASE, as
# if all of them named their database. The replay then fails with error 1046, "No database selected". It works if the
# client selects the database itself. This script needs Debian 12.
#
# Observed with MariaDB 10.11.19 and 11.8.10.
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$workdir"' EXIT
cd "$workdir"
apt-get download -qq mariadb-server-core mariadb-server mariadb-client-core mariadb-client liburing2 libnuma1 libpmem1 \
    libndctl6 libaio1 libdaxctl1 libncurses6 2>/dev/null
for package in *.deb; do dpkg --extract "$package" .; done
libraries=lib/$(uname -m)-linux-gnu
export PATH=$workdir/usr/bin:$workdir/usr/sbin:$PATH LD_LIBRARY_PATH=$workdir/usr/$libraries:$workdir/$libraries
changed() { echo "the behavior no longer reproduces: $1" >&2; exit 1; }

options=(--no-defaults --socket="$workdir/socket")
mkdir -p data/mysql
mariadbd "${options[@]}" --user="$(id -un)" --basedir="$workdir/usr" --datadir="$workdir/data" --skip-networking \
    --skip-grant-tables --log-bin=log 2>server.log &
for _ in {1..120}; do mariadb "${options[@]}" -Ne 'SELECT VERSION()' 2>/dev/null && break; sleep 1; done
mariadb "${options[@]}" -e 'CREATE DATABASE shop; FLUSH LOGS; USE shop; ALTER DATABASE COLLATE utf8mb4_bin; FLUSH LOGS'
mariadb-binlog --no-defaults data/log.000002 >replay.sql
output=$(mariadb "${options[@]}" <replay.sql 2>&1) && changed "the log replays"
echo "$output"
[[ $output = *"ERROR 1046"* ]] || changed "the replay failed differently"
mariadb "${options[@]}" shop <replay.sql || changed "it fails in the database too"
