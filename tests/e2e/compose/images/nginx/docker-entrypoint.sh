#!/bin/sh
# Fills environment variables into the configuration templates.
set -eu
for template in /etc/nginx/templates/*.template; do
    [ -e "$template" ] || continue
    env | sed -n 's/^\([A-Z_]*\)=\([^|]*\)$/s|${\1}|\2|g/p' >/tmp/variables.sed
    sed -f /tmp/variables.sed "$template" >"/etc/nginx/conf.d/$(basename "$template" .template)"
done
exec "$@"
