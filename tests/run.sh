#!/usr/bin/env bash
# Installs what is missing, and runs the static checks, the unit tests, short simulations, and tests on real nodes and
# clusters. .ci/run and tests/long.sh run the slower tests.
#
#   tests/run.sh                 about 7 minutes on two cores
#   tests/run.sh --quick         only the static checks and what plain pytest runs; needs no root
#   tests/run.sh [...] -- ARGS   passes ARGS to pytest (-k name, -x, --lf)
#   PYTHON=python3.15 tests/run.sh   recreates .venv with that interpreter first
set -euo pipefail
cd "$(dirname "$0")/.."

quick=
original_args=("$@")
while [ $# -gt 0 ]; do
  case "$1" in
    --quick) quick=yes ;;
    --) shift; break ;;
    *) printf 'run.sh: unknown option %s: use --quick or --; tests/long.sh runs the long tests\n' "$1" >&2; exit 2 ;;
  esac
  shift
done

# The other tests create namespaces, cgroups and mounts.
if [ -z "$quick" ] && [ "$(id -u)" != 0 ]; then
  command -v sudo >/dev/null || { echo 'run.sh: the tests need root and there is no sudo: run this as root' >&2; exit 1; }
  # As this user, so that .venv stays theirs and pip reads their configuration.
  ORCH_VENV=.venv deploy/prepare-host.sh --tests
  # env, because sudo and sudo-rs differ in which variables they preserve.
  exec sudo env "PATH=$PATH" ${CI:+"CI=$CI"} bash tests/run.sh "${original_args[@]}"
fi

source tests/scripts/groups.sh
pytest_arguments=("$@")

# They share the cache of plain pytest, so that `pytest --lf` repeats their failures.
unit_tests() { test_group unit -o cache_dir=.pytest_cache "$@"; }

if [ -n "$quick" ]; then
  deploy/prepare-host.sh --python-only
  use_venv
  group "static checks" tests/scripts/lint.sh
  unit_tests
else
  deploy/prepare-host.sh --tests
  tests/scripts/install-clients.sh
  use_venv
  # At a low priority a test may wait long for a core, hence the timeout.
  on_spare_cores test_group simulation "${simulated[@]}" --tier default --timeout 3000 "${on_two_cores[@]}"
  group "static checks" tests/scripts/lint.sh
  # The unit tests and the clusters both wait for half of their time.
  in_background unit_tests --tier fast --tier default --numprocesses 1
  root_group "nodes and clusters" "${real[@]}" --tier default
  finish_background
fi
summarise
