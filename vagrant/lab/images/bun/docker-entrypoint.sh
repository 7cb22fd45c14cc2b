#!/bin/sh
# Run the arguments as a command if they name an executable, and pass them to Bun otherwise.
if which -- "$1" >/dev/null; then exec "$@"; fi
exec bun "$@"
