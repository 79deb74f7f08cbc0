#!/bin/bash
# Treats a command that starts with an option as arguments for traefik.
[[ $1 != -* ]] || set -- traefik "$@"
exec "$@"
