#!/usr/bin/env bash
# Checks the web UI's JavaScript for undefined names, bad imports and unused code (see biome.jsonc).
# Installs Biome from conda-forge, so neither Node.js nor root is needed.
set -euo pipefail
cd "$(dirname "$0")/../.."

# The web UI has the same limit as the Python code.
if LC_ALL=C.UTF-8 grep -nE '^.{121}' gateway/orch_gateway/web/static/*.*; then
  echo "These lines are longer than 120 characters."
  exit 1
fi

prefix=$PWD/.venv-biome
if [ ! -x "$prefix/bin/biome" ]; then
  command -v micromamba >/dev/null || { echo "SKIPPED: put micromamba on PATH to check it"; exit 0; }
  micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge biome=2.4 >/dev/null
fi
report=$("$prefix/bin/biome" lint --colors=off --no-errors-on-unmatched --max-diagnostics=100 2>&1) || { echo "$report"; exit 1; }
