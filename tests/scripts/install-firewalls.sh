#!/usr/bin/env bash
# Unpacks iptables, ufw, firewalld and Docker into the test cache, for tests/support/hosts. Needs root.
# Nothing is installed, so no firewall starts on this machine. --long adds Debian 13's firewalls.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin"
scripts=$(realpath "$(dirname "$0")")
# shellcheck source=tests/scripts/debian-13.sh
. "$scripts/debian-13.sh"

firewalls=(iptables ufw firewalld dbus-daemon)

# unpack_with_dependencies PACKAGE...: unpacks them into ./root with `apt`, and does the work of their maintainer scripts.
unpack_with_dependencies() {
  local name package
  mkdir -p archives/partial root/usr/{bin,sbin,lib,lib64} root/etc/iptables
  "${apt[@]}" install --yes --download-only --reinstall --no-install-recommends -o Debug::NoLocking=1 \
    -o "Dir::Cache::archives=$PWD/archives" -o "Dir::State::extended_states=$PWD/states" "$@" || return
  # apt does not install these together with ufw.
  (cd archives && "${apt[@]}" download -o APT::Sandbox::User=root iptables-persistent netfilter-persistent) || return
  for name in bin sbin lib lib64; do ln -s "usr/$name" "root/$name"; done
  for package in archives/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar -xC root --keep-directory-symlink --exclude=./usr/share/{doc,man,locale} || return
  done
  for name in ip{,6}tables{,-save,-restore}; do ln -sf xtables-nft-multi "root/usr/sbin/$name"; done
  cp root/usr/share/ufw/{iptables/*.rules,ufw.conf} root/etc/ufw/ || return
  # These programs must not load or unload kernel modules.
  for name in modprobe rmmod; do ln -sf /usr/bin/true "root/usr/sbin/$name"; done
}

# This distribution's packages, with the dependencies that this machine lacks.
unpack() {
  local docker=() apt=(apt-get -qq)
  command -v runc >/dev/null || docker+=(runc)
  [ -n "$("$scripts/install-dockerd.sh")" ] || command -v dockerd >/dev/null || docker+=(docker.io)
  "${apt[@]}" update && unpack_with_dependencies "${firewalls[@]}" "${docker[@]}" || return
  # Without bytecode, each call of ufw or firewall-cmd takes several times as long as on a real host.
  /usr/bin/python3 -m compileall -qq root/usr/lib/python3
}
prefix=/var/cache/orch-tests/firewalls
if [ ! -d "$prefix" ]; then
  mkdir -p "${prefix%/*}"
  scratch=$(mktemp -d "$prefix.XXXXXX")
  chown _apt "$scratch" 2>/dev/null || true # apt downloads as this user
  (cd "$scratch" && unpack && mv --no-target-directory root "$prefix") ||
    echo "install-firewalls: SKIPPED the firewalls: fix the error above and try again" >&2
  rm -rf "$scratch"
fi

[ "${1:-}" = --long ] || exit 0

# Debian 13's packages with all their dependencies, down to Python and the C library.
unpack() {
  use_debian_13 && unpack_with_dependencies "${firewalls[@]}" nftables || return
  chroot root /usr/bin/python3 -m compileall -qq /usr/lib
}
install_once /var/cache/orch-tests/firewalls-debian-13 firewalls usr/sbin/modprobe --version || true
