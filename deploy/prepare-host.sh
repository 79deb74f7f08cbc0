#!/usr/bin/env bash
# Installs missing packages on a Debian or Ubuntu host, and creates .venv from the lock file.
#
#   deploy/prepare-host.sh                   packages for a node and the examples, plus .venv
#   deploy/prepare-host.sh --no-dev-tools    the same, but .venv gets only what orch needs to run
#   deploy/prepare-host.sh --tests           also the packages for the tests
#   deploy/prepare-host.sh --python-only     only .venv, for unit tests or a remote client
#   deploy/prepare-host.sh --build-tools     only the packages that tools/build_release.py needs
#   deploy/prepare-host.sh --print-python    print the interpreter's path
#
# PYTHON names the interpreter, 3.15 or newer. Without it, .venv keeps its interpreter and a new one gets python3.
# If the host has none that is new enough, the script downloads the one of orch's releases to .venv-python.
# ORCH_VENV names a directory to use in place of .venv.
#
# The script is safe to rerun. It needs root (or sudo) only when packages are missing.
set -euo pipefail
cd "$(dirname "$0")/.."
export PATH="$PATH:/usr/sbin:/sbin"
# pip.conf may ask for --user, which fails in a virtual environment.
export PIP_USER=0

venv=${ORCH_VENV:-.venv}
downloaded=.venv-python

# Each entry is WHAT:PACKAGE, where WHAT is a command, a library or a pattern of files that the Debian package provides.
node_needs=(
  ip:iproute2 nft:nftables mount:mount libseccomp.so.2:libseccomp2 '/etc/ssl/certs/ca-*.crt:ca-certificates' haproxy:haproxy
  mkfs.ext4:e2fsprogs libnftables.so.1:libnftables1 restic:restic rsync:rsync mkfs.btrfs:btrfs-progs ssh:openssh-client
)
build_needs=(/usr/bin/python3:python3 zstd:zstd '/etc/ssl/certs/ca-*.crt:ca-certificates')
# For compose-examples/hello.
example_needs=(busybox:busybox-static curl:curl)
# redis-tools contains the Redis server, but no service that starts it.
test_needs=(
  '/usr/lib*/python3.*/http/server.py:python3' redis-check-rdb:redis-tools
  conntrack:conntrack prometheus:prometheus promtool:prometheus newuidmap:uidmap slirp4netns:slirp4netns
  apparmor_parser:apparmor keepalived:keepalived wg-quick:wireguard-tools wireguard-go:wireguard-go
  docker-registry:docker-registry cc:gcc /usr/include/stdio.h:libc6-dev git:git
  sysctl:procps ping:iputils-ping setcap:libcap2-bin xz:xz-utils zstd:zstd debootstrap:debootstrap
  openssl:openssl zsh:zsh fish:fish groff:groff-base etcd:etcd-server etcdctl:etcd-client pebble:pebble
  h2load:nghttp2-client patchelf:patchelf named:bind9 pdns_server:pdns-server
  '/usr/lib/*/pdns/libgsqlite3backend.so:pdns-backend-sqlite3'
)
# Chromium without a user interface needs far fewer libraries. Ubuntu offers Chromium only as a snap, which cannot run in
# the tests' namespaces; tests/e2e/web uses another build if it finds one, and is skipped otherwise.
if grep -qx ID=debian /etc/os-release 2>/dev/null; then
  test_needs+=(chromium-headless-shell:chromium-headless-shell '/usr/share/fonts/*/dejavu/DejaVuSansMono.ttf:fonts-dejavu-core')
fi

say() { printf 'prepare-host: %s\n' "$*" >&2; }
fail() { say "$*"; exit 1; }

needs=("${node_needs[@]}")
case "${1:-}" in
  "" | --no-dev-tools) needs+=("${example_needs[@]}") ;;
  --tests) needs+=("${example_needs[@]}" "${test_needs[@]}") ;;
  --python-only | --print-python | --build-tools) needs=() ;;
  *) fail "unknown option $1: see the usage at the top of this script" ;;
esac

# Prints the real path of an interpreter, which is outside of any virtual environment; fails if it is too old.
resolve_python() {
  "$1" -I -c 'import os, sys; sys.version_info >= (3, 15) or sys.exit(1); print(os.path.realpath(sys._base_executable))' 2>/dev/null
}

# Prints the interpreter to use. The arguments are candidates to try before those on PATH.
find_python() {
  local candidate
  if [ -n "${PYTHON:-}" ]; then
    resolve_python "$PYTHON" || fail "cannot use PYTHON=$PYTHON: it is not Python 3.15 or newer; correct or unset it"
    return
  fi
  for candidate in "$@" python3 $(compgen -c python3. | grep -Ex 'python3\.[0-9]+' | sort -urV); do
    if resolve_python "$candidate"; then return; fi
  done
  download_python >&2 || fail "cannot find or download Python 3.15: install it, or set PYTHON to its path"
  resolve_python "$downloaded/bin/python3"
}

# The stamp is written last, so an interrupted download is redone.
download_python() {
  cmp -s deploy/package/python.lock "$downloaded/orch-stamp" && return
  install_missing "${build_needs[@]}"
  say "downloading Python to $downloaded"
  rm -rf "$downloaded"
  /usr/bin/python3 -I tools/bundled_python.py "$downloaded" && cp deploy/package/python.lock "$downloaded/orch-stamp"
}

is_installed() {
  case "$1" in
    /*) compgen -G "$1" ;;
    lib*.so.*) ldconfig -p | grep -F "$1" ;;
    # Debian installs a dynamically linked busybox by default, which cannot start in an otherwise empty image.
    busybox) command -v busybox && ! ldd "$(command -v busybox)" ;;
    *) command -v "$1" ;;
  esac >/dev/null 2>&1
}

as_root() {
  if [ "$(id -u)" = 0 ]; then
    "$@"
  elif command -v sudo >/dev/null; then
    sudo "$@"
  else
    fail "cannot run '$*': it needs root and there is no sudo; run this script as root"
  fi
}

# Runs apt-get with its output in a file. apt itself waits only for dpkg's lock, not for those of its lists and downloads.
apt_get() {
  local log=$1 deadline=$((SECONDS + 300))
  until as_root env DEBIAN_FRONTEND=noninteractive LC_ALL=C apt-get "${@:2}" >"$log" 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] && grep -q '^E: Could not get lock' "$log" || return 1
    sleep 2
  done
}

install_packages() {
  command -v apt-get >/dev/null ||
    fail "cannot install $*: this host has no apt-get; install them with its own package manager and run this again"
  say "installing $*"
  # Only the programs are needed, so prevent packages from starting their services.
  local policy=/usr/sbin/policy-rc.d made_policy=
  if [ ! -e "$policy" ] || grep -qs "^# orch's installer" "$policy"; then # an interrupted run leaves its file
    printf "#!/bin/sh\n# orch's installer wrote this file, and deletes it again.\nexit 101\n" | as_root tee "$policy" >/dev/null
    as_root chmod 755 "$policy"
    made_policy=yes
  fi
  local options=(-qq -y --no-install-recommends -o DPkg::Lock::Timeout=300)
  local status=0 log
  log=$(mktemp)
  # The package lists may be missing or stale. Update them only if necessary.
  apt_get "$log" install "${options[@]}" "$@" || {
    apt_get "$log" update -qq || true
    cat "$log" >&2
    apt_get "$log" install "${options[@]}" "$@" || status=$?
  }
  [ -z "$made_policy" ] || as_root rm -f "$policy"
  if [ "$status" != 0 ]; then
    cat "$log" >&2
    fail "apt-get could not install $*: fix the error above and run this again"
  fi
  rm -f "$log"
  local service # PACKAGE:UNIT
  for service in prometheus:prometheus docker-registry:docker-registry etcd-server:etcd haproxy:haproxy \
    bind9:named keepalived:keepalived pdns-server:pdns; do
    if [[ " $* " == *" ${service%:*} "* ]] && command -v systemctl >/dev/null; then
      as_root systemctl disable "${service#*:}.service" >/dev/null 2>&1 || true
    fi
  done
}

# Prints the packages that provide those of the given needs that are not met.
missing_packages() {
  local need
  for need in "$@"; do is_installed "${need%%:*}" || echo "${need#*:}"; done | sort -u
}

install_missing() {
  local missing=($(missing_packages "$@"))
  [ ${#missing[@]} = 0 ] || install_packages "${missing[@]}"
}

case "${1:-}" in
  --print-python) find_python; exit ;;
  --build-tools) install_missing "${build_needs[@]}"; exit ;;
esac
python=$(find_python "$venv/bin/python")
missing=($(missing_packages "${needs[@]}"))
installing=
if ! "$python" -I -c 'import ensurepip, venv' 2>/dev/null; then
  install_packages "${python##*/}-venv" "${missing[@]}"
elif [ ${#missing[@]} != 0 ] && [ "${1:-}" = --tests ] && [[ " ${missing[*]} " != *" ca-certificates "* ]]; then
  # There are many, and pip needs none of them.
  install_packages "${missing[@]}" &
  installing=$!
  trap wait EXIT
elif [ ${#missing[@]} != 0 ]; then
  install_packages "${missing[@]}"
fi

# The stamp covers every input of .venv. It is written last, so an interrupted installation is redone.
stamp="$python $("$python" -I -c 'import sys; print(sys.version)') $(cat pyproject.toml requirements-dev.lock | sha256sum) $PWD"
installed_stamp=$(cat "$venv/orch-stamp" 2>/dev/null || true)
only=()
if [ "${1:-}" = --no-dev-tools ] && [ "$installed_stamp" != "$stamp" ]; then
  stamp+=" without development tools"
  only=($(cat deploy/{node,build}-packages.txt) editables)
fi
if [ "$installed_stamp" != "$stamp" ]; then
  say "creating $venv (with $python)"
  if [ "$(resolve_python "$venv/bin/python")" != "$python" ] || ! "$venv/bin/python" -I -c 'import pip' 2>/dev/null; then
    [ -e "$venv/pyvenv.cfg" ] || [ -z "$(ls -A "$venv" 2>/dev/null)" ] ||
      fail "cannot replace $venv: it is not a virtual environment; remove it, or set ORCH_VENV to another directory"
    "$python" -I -m venv --clear "$venv"
  fi
  quiet=(--quiet --quiet --disable-pip-version-check --no-input)
  # Install the hash-checked dependencies first, so that orch is built with the locked backend.
  bash deploy/install-locked.sh "$venv/bin/python" "${only[@]}"
  # pip would compile on one core. Like pip, ignore files that are not valid Python.
  "$venv/bin/python" -I -W ignore -m compileall -qq -j 0 "$venv/lib" || true
  "$venv/bin/python" -I -m pip install "${quiet[@]}" --no-deps --no-build-isolation --editable .
  printf '%s' "$stamp" >"$venv/orch-stamp"
fi
# An editable installation has no bytecode. A user who cannot write it would compile the sources for every command.
"$venv/bin/python" -I -m compileall -qq agent cli client common gateway manager proto || say "cannot write bytecode; orch will start slowly"
[ -z "$installing" ] || wait "$installing"
