#!/bin/bash
# Takes over the volume as root, then drops the user and all capabilities with setpriv.
set -euo pipefail
[[ $1 != -* ]] || set -- redis-server --protected-mode no "$@"
chown -R redis .
exec setpriv --reuid redis --regid redis --clear-groups --no-new-privs --inh-caps=-all --bounding-set=-all "$@"
