#!/usr/bin/env bash
# Installs what is missing, runs parts of the long tests, and lists each one's result and duration. Needs root.
#
#   tests/long.sh                  every part; `tests/run.sh --long` calls this after the other tests
#   tests/long.sh gateway web      these parts
#   tests/long.sh [...] -- ARGS    passes ARGS to pytest
set -euo pipefail
cd "$(dirname "$0")/.."
unset PYTHONDONTWRITEBYTECODE

all_parts=(unit simulation node gateway web journeys cluster load etcd versions faults soak guest)
# These tests mostly wait, so several processes share the cores. Each has its own network and mounts.
together=(--no-loadscope-reorder --tx "3*popen//python=tests/isolated.sh python")
# These need all cores.
load=(tests/cluster/test_load.py tests/cluster/test_network_soak.py)
cluster=(tests/cluster "${load[@]/#/--ignore=}" --ignore=tests/cluster/test_soak.py)

run_part() {
  local other
  case $1 in
    unit) tests tests/unit tests/mutation tests/compatibility --numprocesses 2 --dist worksteal ;;
    simulation) tests tests/simulation tests/fuzz -m long --numprocesses 2 --dist worksteal ;;
    node) tests tests/network tests/runtime tests/runtime_images -m long --dist loadfile "${together[@]}" ;;
    gateway | web) tests "tests/$1" -m long --dist loadfile "${together[@]}" ;;
    journeys)
      tests/cluster/official_images/fetch-packages.sh /var/cache/orch-tests/official-images debian || result=FAILED
      tests tests/journeys -m long --dist worksteal "${together[@]}" ;;
    cluster)
      fetch_image_packages
      tests "${cluster[@]}" -m long --dist loadfile "${together[@]}" ;;
    load) for other in embedded etcd; do ORCH_TEST_DATASTORE=$other alone "${load[@]}" -m long; done ;;
    etcd)
      fetch_image_packages
      ORCH_TEST_DATASTORE=etcd tests "${cluster[@]}" --dist loadfile "${together[@]}" ;;
    versions)
      # Tests start the first etcd and HAProxy on PATH. These are Debian 13's.
      other=$(tests/install-etcd.sh)
      [ -z "$other" ] || PATH=$other:$PATH tests tests/unit/{consensus,etcd} tests/cluster/test_playground_etcd.py \
        --dist loadfile "${together[@]}"
      other=$(tests/install-haproxy.sh)
      [ -z "$other" ] || PATH=$other:$PATH tests tests/unit/agent/test_{haproxy,haproxy_process,route_traffic}.py \
        tests/cluster/test_route*.py --dist loadfile "${together[@]}" ;;
    faults) for other in embedded etcd; do ORCH_TEST_DATASTORE=$other alone tests/faults -m long; done ;;
    soak) alone tests/cluster/test_soak.py -m long ;;
    guest)
      # These boot their own kernel (User-Mode Linux, x86 only), and download packages.
      [ "$(uname -m)" != x86_64 ] || tests/guest/build-kernel.sh || result=FAILED
      tests tests/guest -m long ;;
  esac
}

# The tests cannot download these from their network namespaces.
fetch_image_packages() {
  ! command -v micromamba >/dev/null ||
    tests/cluster/official_images/fetch-packages.sh /var/cache/orch-tests/official-images || result=FAILED
}

tests() {
  local code=0
  ${wrapper:-} python -m pytest --hypothesis-profile thorough "$@" "${arguments[@]}" || code=$?
  # 5 means that no test was selected, for example because -k matches only another part.
  [ "$code" = 0 ] || [ "$code" = 5 ] || result=FAILED
}
alone() { wrapper=tests/isolated.sh tests "$@"; }

parts=()
while [ $# -gt 0 ] && [ "$1" != -- ]; do
  [[ " ${all_parts[*]} " = *" $1 "* ]] || { echo "long.sh: unknown part $1: use ${all_parts[*]}" >&2; exit 2; }
  parts+=("$1")
  shift
done
arguments=("${@:2}")
[ ${#parts[@]} != 0 ] || parts=("${all_parts[@]}")
[ "$(id -u)" = 0 ] || { echo 'long.sh: the tests need root: run this with sudo' >&2; exit 1; }

deploy/prepare-host.sh --tests
tests/gateway/install-clients.sh --long
export PATH="$PWD/.venv/bin:$PATH:/usr/sbin:/sbin"

summary=()
for part in "${parts[@]}"; do
  result=passed SECONDS=0
  run_part "$part"
  summary+=("$(printf '%-12s %s in %d min %d s' "$part" "$result" $((SECONDS / 60)) $((SECONDS % 60)))")
  echo "long.sh: ${summary[-1]}"
done
printf '%s\n' "Long tests of $(git describe --always --dirty 2>/dev/null || echo 'this tree'):" "${summary[@]}"
[[ ${summary[*]} != *FAILED* ]]
