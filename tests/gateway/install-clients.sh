#!/usr/bin/env bash
# Installs the clients for tests/gateway from conda-forge. Needs root. Tests skip a client that is missing.
set -euo pipefail

for client in docker-28:docker-cli=28 docker-29:docker-cli=29 traefik-3:traefik=3; do
  name=${client%:*}
  prefix=/var/cache/orch-tests/$name
  if [ -x "$prefix/bin/${name%-*}" ]; then
    continue
  elif command -v micromamba >/dev/null; then
    micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "${client#*:}"
  else
    echo "install-clients: SKIPPED $name: put micromamba on PATH to test with it" >&2
  fi
done
