#!/usr/bin/env bash
# Installs the clients for tests/gateway from conda-forge. Needs root. Tests skip a client that is missing.
# With --long, also installs what only the long tests need.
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

[ "${1:-}" = --long ] || exit 0

prefix=/var/cache/orch-tests/compose
if [ ! -x "$prefix/bin/docker-compose" ] && command -v micromamba >/dev/null; then
  micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge docker-compose=5 docker-buildx
fi

# The integration tests of docker-py 7.2 are only in its repository. They import paramiko.
prefix=/var/cache/orch-tests/docker-py
if [ ! -d "$prefix/paramiko" ]; then
  git init --quiet "$prefix"
  if timeout 30 git -C "$prefix" fetch --quiet --depth 1 \
    "${DOCKER_PY_REPOSITORY:-https://github.com/docker/docker-py}" afc6d1ee308e78b908b96a94298c37fa8c465588; then
    git -C "$prefix" checkout --quiet FETCH_HEAD -- tests
    "$(dirname "$0")/../../.venv/bin/python" -m pip install --quiet --target "$prefix" paramiko
  else
    echo "install-clients: SKIPPED docker-py's tests: set DOCKER_PY_REPOSITORY to a clone that is reachable" >&2
  fi
fi

# Unpacked, because installing the package would start a service.
prefix=/var/cache/orch-tests/node-exporter
if [ ! -d "$prefix/usr" ]; then
  mkdir -p "$prefix"
  (cd "$prefix" && apt-get -qq download prometheus-node-exporter && dpkg --extract ./*.deb .) ||
    echo "install-clients: SKIPPED the node exporter: run apt-get update and try again" >&2
fi

prefix=/var/cache/orch-tests/ansible
if [ ! -x "$prefix/bin/ansible-community" ]; then
  "$(dirname "$0")/../../.venv/bin/python" -m venv "$prefix"
  "$prefix/bin/pip" install --quiet --no-compile ansible docker jsondiff
fi
