#!/bin/bash
# Fills environment variables into the configuration templates.
set -euo pipefail
for template in /etc/nginx/templates/*.template; do
    envsubst "$(compgen -e -P '$')" <"$template" >"/etc/nginx/conf.d/$(basename "$template" .template)"
done
exec "$@"
