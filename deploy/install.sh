#!/usr/bin/env bash
# Builds the package of this checkout for this host, and installs it. The build needs conda-forge and PyPI.
#
#   sudo deploy/install.sh
set -euo pipefail
cd "$(dirname "$0")/.."

fail() { printf 'install: %s\n' "$*" >&2; exit 1; }
[ $# = 0 ] || fail "unknown option $1: this script has none; to uninstall orch, run: sudo apt remove orch"
[ "$(id -u)" = 0 ] || fail "installing orch needs root: run this script with sudo"
command -v dpkg >/dev/null || fail "a node needs Debian or Ubuntu"
# Debian's sudo drops the host's proxy settings.
while IFS== read -r name value; do
  [ -n "${!name:-}" ] || export "$name=${value//[\"\']/}"
done < <(grep -hisoP '^(export )?\K(https?|no)_proxy=\S*' /etc/environment)

# Refuse an unfit host before the build, unless it is a node already.
if [ ! -e /opt/orch/share ] && [ ! -e /var/lib/orch ] && command -v python3 >/dev/null; then python3 -I common/orch_model/host_check.py; fi
# Through bash, because this tree may be in a /tmp that forbids programs.
bash deploy/prepare-host.sh --build-tools
release=$(mktemp -d /var/tmp/orch-release.XXXXXX)
trap 'rm -rf "$release"' EXIT
echo 'Building the package. This takes about a minute.'
/usr/bin/python3 -Es tools/build_release.py --architecture "$(dpkg --print-architecture)" --directory "$release"
sh "$release/install.sh" "$release"
