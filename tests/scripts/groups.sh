# What tests/run.sh, tests/long.sh and .ci/run share: they run groups of tests, and end with one summary of them all.
# Source it in the project's root. A failed group does not stop the script; `summarise` returns the status.

unset ORCH_VENV
# Container images often set this. Every command and every pytest process would then compile its modules again.
unset PYTHONDONTWRITEBYTECODE
# A shell in which someone has tried the quick start points these at its playground.
unset ORCH_HOST ORCH_CONTEXT DOCKER_HOST DOCKER_CONTEXT

# These do not depend on the wall clock, so they can run on whatever CPU time the others leave.
simulated=(tests/simulation tests/fuzz)
# The longest tests come first, so that no process is left alone with one at the end.
real=(tests/{e2e,compatibility,integration})
# Tests that need root mostly wait, so several processes share the cores. Each has its own network and mounts.
root_processes=3
on_two_cores=(--numprocesses 2 --dist worksteal)
pytest_arguments=()

scratch=$(mktemp -d)
# .ci/run passes its directory to tests/run.sh, so that its summary covers both.
reports=${ORCH_TEST_REPORTS:-}
unset ORCH_TEST_REPORTS
if [ -z "$reports" ]; then
  reports=build/test-reports/$(date +%Y%m%d-%H%M%S)-$$
  mkdir -p "$reports"
fi
background_pids=()
clean_up() {
  local pid
  for pid in "${background_pids[@]}"; do kill -- "-$pid" 2>/dev/null || true; done
  wait
  rm -rf "$scratch"
  # After sudo, the owner of the checkout must still be able to write reports and caches.
  [ "$(id -u)" != 0 ] || chown -Rf --reference=. build .hypothesis .*_cache || true
}
trap clean_up EXIT

use_venv() { export PATH="$PWD/.venv/bin:$PATH:/usr/sbin:/sbin"; }

# group NAME COMMAND...: runs a command, and records its status and duration. The status 77 means skipped.
group() {
  local status=0 started=$SECONDS
  "${@:2}" || status=$?
  printf '%s\t%d\t%d\n' "$1" "$status" $((SECONDS - started)) >>"$reports/groups"
}

# test_group NAME ARGUMENT...: a group that runs pytest, through the command in $wrapper if that is set.
# Its own cache keeps --lf working, although groups run at the same time.
test_group() {
  group "$1" ${wrapper:-} python -m pytest --junit-xml="$reports/$1.xml" -o "cache_dir=.pytest_cache/$1" \
    "${@:2}" "${pytest_arguments[@]}"
}

# in_background COMMAND...: starts groups in a session of their own. `finish_background` waits for them and prints their output.
in_background() {
  local definitions
  definitions=$(declare -p reports simulated on_two_cores pytest_arguments && declare -f)
  # The shell would make a background command ignore SIGINT.
  env --default-signal setsid bash -euo pipefail -c "$definitions"$'\n"$@"' bash "$@" \
    </dev/null >"$scratch/background-${#background_pids[@]}" 2>&1 &
  background_pids+=($!)
}

# on_spare_cores COMMAND...: the same at a low priority, for groups that do not depend on the wall clock.
on_spare_cores() { in_background at_low_priority "$@"; }
at_low_priority() { set_niceness 10 $$ && "$@"; }

# set_niceness VALUE SESSION. With autogroups (see sched(7)), the niceness of a process counts only within its session,
# and every node of a playground has its own session.
set_niceness() {
  { renice "$1" -g "$2"; echo "$1" >"/proc/$2/autogroup"; } >/dev/null 2>&1 || true
}

finish_background() {
  local i
  # On a busy machine, a low priority would hardly let them finish.
  for i in "${background_pids[@]}"; do set_niceness "$(nice)" "$i"; done
  for i in "${!background_pids[@]}"; do
    wait "${background_pids[i]}" || group "background job" false
    cat "$scratch/background-$i"
  done
  background_pids=()
}

# Cgroups are the one kind of leak that parallel test processes cannot attribute (tests/support/leaks.py).
cgroups() { find /sys/fs/cgroup -type d -path '*orch*' 2>/dev/null | sort; }

# root_group NAME ARGUMENT...: a test group that needs root. In CI, where nothing else runs, it must leave no cgroup.
root_group() {
  local before leaked
  before=$(cgroups || true)
  test_group "$1" --dist loadgroup --no-loadscope-reorder --tx "$root_processes*popen//python=tests/isolated.sh python" "${@:2}"
  # A playground that was already running has cgroups that come and go.
  leaked=$(comm -13 <(echo "$before") <(cgroups) | grep -v /orch-playground/ || true)
  if [ "${CI:-}" = true ] && [ -n "$leaked" ]; then
    printf 'The tests leaked these cgroups:\n%s\n' "$leaked" >&2
    group "$1: leaked cgroups" false
  fi
}

summarise() { python tests/scripts/summary.py "$reports" "$SECONDS"; }
