#!/usr/bin/env bash
# Installs what is missing and runs the tests.
#
#   tests/run.sh                 checks of the source, then every test but the long ones
#   tests/run.sh --quick         checks of the source and the unit tests: no root needed, under a minute
#   tests/run.sh --long          the long tests as well
#   tests/run.sh [...] -- ARGS   hands ARGS to pytest (-k name, -x, --lf)
#   PYTHON=python3.14 tests/run.sh   recreates .venv with that interpreter first
set -euo pipefail
cd "$(dirname "$0")/.."
unset ORCH_VENV

# The first need nothing of the host and share its cores; the others are alone on it, as they look for what they leave behind.
side_by_side=(tests/unit tests/simulation tests/mutation)
alone=(tests/runtime tests/runtime_images tests/network tests/cluster tests/guest)
all_folders=("${side_by_side[@]}" "${alone[@]}")
marks=(-m "not long")
quick=
given=("$@")
while [ $# -gt 0 ]; do
  case "$1" in
    --quick) quick=yes side_by_side=(tests/unit) alone=() ;;
    --long) marks=() ;;
    --) shift; break ;;
    *) printf 'run.sh: unknown option %s: known are --quick, --long and --\n' "$1" >&2; exit 2 ;;
  esac
  shift
done

# The other tests make namespaces, cgroups and mounts.
if [ -z "$quick" ] && [ "$(id -u)" != 0 ]; then
  command -v sudo >/dev/null || { echo 'run.sh: the tests need root and there is no sudo: run this as root' >&2; exit 1; }
  # As this user, so that .venv stays theirs and pip reads their configuration.
  deploy/prepare-host.sh --tests
  # env, because sudo and sudo-rs differ in which variables they preserve.
  exec sudo env "PATH=$PATH" ${CI:+"CI=$CI"} bash tests/run.sh "${given[@]}"
fi

if [ -n "$quick" ]; then deploy/prepare-host.sh --python-only; else deploy/prepare-host.sh --tests; fi
export PATH="$PWD/.venv/bin:$PATH:/usr/sbin:/sbin"

# The long tests include tests/guest, which boots its own kernel (User-Mode Linux, x86 only).
if [ -z "$quick" ] && [ ${#marks[@]} = 0 ] && [ "$(uname -m)" = x86_64 ]; then tests/guest/build-kernel.sh; fi

failed=()
check() {
  local name=$1 output
  shift
  if output=$("$@" 2>&1); then
    printf '%-22s ok\n' "$name"
  else
    printf '%-22s FAILED: %s\n%s\n' "$name" "$*" "$output"
    failed+=("$name")
  fi
}
check "lint" ruff check --quiet .
check "format" ruff format --quiet --check .
check "types" mypy
check "imports" lint-imports
check "generated code" python proto/orch_proto/generate.py --check
check "page of defaults" python proto/orch_proto/defaults_page.py --check
check "all tests collected" python tests/check_collected.py "${all_folders[@]}"
if [ ${#failed[@]} != 0 ]; then
  printf 'run.sh: stopped before the tests, as these checks failed: %s\n' "${failed[*]}" >&2
  exit 1
fi

status=0
run_tests() {
  local code=0
  python -m pytest "$@" || code=$?
  # 5: nothing was chosen here, as with -k the name of a test of the other group.
  [ "$code" = 0 ] || [ "$code" = 5 ] || status=$code
}
run_tests "${side_by_side[@]}" "${marks[@]}" --numprocesses 2 --dist worksteal "$@"
[ ${#alone[@]} = 0 ] || run_tests "${alone[@]}" "${marks[@]}" "$@"
exit "$status"
