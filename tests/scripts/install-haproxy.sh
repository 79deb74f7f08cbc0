#!/usr/bin/env bash
# Unpacks HAProxy 3.0 from Debian 13 into the test cache, and prints the directory of its program. Needs root and patchelf.
# Prints nothing if the package is not available. See tests/scripts/debian-13.sh.
set -euo pipefail
# shellcheck source=tests/scripts/debian-13.sh
. "$(dirname "$0")/debian-13.sh"

prefix=/var/cache/orch-tests/haproxy-3.0

# The program needs a newer C library than Debian 12's, so it brings all its libraries and their loader.
unpack() {
  local program=root/usr/sbin/haproxy loader
  unpack_packages haproxy libc6 libcrypt1 libgcc-s1 libjemalloc2 liblua5.4-0 libopentracing-c-wrapper0t64 libopentracing1 \
    libpcre2-8-0 libssl3t64 libstdc++6 libzstd1 zlib1g || return
  loader=$(find root/usr/lib/*-linux-gnu* -maxdepth 1 -name 'ld-linux*')
  # Unlike RUNPATH, RPATH also applies to the libraries' own dependencies.
  patchelf --set-interpreter "$prefix/${loader#root/}" --force-rpath --set-rpath "$prefix/$(dirname "${loader#root/}")" "$program" &&
    mkdir root/bin && mv "$program" root/bin
}

if install_once "$prefix" HAProxy bin/haproxy -v; then echo "$prefix/bin"; fi
