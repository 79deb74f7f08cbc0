#!/usr/bin/env bash
# Checks the locked dependencies for known vulnerabilities with pip-audit.
#
#   tests/scripts/audit-dependencies.sh [pip-audit options, such as --ignore-vuln ID]
#
# Exits with 1 if it finds one. Without the tool or its database it prints the reason, and exits with 77 (skipped).
# PIP_AUDIT names an installed pip-audit. By default it is installed into a temporary environment.
set -euo pipefail
cd "$(dirname "$0")/../.."
python=.venv/bin/python
[ -x "$python" ] || python=python3
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

skip() {
  printf 'dependency audit skipped: %s (%s)\n' "$1" "$(tail -n 1 "$work/log" | cut -c 1-200)"
  exit 77
}
limited() {
  timeout --verbose --kill-after 2 "$@" </dev/null >"$work/log" 2>&1
}
# audit SECONDS FILE [OPTIONS] prints one line per vulnerability. It fails if the result is unknown.
# pip-audit exits with 1 for both findings and errors, so only its report can tell them apart.
audit() {
  rm -f "$work/report"
  limited "$1" "$PIP_AUDIT" --requirement "$2" --disable-pip --no-deps --timeout 5 --progress-spinner off \
    --cache-dir "$work/cache" --format json --output "$work/report" "${@:3}" || true
  [ -s "$work/report" ] && "$python" - "$work/report" 2>"$work/log" <<'PYTHON'
import json, sys

with open(sys.argv[1]) as report:
    packages = json.load(report)["dependencies"]
found = [(package, each) for package in packages for each in package.get("vulns", ())]
for package, each in found:
    print(package["name"], package["version"], each["id"], "fixed in:", *each["fix_versions"] or ["no release"])
skipped = [package["name"] for package in packages if "vulns" not in package]
sys.exit(f"no data for {', '.join(skipped)}" if skipped and not found else 0)
PYTHON
}

if [ -z "${PIP_AUDIT:-}" ]; then
  limited 20 "$python" -m venv --without-pip "$work/venv" || skip "cannot create an environment"
  limited 60 "$python" -m pip --python "$work/venv/bin/python" install --quiet --no-compile --only-binary :all: \
    --retries 0 --timeout 5 'pip-audit>=2.9,<3' || skip "cannot install pip-audit"
  PIP_AUDIT=$work/venv/bin/pip-audit
fi

# A mirror may answer without vulnerability data. A release with known vulnerabilities detects that in one request.
echo 'pyyaml==5.3' >"$work/canary"
found=$(audit 20 "$work/canary") || skip "the vulnerability database is unreachable"
[ -n "$found" ] || { echo "a vulnerable release passed" >"$work/log"; skip "the index has no vulnerability data"; }

found=$(audit 90 requirements-dev.lock "$@") || skip "the audit did not complete"
if [ -n "$found" ]; then
  printf 'dependency audit FAILED. Update these packages in requirements-dev.lock:\n%s\n' "$found" >&2
  exit 1
fi
echo "dependency audit ok"
