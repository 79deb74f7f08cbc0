#!/usr/bin/env bash
# Runs a shell command in a freshly installed Debian, as root in /root/orch, a clone of HEAD. It uses this machine's
# kernel and network, and removes the system afterwards. Needs root and .venv.
#
#   tests/support/guest/fresh-debian.sh bookworm tests/run.sh
#   tests/support/guest/fresh-debian.sh trixie deploy/quickstart.sh
set -euo pipefail
cd "$(dirname "$0")/../../.."
export PATH="$PATH:/usr/sbin:/sbin"
release=$1 command=$2

image=$(PYTHONPATH=tests .venv/bin/python -c 'import sys, support.guest.hosts as hosts; print(hosts.base_image(sys.argv[1]))' "$release" | tail -n 1)
root=$(mktemp -d -p /var/tmp)
trap 'rm -rf --one-file-system "$root"' EXIT

enter() {
  local image=$1 root=$2 command=$3 folder
  mount -o loop,ro "$image/disk.img" /mnt
  cp -a /mnt/. "$root"
  umount /mnt
  git clone --quiet . "$root/root/orch"
  cp /etc/resolv.conf /etc/hosts "$root/etc"
  cp /etc/ssl/certs/ca-certificates.crt "$root/etc/host-ca.crt"
  mount --bind "$root" "$root"
  for folder in /dev /proc /sys /var/cache/orch-tests; do mount --mkdir --rbind "$folder" "$root$folder"; done
  mount -t tmpfs -o mode=755 run "$root/run"
  # Not chroot, in which the kernel refuses to create user namespaces.
  cd "$root"
  pivot_root . mnt
  umount --lazy /mnt
  cd /root/orch
  exec env -i HOME=/root LANG=C.UTF-8 PATH=/usr/sbin:/usr/bin {PIP_CERT,SSL_CERT_FILE}=/etc/host-ca.crt bash -c "$command"
}

unshare --mount --propagation private bash -ec "$(declare -f enter); enter \"\$@\"" fresh-debian "$image" "$root" "$command"
