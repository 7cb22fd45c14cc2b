#!/usr/bin/env bash
# `nft list ruleset` prints an anonymous set of conntrack ports in a form that `nft -f` refuses.
#
# The rule itself is accepted. A single port or range is listed correctly, so one rule for each range avoids the problem.
# Observed with Debian 12's nftables 1.0.6: "ct original proto-dst { 0x50 [invalid type], 0x1bb [invalid type] }", and
# then "syntax error, unexpected '['".
# Requires root (to create a network namespace), Debian 12's package sources, and the libraries that nftables depends on.
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d)
trap 'rm -rf "$workdir"' EXIT
cd "$workdir"
apt-get download -qq 'nftables=1.0.6-2*' 'libnftables1=1.0.6-2*' 2>/dev/null
for package in *.deb; do dpkg -x "$package" .; done
export PATH=$workdir/usr/sbin:$PATH LD_LIBRARY_PATH=$workdir/usr/lib/$(uname -m)-linux-gnu

save() {
    unshare --net sh -ec "nft 'table ip t { chain c { meta l4proto tcp ct original proto-dst $1 accept; }; }'; nft list ruleset"
}
nft --version
save 80-443 | unshare --net nft -f -
save '{ 80, 443 }' >saved
if ! grep -F '0x50 [invalid type]' saved || unshare --net nft -f saved; then
    echo "the behavior no longer reproduces" >&2
    exit 1
fi
