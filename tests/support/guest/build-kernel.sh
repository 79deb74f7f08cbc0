#!/usr/bin/env bash
# Builds the User Mode Linux kernel for these tests from Debian's source and caches it (10 MB). Takes up to ten minutes on
# two cores and 2 GB of temporary disk space. Needs root to install missing packages.
#
#   tests/support/guest/build-kernel.sh
set -euo pipefail
cd "$(dirname "$0")"

config=$PWD/kernel.config
# As in machine.py: the cache is keyed by the configuration.
kernel=/var/cache/orch-tests/linux-$(sha256sum "$config" | cut -c1-12)
if [ -x "$kernel" ]; then
  echo "build-kernel: $kernel already exists"
  exit
fi

packages=(linux-source bc bison flex gcc libc6-dev make xz-utils)
if ! dpkg-query --show "${packages[@]}" >/dev/null 2>&1; then
  echo "build-kernel: installing ${packages[*]}"
  apt-get update -qq || true
  DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends "${packages[@]}" >/dev/null
fi
source=$(find /usr/src -maxdepth 1 -name 'linux-source-*.tar.xz' | sort --version-sort | tail -n 1)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

echo "build-kernel: building $(basename "$source" .tar.xz)"
tar --extract --file "$source" --directory "$work" --strip-components 1
make --directory "$work" ARCH=um KCONFIG_ALLCONFIG="$config" allnoconfig >"$work/log" 2>&1
while read -r option; do
  grep --quiet --fixed-strings --line-regexp "$option" "$work/.config" || { echo "build-kernel: this kernel source does not support $option" >&2; exit 1; }
done < <(grep --invert-match '^#' "$config")
make --directory "$work" ARCH=um --jobs "$(nproc)" linux >>"$work/log" 2>&1 || { tail -n 20 "$work/log" >&2; exit 1; }
install -D "$work/linux" "$kernel"
echo "build-kernel: built $kernel"
