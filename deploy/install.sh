#!/usr/bin/env bash
# Installs orch on this host in /opt/orch, and creates its systemd unit and the orch group.
#
#   deploy/install.sh                 install or upgrade, and start the node daemon
#   deploy/install.sh --no-start      install or upgrade only
#   deploy/install.sh --stage DIR     install under DIR, for inspection or testing
#
# An upgrade restarts the node daemon; containers keep running.
set -euo pipefail
# Every user must be able to run the programs, whatever the administrator's umask.
umask 022
export PATH="$PATH:/usr/sbin:/sbin"
cd "$(dirname "$0")/.."

start=yes
stage=
while [ $# -gt 0 ]; do
  case "$1" in
    --no-start) start= ;;
    --stage) stage=${2:?--stage needs a directory}; start=; shift ;;
    *) printf 'install: unknown option %s: use --no-start or --stage DIR\n' "$1" >&2; exit 2 ;;
  esac
  shift
done

fail() { printf 'install: %s\n' "$*" >&2; exit 1; }
if [ -z "$stage" ]; then
  [ "$(id -u)" = 0 ] || fail "installing for all users needs root: run this script with sudo"
  [ -z "$start" ] || [ -d /run/systemd/system ] ||
    fail "this host does not run systemd: install with --no-start and let your init system run /opt/orch/venv/bin/orchd"
fi
deploy/prepare-host.sh --packages-only

python=$(deploy/prepare-host.sh --print-python)
venv=$stage/opt/orch/venv
install -d "$stage/opt/orch/share" "$stage/usr/local/bin" "$stage/etc/systemd/system"
# After a distribution upgrade, the environment has lost its interpreter or holds packages for the previous one.
if ! "$venv/bin/python" -I -c 'import pip' 2>/dev/null || { [ -n "${PYTHON:-}" ] && [ ! "$venv/bin/python" -ef "$python" ]; }; then
  "$python" -I -m venv --clear "$venv"
fi
quiet=(--quiet --quiet --disable-pip-version-check --no-input)
# The lock file includes development packages. Using it as constraints avoids installing them.
constraints=$(mktemp)
trap 'rm -f "$constraints"' EXIT
sed -n 's/^\([a-z0-9-]*==[^ ]*\).*/\1/p' requirements-dev.lock >"$constraints"
"$venv/bin/python" -I -m pip install "${quiet[@]}" --compile --upgrade --constraint "$constraints" .

cp -r docs deploy/prometheus deploy/grafana "$stage/opt/orch/share/"
# Copies keep the modes of the source tree, and an earlier installation may have used a stricter umask.
chmod -R go+rX "$stage/opt/orch"
install -m 644 deploy/orchd.service "$stage/etc/systemd/system/orchd.service"
ln -sf /opt/orch/venv/bin/orch "$stage/usr/local/bin/orch"

if [ -z "$stage" ]; then
  # Members of the group may use the manager's socket without being root.
  getent group orch >/dev/null || groupadd --system orch
  if [ -d /run/systemd/system ]; then systemctl daemon-reload; fi
fi
if [ -n "$start" ]; then
  systemctl enable --quiet orchd.service
  # Returns when the daemon responds.
  systemctl restart orchd.service || fail "orchd did not start: see journalctl -u orchd"
  if "$venv/bin/orch" --host unix:///run/orch/manager.sock node info | grep '^Cluster:' >/dev/null; then
    echo 'orch is upgraded and its containers kept running. Check the cluster on a manager with: orch node ls'
  else
    echo 'orchd is running. Create a cluster with: orch cluster init'
    echo 'To join one instead, run the command that a manager prints for: orch cluster token worker'
  fi
elif [ -n "$stage" ]; then
  echo "orch is installed in $stage/opt/orch"
elif [ ! -d /run/systemd/system ]; then
  echo 'orch is installed. Let your init system start or restart /opt/orch/venv/bin/orchd'
elif systemctl is-active --quiet orchd.service; then
  echo 'orch is upgraded, but the old daemon is still running. Restart it with: systemctl restart orchd'
else
  echo 'orch is installed. Start its daemon with: systemctl enable --now orchd'
fi
