#!/usr/bin/env bash
# Unpacks etcd 3.5 from Debian 13 into the test cache, and prints the directory of its programs. Needs root.
# Prints nothing if the package is not available. The host's own package lists stay as they are.
#
# The package comes from the host's Debian mirror. On other distributions, set DEBIAN_MIRROR to the URL of one, and
# install debian-archive-keyring.
set -euo pipefail

prefix=/var/cache/orch-tests/etcd-3.5

unpack() {
  local mirror
  # shellcheck disable=SC2016 # apt expands the field
  mirror=${DEBIAN_MIRROR:-$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)}
  [ -n "$mirror" ] || return 1
  mkdir -p lists/partial
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror trixie main" >sources.list
  local apt=(apt-get -qq -o "Dir::Etc::SourceList=$PWD/sources.list" -o Dir::Etc::SourceParts=/dev/null
    -o "Dir::State::Lists=$PWD/lists" -o Dir::State::Status=/dev/null -o "Dir::Cache=$PWD" -o Acquire::Languages=none)
  "${apt[@]}" update && "${apt[@]}" download etcd-server etcd-client &&
    dpkg --extract etcd-server_*.deb root && dpkg --extract etcd-client_*.deb root &&
    root/usr/bin/etcd --version >/dev/null && mv --no-target-directory root "$prefix"
}

if [ ! -d "$prefix" ]; then
  mkdir -p "${prefix%/*}"
  scratch=$(mktemp -d "$prefix.XXXXXX")
  trap 'rm -rf "$scratch"' EXIT
  chown _apt "$scratch" 2>/dev/null || true # apt downloads as this user
  if ! (cd "$scratch" && unpack) >&2; then
    echo "install-etcd: SKIPPED Debian 13's etcd: set DEBIAN_MIRROR to a mirror that is reachable, and install debian-archive-keyring" >&2
    exit 0
  fi
fi
echo "$prefix/usr/bin"
