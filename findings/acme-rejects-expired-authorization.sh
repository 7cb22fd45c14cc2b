#!/usr/bin/env bash
# certbot's acme library cannot decode an authorization whose status is `expired`.
#
# RFC 8555, section 7.1.4 lists six statuses. The library decodes only those for which a `Status` object exists, and it
# creates none for `expired`. A client that resumes an old order therefore gets an error instead of the status.
# Creating the object once, as a side effect, makes the same document decode.
#
# Observed with acme 5.12.1: "Could not decode 'status' ('expired'): Deserialization error: Status not recognized".
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d)
trap 'rm -rf "$workdir"' EXIT
python3 -m venv "$workdir"
"$workdir/bin/pip" install -q acme==5.12.1
"$workdir/bin/python" - <<'PYTHON'
import josepy
from acme import messages

def decodes(status):
    document = {"status": status, "identifier": {"type": "dns", "value": "example.test"}, "challenges": []}
    try:
        return messages.Authorization.from_json(document).status.name == status
    except josepy.DeserializationError as error:
        print(error)
        return False

statuses = ("pending", "valid", "invalid", "deactivated", "expired", "revoked")
assert [status for status in statuses if not decodes(status)] == ["expired"], "the behavior no longer reproduces"
messages.Status("expired")
assert decodes("expired"), "the workaround no longer works"
PYTHON
