#!/usr/bin/env bash
# Checks the repository's spelling and builds the documentation in build/site. Fails on broken links.
#
# The tools have their own environment, .venv-docs, so that the quick start and the tests do not install them.
set -euo pipefail
cd "$(dirname "$0")/../.."

venv=.venv-docs
if ! cmp -s requirements-docs.lock "$venv/installed.lock"; then
  # Borrowing pip from .venv saves several seconds.
  [ -x .venv/bin/python ] || ORCH_VENV=.venv deploy/prepare-host.sh --python-only
  .venv/bin/python -m venv --clear --without-pip "$venv"
  .venv/bin/python -m pip --python "$venv/bin/python" install --quiet --no-compile --require-hashes -r requirements-docs.lock
  cp requirements-docs.lock "$venv/installed.lock"
fi

status=0
"$venv/bin/codespell" &
spelling=$!
NO_MKDOCS_2_WARNING=1 "$venv/bin/mkdocs" build --strict || status=$?
wait "$spelling" || status=$?
[ "$status" != 0 ] || echo "documentation ok: open build/site/index.html"
exit "$status"
