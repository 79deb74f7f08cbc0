#!/bin/sh
# Runs a program of an unpacked firewall or of Docker, as if it were installed on the current playground node.
#
#   on-host.sh HOSTS PROGRAM ARGUMENT...
#
# HOSTS has a directory for each node, which is named after the inode of its network namespace. The directory has the
# node's own /etc, /run and /var/lib, and a link to the unpacked packages. Other namespaces, such as this machine's, are refused.
set -eu
host=$1/$(stat --dereference --format %i /proc/self/ns/net)
shift
[ -d "$host" ] || { echo "$1: refused, because this is not the network namespace of a test's node" >&2; exit 126; }

exec unshare --mount --propagation slave sh -ec '
  cd "$0"
  # Only the settings below /proc/sys/net belong to the namespace.
  mount --bind /proc/sys/net /proc/sys/net
  mount --rbind /proc/sys /proc/sys
  mount -o remount,bind,ro /proc/sys
  # dockerd would load an AppArmor profile, and containerd would create a directory.
  for hidden in /sys/kernel/security /opt /var/log; do [ ! -d $hidden ] || mount -t tmpfs hidden $hidden; done
  mount -t overlay -o lowerdir=packages/etc:/etc etc /etc
  for own in etc/* run var/lib; do mount --bind $own /$own; done
  mount -t overlay -o lowerdir=packages/usr:/usr usr /usr
  cd /
  cache=/var/cache/orch-tests
  export PATH=$cache/dockerd-26/bin:$cache/docker-28/bin:/usr/sbin:/usr/bin DOCKER_HOST=unix:///run/docker.sock
  exec "$@"' "$host" "$@"
