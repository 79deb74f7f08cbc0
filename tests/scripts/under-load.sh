#!/usr/bin/env bash
# Runs a command several times beside busy loops, and fails if any run does.
#
#   tests/scripts/under-load.sh 8 20 -- .venv/bin/pytest -q tests/integration/raft/test_kill.py
set -euo pipefail

if [ $# -lt 4 ] || [ "$3" != -- ] || ! [[ $1 =~ ^[0-9]+$ && $2 =~ ^[1-9][0-9]*$ ]]; then
  echo 'usage: tests/scripts/under-load.sh LOOPS REPEATS -- COMMAND...' >&2
  exit 2
fi
loops=$1 repeats=$2
shift 3

trap 'kill $(jobs -p) 2>/dev/null || true' EXIT
trap 'exit 130' INT
for ((i = 0; i < loops; i++)); do
  # The kernel ends the loop with this script, even after SIGKILL.
  setpriv --pdeathsig KILL sh -c 'while :; do :; done' &
done

failures=0
for ((run = 1; run <= repeats; run++)); do
  "$@" || failures=$((failures + 1))
  printf 'under-load.sh: %d of %d runs done, %d failed\n' "$run" "$repeats" "$failures"
done
[ "$failures" = 0 ]
