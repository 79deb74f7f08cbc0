#!/bin/sh
# Takes over the volume as root, and continues as redis.
set -eu
chown -R redis .
exec /bin/setpriv --reuid redis --regid redis --clear-groups "$@" --protected-mode no
