#!/usr/bin/env bash
# Installs what is missing and runs the tests.
#
#   tests/run.sh                 static checks, then all tests except the long ones
#   tests/run.sh --quick         static checks and the fast unit tests: no root needed, under a minute
#   tests/run.sh --long          the long tests as well, which take hours; tests/long.sh runs them in parts
#   tests/run.sh [...] -- ARGS   passes ARGS to pytest (-k name, -x, --lf)
#   PYTHON=python3.14 tests/run.sh   recreates .venv with that interpreter first
set -euo pipefail
cd "$(dirname "$0")/.."
unset ORCH_VENV
# Container images often set this. Every command and every pytest process would then compile its modules again.
unset PYTHONDONTWRITEBYTECODE

unprivileged=(tests/unit tests/mutation)
# These do not depend on the wall clock, so they can run on whatever CPU time the others leave.
background=(tests/simulation tests/fuzz)
privileged=(tests/journeys tests/cluster tests/gateway tests/web tests/network tests/runtime_images tests/runtime tests/faults tests/guest tests/compatibility)
all_directories=("${unprivileged[@]}" "${background[@]}" "${privileged[@]}")
quick=
long=
original_args=("$@")
while [ $# -gt 0 ]; do
  case "$1" in
    --quick) quick=yes ;;
    --long) long=yes ;;
    --) shift; break ;;
    *) printf 'run.sh: unknown option %s: use --quick, --long or --\n' "$1" >&2; exit 2 ;;
  esac
  shift
done

# The other tests create namespaces, cgroups and mounts.
if [ -z "$quick" ] && [ "$(id -u)" != 0 ]; then
  command -v sudo >/dev/null || { echo 'run.sh: the tests need root and there is no sudo: run this as root' >&2; exit 1; }
  # As this user, so that .venv stays theirs and pip reads their configuration.
  deploy/prepare-host.sh --tests
  # env, because sudo and sudo-rs differ in which variables they preserve.
  exec sudo env "PATH=$PATH" ${CI:+"CI=$CI"} bash tests/run.sh "${original_args[@]}"
fi

if [ -n "$quick" ]; then deploy/prepare-host.sh --python-only; else deploy/prepare-host.sh --tests --no-browser; fi
export PATH="$PWD/.venv/bin:$PATH:/usr/sbin:/sbin"

logs=$(mktemp -d)
install_pid=
# An installation is left to finish, because an interrupted dpkg needs repair.
trap 'kill $(jobs -p | grep -vx "$install_pid") 2>/dev/null || true; wait; rm -rf "$logs"' EXIT

if [ -z "$quick" ]; then
  # Only the tests that need root wait for these.
  { deploy/prepare-host.sh --tests && tests/gateway/install-clients.sh; } </dev/null >"$logs/install" 2>&1 &
  install_pid=$!

  # At the lowest priority a test may wait long for a core, hence the timeout. A separate cache keeps --lf working.
  set -m # gives them a process group of their own
  nice -n 19 python -m pytest "${background[@]}" -m "not long" --timeout 3000 -o cache_dir=.pytest_cache/background "$@" \
    </dev/null >"$logs/background" 2>&1 &
  background_pid=$!
  set +m
fi

# The checks run in parallel and are reported in order.
names=() commands=() pids=()
check() {
  "${@:2}" >"$logs/${#names[@]}" 2>&1 &
  names+=("$1") commands+=("${*:2}") pids+=($!)
}
check "lint" ruff check --quiet .
check "format" ruff format --quiet --check .
check "types" mypy
check "imports" lint-imports
check "JavaScript" tests/lint-javascript.sh
check "generated code" python tools/generate.py --check
check "defaults page" python tools/defaults_page.py --check
[ -n "$quick" ] || check "all tests collected" python tests/check_collected.py "${all_directories[@]}"
failed=()
for i in "${!names[@]}"; do
  if wait "${pids[i]}"; then
    printf '%-22s %s\n' "${names[i]}" "$(grep -m 1 '^SKIPPED' "$logs/$i" || echo ok)"
  else
    printf '%-22s FAILED: %s\n' "${names[i]}" "${commands[i]}"
    cat "$logs/$i"
    failed+=("${names[i]}")
  fi
done
if [ ${#failed[@]} != 0 ]; then
  printf 'run.sh: stopped before the tests, as these checks failed: %s\n' "${failed[*]}" >&2
  exit 1
fi

status=0
record_status() {
  local code=0
  "$@" || code=$?
  # 5 means that no test was selected, for example because -k matches only another group.
  [ "$code" = 0 ] || [ "$code" = 5 ] || status=$code
}
run_tests() { record_status python -m pytest "$@"; }
if [ -n "$quick" ]; then
  run_tests tests/unit -m "not long and not slow" --numprocesses 2 --dist worksteal "$@"
  exit "$status"
fi
# Some of them wait for managers and etcd, so there are more processes than cores.
run_tests "${unprivileged[@]}" -m "not long" --numprocesses 3 --dist worksteal "$@"

wait "$install_pid" || { cat "$logs/install" >&2; exit 1; }
cat "$logs/install"

# Cgroups are the one kind of leak that parallel test processes cannot attribute (tests/leaks.py).
cgroups() { find /sys/fs/cgroup -type d -path '*orch*' | sort; }
cgroups_before=$(cgroups)
# These tests mostly wait, so several processes share the cores. Each has its own network and mounts.
isolated=(--dist loadfile --no-loadscope-reorder --tx "3*popen//python=tests/isolated.sh python")
run_tests "${privileged[@]}" -m "not long" "${isolated[@]}" "$@"
# On a busy machine, the lowest priority would never let them finish. This fails if they already have.
renice "$(nice)" -g "$background_pid" >/dev/null 2>&1 || true
record_status wait "$background_pid"
cat "$logs/background"
[ -z "$long" ] || record_status tests/long.sh -- "$@"
leaked=$(comm -13 <(echo "$cgroups_before") <(cgroups))
if [ "${CI:-}" = true ] && [ -n "$leaked" ]; then
  printf 'run.sh: the tests leaked these cgroups:\n%s\n' "$leaked" >&2
  status=1
fi
exit "$status"
