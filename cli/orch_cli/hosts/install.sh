#!/bin/sh
# Downloads orch's package for this host, verifies its checksum, and installs it with apt.
#
#   sudo sh install.sh [ADDRESS [VERSION]]
#
# ADDRESS is the URL or the directory of a release. The copy of this script in a published release knows its own.
# With VERSION, a release of any other version is refused.
set -eu
default_address=''

fail() { printf 'install: %s\n' "$*" >&2; exit 1; }
is_older() { dpkg --compare-versions "$1" lt "$2"; }

check_host() {
  [ "$(id -u)" = 0 ] || fail "installing orch needs root: run this script with sudo"
  command -v apt-get >/dev/null ||
    fail "a node needs Debian or Ubuntu; for the command line alone, install the release's wheel with pipx"
  architecture=$(dpkg --print-architecture)
  case "$architecture" in
    amd64 | arm64) ;;
    *) fail "a node needs a 64-bit system on amd64 or arm64, but this one is $architecture" ;;
  esac
  # An existing node must stay able to upgrade, also offline, when only its data is left.
  if [ -e /opt/orch/share ] || [ -e /var/lib/orch ]; then return; fi
  system=$(. /etc/os-release && echo "$ID ${VERSION_ID:-}")
  for oldest in 'debian 12' 'ubuntu 24.04'; do
    if [ "${system% *}" = "${oldest% *}" ] && [ -n "${system#* }" ] && is_older "${system#* }" "${oldest#* }"; then
      fail "$system is not supported, because its HAProxy and restic are too old: upgrade the host to $oldest or later"
    fi
  done
}

# Debian's sudo drops the host's proxy settings.
use_proxy() {
  for setting in $(grep -hisoP '^(export )?\K(https?|no)_proxy=\S*' /etc/environment | tr -d "\"'"); do
    printenv "${setting%%=*}" >/dev/null || export "${setting?}"
  done
}

# apt itself waits only for dpkg's lock, and not for the locks of its lists and downloads.
apt_get() {
  deadline=$(($(date +%s) + 300))
  until DEBIAN_FRONTEND=noninteractive LC_ALL=C apt-get -qq -o DPkg::Lock::Timeout=300 "$@" </dev/null >"$work/log" 2>&1; do
    [ "$(date +%s)" -lt $deadline ] && grep -q '^E: Could not get lock' "$work/log" || return 1
    sleep 2
  done
}

apt_install() {
  set -- install --yes --no-install-recommends --no-remove "$@"
  apt_get "$@" && return
  if grep -q '^E: Packages were downgraded' "$work/log"; then
    fail "a newer version of orch is installed, so nothing was changed: use the address of that release, or of a later one"
  fi
  # Unless the failure was dpkg's, the package lists may be missing or stale.
  if ! grep -q '^E: Sub-process' "$work/log"; then
    apt_get update || cat "$work/log" >&2
    apt_get "$@" && return
  fi
  # Leave out dpkg's progress and its summaries, which would bury the cause.
  grep -Ev '^(\(Reading|Selecting|Preparing|Unpacking|Setting up|Processing|Errors were|E: Sub-process| /)' "$work/log" >&2 || true
  fail "apt could not install the package: fix the error above, and run this again"
}

fetch() {
  case "$address" in
    *://*)
      command -v curl >/dev/null || apt_install curl ca-certificates
      curl --fail --silent --show-error --location --retry 2 --connect-timeout 20 --speed-time 60 --speed-limit 1000 \
        --output "$work/$1" "$address/$1" ;;
    *) cp "$address/$1" "$work/$1" ;;
  esac || fail "cannot get $address/$1, so nothing was installed: check the address, and that /var/tmp has 100 MB free"
}

main() {
  case "${1:-}" in -*) fail "unknown option $1: the only arguments are the address of a release, and its version" ;; esac
  address=${1:-$default_address}
  address=${address%/}
  [ -n "$address" ] || fail "this script does not know its release: run it with the release's URL or directory"
  umask 022
  PATH=$PATH:/usr/sbin:/sbin
  check_host
  use_proxy
  work=$(mktemp -d /var/tmp/orch-install.XXXXXX) || fail "cannot write to /var/tmp: free some space, and run this again"
  trap 'rm -rf "$work"' EXIT
  trap 'exit 1' HUP INT TERM
  chmod 755 "$work" # apt reads the package as its own user.

  fetch SHA256SUMS
  line=$(grep -m 1 -E "^[0-9a-f]{64}  orch_${2:-[^/ ]+}_$architecture\.deb\$" "$work/SHA256SUMS") ||
    fail "the release at $address has no package of orch${2:+ $2} for $architecture: check the address"
  package=${line##* }
  echo "Installing $package"
  fetch "$package"
  (cd "$work" && echo "$line" | sha256sum --check --status) ||
    fail "$package is damaged, because its checksum is wrong. Nothing was installed: run this again"
  chmod 644 "$work/$package"
  apt_install --reinstall "$work/$package"
  sed -n 's/^orch: //p' "$work/log"
}

# The shell reads a function completely before it runs any of it, so a script that was cut short does nothing.
{ main "$@"; }
