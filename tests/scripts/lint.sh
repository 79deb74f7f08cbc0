#!/usr/bin/env bash
# Runs the static checks in parallel, and reports them in order. Needs .venv (deploy/prepare-host.sh --python-only).
set -euo pipefail
cd "$(dirname "$0")/../.."
export PATH="$PWD/.venv/bin:$PATH"
outputs=$(mktemp -d)
trap 'rm -rf "$outputs"' EXIT

names=() commands=() pids=()
# check NAME COMMAND...
check() {
  "${@:2}" >"$outputs/${#names[@]}" 2>&1 &
  names+=("$1") commands+=("${*:2}") pids+=($!)
}

check "lint" ruff check --quiet .
check "format" ruff format --quiet --check .
check "types" mypy
check "imports" lint-imports
check "JavaScript" tests/scripts/lint-javascript.sh
check "style" python tools/check_style.py
check "rules for tests" python tools/check_test_rules.py
check "references" python tools/check_references.py
check "code blocks in guides" env PYTHONPATH=tests python -m support.docs.pages
check "generated code" python tools/generate.py --check
check "defaults page" python tools/defaults_page.py --check
check "command pages" python tools/command_pages.py --check
check "guarantees page" python tools/guarantees_page.py --check
check "upgrade steps" python tools/interface.py --check

status=0
for i in "${!names[@]}"; do
  if wait "${pids[i]}"; then
    printf '%-22s %s\n' "${names[i]}" "$(grep -m 1 '^SKIPPED' "$outputs/$i" || echo ok)"
  else
    printf '%-22s FAILED: %s\n' "${names[i]}" "${commands[i]}"
    cat "$outputs/$i"
    status=1
  fi
done
exit "$status"
