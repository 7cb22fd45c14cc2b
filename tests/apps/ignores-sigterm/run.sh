#!/bin/sh
# A server that ignores SIGTERM.
trap '' TERM
mkdir -p public
echo "Still here" >public/index.html
python3 -m http.server --directory public "$PORT"
