#!/usr/bin/env bash
# Installs what is missing, and runs the tests that .ci/run does not. Needs root. docs/internals/development.md describes the parts.
#
#   tests/long.sh                  every part except soak and guest, which take hours each
#   tests/long.sh gateway soak     these parts
#   tests/long.sh [...] -- ARGS    passes ARGS to pytest
set -euo pipefail
cd "$(dirname "$0")/.."
source tests/scripts/groups.sh

usual_parts=(unit simulation fuzz node gateway web docs compose cluster releases routes volumes hosts outages load etcd versions faults arm64)
all_parts=("${usual_parts[@]}" soak guest)

cluster=tests/e2e/cluster
node=(tests/integration/{network,runtime,runtime_images} tests/compatibility)
load=("$cluster"/networks/test_{load,network_soak}.py)
in_other_parts=(
  "${load[@]}" "$cluster"/{routes,volumes,hosts,services/test_careful_releases.py,monitoring/test_outages.py,nodes/test_soak.py}
)
# The datastore matters where managers fail, restart or are replaced. Other tests see only the store, which is the same.
datastore_dependent=(
  "$cluster"/managers/test_{client_failover,consensus,disaster_recovery,power_loss,prune_failover,without_managers}.py
  "$cluster"/managers/test_{offline_upgrade,upgrade,upgrade_contents,upgrade_obstacles}.py
  "$cluster"/nodes/test_{address_change,kills,node_failure}.py
  "$cluster"/{services/test_shutdown,services/test_stack,monitoring/test_status,access/test_users}.py
)

run_part() {
  case $1 in
    unit)
      test_group unit tests/{unit,integration} "${node[@]/#/--ignore=}" --tier all \
        -m "(long and not slow) or hypothesis" "${on_two_cores[@]}" ;;
    simulation | fuzz) test_group "$1" "tests/$1" --tier long "${on_two_cores[@]}" ;;
    node) root_group node "${node[@]}" --tier long --dist worksteal ;;
    gateway) root_group gateway tests/e2e/docker --tier long --dist loadfile ;;
    web) root_group web tests/e2e/web --tier long ;;
    docs)
      fetch_image_packages debian
      group "programs of the examples" tests/scripts/install-example-programs.sh
      root_group docs tests/e2e/docs --tier long --dist worksteal ;;
    compose)
      group "dockerd and runc" tests/scripts/install-firewalls.sh
      root_group compose tests/e2e/compose --tier long ;;
    cluster)
      if command -v micromamba >/dev/null; then fetch_image_packages; fi
      root_group cluster tests/e2e/cluster "${in_other_parts[@]/#/--ignore=}" --tier long ;;
    releases)
      fetch_image_packages debian
      group alembic fetch_alembic /var/cache/orch-tests/alembic
      alone releases tests/e2e/cluster/services/test_careful_releases.py --tier long ;;
    routes) root_group routes "$cluster/routes" --tier long --dist worksteal ;;
    volumes)
      fetch_image_packages debian
      root_group volumes "$cluster/volumes" --tier long --dist worksteal ;;
    hosts)
      group "firewall packages" tests/scripts/install-firewalls.sh --long
      root_group hosts "$cluster/hosts" --tier long --dist worksteal ;;
    outages) root_group outages tests/e2e/cluster/monitoring/test_outages.py --tier long --dist worksteal ;;
    load) alone load "${load[@]}" --tier long ;;
    etcd) ORCH_TEST_DATASTORE=etcd root_group etcd "${datastore_dependent[@]}" --tier all ;;
    versions)
      with_newer etcd tests/integration/{consensus,etcd} tests/e2e/cluster/nodes/test_playground_etcd.py
      with_newer haproxy "$cluster/routes" tests/integration/haproxy ;;
    faults)
      alone faults tests/e2e/faults --tier long
      ORCH_TEST_DATASTORE=etcd alone "faults on etcd" tests/e2e/faults --tier slow ;;
    # Without xdist, -s can show its figures.
    soak) wrapper=tests/isolated.sh test_group soak tests/e2e/cluster/nodes/test_soak.py --tier long ;;
    arm64) test_group arm64 tests/e2e/guest/test_first_host.py::test_arm64 --tier long ;;
    guest)
      # These boot their own kernel (User-Mode Linux, x86 only), and download packages.
      [ "$(uname -m)" != x86_64 ] || group "guest kernel" tests/support/guest/build-kernel.sh
      test_group guest tests/e2e/guest --tier long --numprocesses 1 -k "not arm64" ;;
  esac
}

# with_newer PROGRAM TEST...: runs CI's tests with Debian 13's version of a program. Tests start the first one on PATH.
with_newer() {
  local directory
  directory=$("tests/scripts/install-$1.sh")
  if [ -n "$directory" ]; then
    PATH=$directory:$PATH root_group "newer $1" "${@:2}"
  else
    group "newer $1" sh -c 'exit 77'
  fi
}

# For tests that need all cores.
alone() { wrapper=tests/isolated.sh test_group "$@" --numprocesses 1; }

# The tests cannot download these from their network namespaces.
fetch_image_packages() {
  group "image packages" tests/support/cluster/official_images/fetch-packages.sh /var/cache/orch-tests/official-images "$@"
}

fetch_alembic() { [ -d "$1" ] || python -m pip install --quiet --target "$1" alembic pg8000; }

parts=()
while [ $# -gt 0 ] && [ "$1" != -- ]; do
  [[ " ${all_parts[*]} " = *" $1 "* ]] || { echo "long.sh: unknown part $1: use ${all_parts[*]}" >&2; exit 2; }
  parts+=("$1")
  shift
done
pytest_arguments=(--hypothesis-profile thorough "${@:2}")
[ ${#parts[@]} != 0 ] || parts=("${usual_parts[@]}")
[ "$(id -u)" = 0 ] || { echo 'long.sh: the tests need root: run this with sudo' >&2; exit 1; }

deploy/prepare-host.sh --tests
if [[ " ${parts[*]} " = *" gateway "* ]]; then clients=--long; else clients=--ci; fi
tests/scripts/install-clients.sh "$clients"
[ "$clients" != --long ] || tests/scripts/install-dockerd.sh >/dev/null # for its old buildx
use_venv

for part in "${parts[@]}"; do run_part "$part"; done
echo "Long tests of $(git describe --always --dirty 2>/dev/null || echo 'this tree')"
summarise
