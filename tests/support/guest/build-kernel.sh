#!/usr/bin/env bash
# Builds the User Mode Linux kernel for these tests from Debian's source and caches it (10 MB). Takes up to ten minutes on
# two cores and 2 GB of temporary disk space. Needs root to install missing packages.
#
#   tests/support/guest/build-kernel.sh
#   tests/support/guest/build-kernel.sh --path    only prints where the kernel for this processor is cached
set -euo pipefail
cd "$(dirname "$0")"

config=$PWD/kernel.config
# User Mode Linux saves a process's registers in a buffer of a fixed size. The host accepts a buffer that is longer than
# the processor's XSAVE area, but refuses a shorter one, and the guest then panics. 12 KiB hold AMX's 11,008 bytes.
# A processor that needs more says so in AT_MINSIGSTKSZ, which includes the XSAVE area, and gets a kernel of its own.
needed_bytes=$(LD_SHOW_AUXV=1 env true | awk '$1 == "AT_MINSIGSTKSZ:" {bytes = $2} END {print bytes + 0}')
register_bytes=$((needed_bytes > 12288 ? (needed_bytes + 1023) / 1024 * 1024 : 12288))
kernel=/var/cache/orch-tests/linux-$(sha256sum "$config" | cut -c1-12)-$register_bytes
if [ "${1:-}" = --path ]; then
  echo "$kernel"
  exit
fi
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
# Newer kernels ask the host for the size, and have no such constant.
offsets=$work/arch/x86/um/user-offsets.c
if grep --quiet HOST_FP_SIZE "$offsets"; then
  sed --in-place "s/(HOST_FP_SIZE, 2696)/(HOST_FP_SIZE, $register_bytes)/" "$offsets"
  grep --quiet "HOST_FP_SIZE, $register_bytes" "$offsets" || { echo "build-kernel: cannot set HOST_FP_SIZE in this kernel source" >&2; exit 1; }
fi
make --directory "$work" ARCH=um KCONFIG_ALLCONFIG="$config" allnoconfig >"$work/log" 2>&1
while read -r option; do
  grep --quiet --fixed-strings --line-regexp "$option" "$work/.config" || { echo "build-kernel: this kernel source does not support $option" >&2; exit 1; }
done < <(grep --invert-match '^#' "$config")
make --directory "$work" ARCH=um --jobs "$(nproc)" linux >>"$work/log" 2>&1 || { tail -n 20 "$work/log" >&2; exit 1; }
install -D "$work/linux" "$kernel"
echo "build-kernel: built $kernel"
