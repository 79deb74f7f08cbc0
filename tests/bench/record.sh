#!/usr/bin/env bash
# Runs the benchmarks of docs/internals/benchmarks.md and records each one's output, commit and duration in tests/bench/results.
# Installs the competitors. Needs root, an idle machine, and the environment that tests/run.sh creates.
#
#   tests/bench/record.sh              all of them
#   tests/bench/record.sh deploy dns   these
set -euo pipefail
cd "$(dirname "$0")/../.."
unset PYTHONDONTWRITEBYTECODE

declare -A benchmarks=(
  [deploy]='deploy_replicas.py --rounds 4 --replicas 100 --peer'
  [nomad]='versus_nomad.py --rounds 3'
  [deploy-datastores]='deploy_replicas.py --datastores --rounds 4 --replicas 100'
  [rolling-update]='rolling_update.py'
  [edit]='edit.py'
  [lost-node]='lost_node.py'
  [heal]='heal.py --rounds 9 --default-rounds 2 --peer'
  [failover]='failover.py --rounds 5 --peer'
  [failover-frozen]='failover.py --rounds 3 --pause --peer'
  [steady-leader]='steady_leader.py --seconds 120'
  [memory]='memory.py --peer'
  [network-check]='network_check.py'
  [fullness]='fullness.py'
  [idle]='idle.py --seconds 30 --settle 45'
  [health-checks]='health_checks.py'
  [commands]='command_start.py'
  [command-versions]='command_versions.py'
  [container-start]='container_start.py --rounds 40'
  [container-series]='container_series.py'
  [build]='build.py --only image --rounds 5'
  [build-application]='build.py --only application --rounds 3'
  [redeploy]='redeploy.py'
  [image-pull]='image_pull.py 3'
  [backup]='backup.py --rounds 2'
  [cluster-restore]='cluster_restore.py'
  [standby]='standby.py --rounds 5 --period 15 --seconds 5'
  [standby-aged]='standby.py --rounds 5 --period 15 --seconds 5 --age 1000'
  [log-search]='log_search.py'
  [volumes]='volume_transfer.py --rounds 2'
  [docker-api]='docker_api.py'
  [commits]='raft_etcd.py --rounds 5'
  [commits-datastores]='raft_etcd.py --datastores --rounds 5'
  [commits-alone]='raft_commit.py'
  [control-writes]='control_writes.py'
  [scheduler]='scheduler.py'
  [events]='event_store.py'
  [status]='status.py'
  [overlay]='network_overlay.py'
  [network-attach]='network_attach.py'
  [network-services]='network_services.py'
  [dns]='dns.py'
  [routes]='routes.py --rounds 2'
  [web-ui]='web_ui.py --seconds 10'
  [nodes-20]='many_nodes.py 20'
  [nodes-100]='many_nodes.py 100'
  [nodes-500]='many_nodes.py 500'
  [nodes-1000]='many_nodes.py 1000'
  [nodes-2000]='many_nodes.py 2000'
  [large-failover]='many_nodes.py 500 --managers 3 --phases failover,freeze'
  [one-node]='one_node.py 1000 20'
)
# shellcheck disable=SC2046 # names have no spaces
[ $# != 0 ] || set -- $(printf '%s\n' "${!benchmarks[@]}" | sort)
for name in "$@"; do
  [ -n "${benchmarks[$name]:-}" ] || { echo "record.sh: unknown benchmark $name: use ${!benchmarks[*]}" >&2; exit 2; }
done

apt-get install -qq --no-install-recommends crun dnsmasq-base iperf3 iptables nghttp2-client podman runc skopeo >/dev/null
tests/scripts/install-clients.sh --long
if [ ! -e /var/cache/orch-tests/nomad ] && command -v micromamba >/dev/null; then
  micromamba create --quiet --yes --prefix /var/cache/orch-tests/nomad --override-channels --channel conda-forge nomad
fi
PATH=$PWD/.venv/bin:$(tests/scripts/install-dockerd.sh):$PATH:/usr/sbin:/sbin
export PYTHONPATH=tests
commit=$(git rev-parse --short=8 HEAD)
git diff --quiet HEAD -- . ':!tests/bench/results' ':!docs' || commit="$commit with changes"
mkdir -p tests/bench/results
output=$(mktemp)
trap 'rm -f "$output"' EXIT

status=0
for name in "$@"; do
  SECONDS=0
  # shellcheck disable=SC2086 # the script and its arguments
  if tests/isolated.sh python tests/bench/${benchmarks[$name]} </dev/null >"$output"; then
    header="${benchmarks[$name]}: commit $commit, $(date +%F), $(nproc) cores, $(python --version), $SECONDS s"
    printf '# %s\n%s\n' "$header" "$(cat "$output")" | tee "tests/bench/results/$name.txt"
  else
    cat "$output"
    echo "record.sh: $name failed, so its earlier result stays" >&2
    status=1
  fi
done
exit "$status"
