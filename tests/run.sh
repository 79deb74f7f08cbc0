#!/usr/bin/env bash
# Installs what is missing, and runs the static checks and the default tests. .ci/run and tests/long.sh run the others.
#
#   tests/run.sh                 under 10 minutes on two cores
#   tests/run.sh --quick         static checks and the fast unit tests: no root needed, about a minute
#   tests/run.sh [...] -- ARGS   passes ARGS to pytest (-k name, -x, --lf)
#   PYTHON=python3.14 tests/run.sh   recreates .venv with that interpreter first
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

source tests/groups.sh
pytest_arguments=(--tier default "$@")

# Runs the checks in parallel, and reports them in order.
static_checks() {
  local names=() commands=() pids=() status=0 i
  check() {
    "${@:2}" >"$scratch/check-${#names[@]}" 2>&1 &
    names+=("$1") commands+=("${*:2}") pids+=($!)
  }
  check "lint" ruff check --quiet .
  check "format" ruff format --quiet --check .
  check "types" mypy
  check "imports" lint-imports
  check "JavaScript" tests/lint-javascript.sh
  check "generated code" python tools/generate.py --check
  check "defaults page" python tools/defaults_page.py --check
  [ -n "$quick" ] || check "style" python tools/check_style.py
  [ -n "$quick" ] || check "tests and promises" python tests/check_collected.py "${unprivileged[@]}" "${simulated[@]}" "${privileged[@]}"
  for i in "${!names[@]}"; do
    if wait "${pids[i]}"; then
      printf '%-22s %s\n' "${names[i]}" "$(grep -m 1 '^SKIPPED' "$scratch/check-$i" || echo ok)"
    else
      printf '%-22s FAILED: %s\n' "${names[i]}" "${commands[i]}"
      cat "$scratch/check-$i"
      status=1
    fi
  done
  return "$status"
}

if [ -n "$quick" ]; then
  deploy/prepare-host.sh --python-only
  use_venv
  group "static checks" static_checks
  test_group unit tests/unit -m "not slow" --numprocesses 2 --dist worksteal
else
  deploy/prepare-host.sh --tests
  tests/gateway/install-clients.sh
  use_venv
  SECONDS=0
  # At the lowest priority a test may wait long for a core, hence the timeout.
  in_background test_group simulation "${simulated[@]}" --timeout 3000 --numprocesses 2 --dist worksteal
  group "static checks" static_checks
  # Some of them wait for managers and etcd, so there are more processes than cores.
  test_group unit "${unprivileged[@]}" --numprocesses 3 --dist worksteal
  root_group "nodes and clusters" "${privileged[@]}"
  finish_background
fi
summarise
