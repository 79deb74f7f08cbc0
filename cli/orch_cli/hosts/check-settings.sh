#!/bin/sh
# Fails if this host relies on something that orch has removed, so that the new orchd would not start or not work.
# It changes nothing. `orch node upgrade` runs it before it installs anything, and orch-activate before it switches.
set -eu
status=0
say() { printf '%s\n' "$*" >&2; status=1; }

units=$(find -L /etc/systemd/system/orchd.service /etc/systemd/system/orchd.service.d/*.conf \
  /run/systemd/system/orchd.service.d/*.conf 2>/dev/null || true)
environment_files=$(sed -n 's/^\s*EnvironmentFile\s*=\s*-\?//p' $units /dev/null)
# A running daemon shows the settings of other init systems too.
daemons=$(grep -lszx '/opt/orch/.*/bin/orchd' /proc/[0-9]*/cmdline | sed 'p; s/cmdline/environ/')

# Takes a setting that is gone, and what to do about it.
refuse() {
  for file in $units $environment_files $daemons; do
    if tr '\0' '\n' 2>/dev/null <"$file" | grep -v '^\s*[#;]' | grep -qE -e "$1([^a-zA-Z_-]|\$)"; then
      case "$file" in /proc/*) file="the running orchd (process $(echo "$file" | cut -d/ -f3))" ;; esac
      say "$file has $1, which orch no longer supports: $2, and restart orchd"
      return
    fi
  done
}

for flag in advertise listen metrics manager-metrics; do refuse "--$flag-address" "write --$flag-addr"; done
for name in --allow ORCHD_ALLOW; do refuse $name 'remove it, because orch team update TEAM --allow has replaced it'; done
refuse /opt/orch/venv 'write /opt/orch/current'

# These settings may be the only record of where the state directory is.
[ ! -d /var/lib/orch/orchd.service.d ] || say "an earlier uninstallation has kept orchd's settings in" \
  '/var/lib/orch/orchd.service.d: move that directory to /etc/systemd/system/'
exit $status
