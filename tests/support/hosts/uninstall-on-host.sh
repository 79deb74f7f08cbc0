#!/bin/sh
# Runs deploy/package/prerm for the playground node whose network namespace this is. Its orchd must have stopped.
#
#   uninstall-on-host.sh STATE_DIRECTORY VIRTUAL_ENVIRONMENT
#
# The script finds the node's state and orch's Python in their usual places. It sees none of this machine's processes,
# cgroups or users of orch, and the machine's programs and settings are read-only.
set -eu
cd "$(dirname "$0")/../../.."
exec unshare --mount --propagation private --pid --fork --mount-proc sh -ec '
  umount --lazy /sys
  mount -t sysfs sysfs /sys
  mount -t tmpfs run /run
  mkdir -p /run/opt/upper /run/opt/work /run/lib/orch
  mount -t overlay -o lowerdir=/opt,upperdir=/run/opt/upper,workdir=/run/opt/work opt /opt
  mkdir -p /opt/orch
  mount -t tmpfs orch /opt/orch
  ln -s "$2" /opt/orch/latest
  mount --bind "$1" /run/lib/orch
  mount --rbind /run/lib /var/lib
  # The checkout may be below a directory that is now covered.
  [ -d "$0" ] || mount --mkdir --no-canonicalize --rbind . "$0"
  for accounts in passwd group; do
    grep -v ^orch /etc/$accounts >/run/$accounts
    mount --bind /run/$accounts /etc/$accounts
  done
  for protected in /usr /etc; do
    mount --rbind $protected $protected
    mount -o remount,bind,ro $protected
  done
  exec bash deploy/package/prerm remove' "$PWD" "$@"
