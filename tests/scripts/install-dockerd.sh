#!/usr/bin/env bash
# Unpacks dockerd 26, buildx and containerd from Debian 13 into the test cache, and prints the directory of the programs.
# Needs root, and the host's runc and iptables to run containers.
# Prints nothing if the packages are not available. See tests/scripts/debian-13.sh.
set -euo pipefail
# shellcheck source=tests/scripts/debian-13.sh
. "$(dirname "$0")/debian-13.sh"

prefix=/var/cache/orch-tests/dockerd-26

unpack() {
  unpack_packages docker.io docker-buildx containerd tini || return
  mkdir root/bin
  find root/usr/bin root/usr/sbin root/usr/libexec -type f -exec mv --target-directory root/bin {} +
  ln -sf tini-static root/bin/docker-init
}

if install_once "$prefix" dockerd bin/dockerd --version; then echo "$prefix/bin"; fi
