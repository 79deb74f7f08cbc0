#!/usr/bin/env bash
# Unpacks etcd 3.5 from Debian 13 into the test cache, and prints the directory of its programs. Needs root.
# Prints nothing if the package is not available. See tests/scripts/debian-13.sh.
set -euo pipefail
# shellcheck source=tests/scripts/debian-13.sh
. "$(dirname "$0")/debian-13.sh"

prefix=/var/cache/orch-tests/etcd-3.5

unpack() { unpack_packages etcd-server etcd-client; }

if install_once "$prefix" etcd usr/bin/etcd --version; then echo "$prefix/usr/bin"; fi
