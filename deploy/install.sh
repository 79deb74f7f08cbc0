#!/usr/bin/env bash
# Installs orch on this host in /opt/orch, with its systemd unit, its accounts, HAProxy, shell completion and a man page.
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
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
constraints=$scratch/constraints
sed -n 's/^\([a-z0-9-]*==[^ ]*\).*/\1/p' requirements-dev.lock >"$constraints"
"$venv/bin/python" -I -m pip install "${quiet[@]}" --compile --upgrade --constraint "$constraints" . argparse-manpage

cp -r docs deploy/prometheus deploy/grafana "$stage/opt/orch/share/"
# Copies keep the modes of the source tree, and an earlier installation may have used a stricter umask.
chmod -R go+rX "$stage/opt/orch"
install -m 644 deploy/orchd.service "$stage/etc/systemd/system/orchd.service"
ln -sf /opt/orch/venv/bin/orch "$stage/usr/local/bin/orch"

# `docker -H ssh://NODE` runs `docker` on the node. Provide a stub, but only while there is no real client.
stub=$stage/usr/local/bin/docker
if [ ! -L "$stub" ] && grep -qs "^# orch's docker stub" "$stub"; then rm "$stub"; fi
if [ ! -e "$stub" ] && [ ! -L "$stub" ] && { [ -n "$stage" ] || ! PATH=$PATH:/usr/bin:/snap/bin command -v docker >/dev/null; }; then
  install -m 755 deploy/docker-stub.sh "$stub"
fi

# Installs the output of a command as the file $1. A failure leaves the previous file in place.
install_output() {
  "${@:2}" >"$scratch/output"
  install -D -m 644 "$scratch/output" "$stage$1"
}
install_output /usr/local/share/bash-completion/completions/orch "$venv/bin/orch" completion bash
install_output /usr/local/share/zsh/site-functions/_orch "$venv/bin/orch" completion zsh
# Debian's fish does not search /usr/local.
install_output /etc/fish/completions/orch.fish "$venv/bin/orch" completion fish
install_output /usr/local/share/man/man1/orch.1 "$venv/bin/python" tools/man_page.py

if [ -z "$stage" ]; then
  # Members of the group may use the manager's socket without being root.
  getent group orch >/dev/null || groupadd --system orch
  # HAProxy runs as this user, which can read the keys of routes and connect to their tasks.
  getent passwd orch-proxy >/dev/null ||
    useradd --system --user-group --no-create-home --home-dir /nonexistent --shell /usr/sbin/nologin orch-proxy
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
