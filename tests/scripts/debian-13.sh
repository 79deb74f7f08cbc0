# shellcheck shell=bash
# Functions that unpack packages of Debian 13 into the test cache. The host's own package lists stay as they are.
#
# The packages come from the host's Debian mirror. On other distributions, set DEBIAN_MIRROR to the URL of one, and
# install debian-archive-keyring.

# use_debian_13 [OPTION...]: fetches its package lists into this directory, and sets `apt` to the command that uses them.
use_debian_13() {
  local mirror
  # shellcheck disable=SC2016 # apt expands the field
  mirror=${DEBIAN_MIRROR:-$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)}
  [ -n "$mirror" ] || return 1
  mkdir -p lists/partial
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror trixie main" >sources.list
  apt=(apt-get -qq -o "Dir::Etc::SourceList=$PWD/sources.list" -o Dir::Etc::SourceParts=/dev/null
    -o "Dir::State::Lists=$PWD/lists" -o Dir::State::Status=/dev/null -o "Dir::Cache=$PWD" -o Acquire::Languages=none "$@")
  "${apt[@]}" update
}

# unpack_packages PACKAGE...: unpacks them into ./root.
unpack_packages() {
  local package
  use_debian_13 && "${apt[@]}" download "$@" || return
  for package in ./*.deb; do dpkg --extract "$package" root || return; done
}

# install_once PREFIX NAME PROGRAM ARGUMENT: unless PREFIX exists, calls the script's function `unpack` in an empty
# directory and moves ./root to PREFIX. Fails, and keeps nothing, unless PREFIX/PROGRAM then runs.
install_once() {
  [ ! -d "$1" ] || return 0
  mkdir -p "${1%/*}"
  scratch=$(mktemp -d "$1.XXXXXX")
  trap 'rm -rf "$scratch"' EXIT
  chown _apt "$scratch" 2>/dev/null || true # apt downloads as this user
  if ! (cd "$scratch" && unpack && mv --no-target-directory root "$1" && "$1/$3" "$4" >/dev/null) >&2; then
    rm -rf "$1"
    echo "SKIPPED Debian 13's $2: set DEBIAN_MIRROR to a mirror that is reachable, and install debian-archive-keyring" >&2
    return 1
  fi
}
