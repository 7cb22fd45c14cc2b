#!/bin/sh
# Before nginx starts, fill in the configuration templates from the environment and run the image's hooks.
set -e
if [ "$1" = nginx ]; then
    variables=$(awk 'BEGIN { for (name in ENVIRON) printf "${%s} ", name }')
    for template in /etc/nginx/templates/*.template; do
        [ ! -f "$template" ] || envsubst "$variables" <"$template" >"/etc/nginx/conf.d/$(basename "$template" .template)"
    done
    for hook in /docker-entrypoint.d/*.sh; do
        [ ! -x "$hook" ] || "$hook"
    done
fi
exec "$@"
