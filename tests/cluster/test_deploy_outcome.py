"""The exit status of a deploy tells whether its programs work."""

from __future__ import annotations

from cluster.playground_driver import Playground

CRASHING = """\
services:
  web:
    image: test:1
    command: [sh, -c, "sleep 0.8; echo no database; exit 1"]
    deploy: {restart_policy: {delay: 0s}}
  migrate:
    image: test:1
    command: [sh, -c, "sleep 0.8; echo bad schema; exit 2"]
    deploy: {restart_policy: {condition: none}}
"""


def test_late_crashes_fail_the_deploy(clean: Playground) -> None:
    """A crash loop and a failed one-shot task are reported with their output, before the monitor period ends."""
    result = clean.deploy("late", CRASHING, "--monitor", "5m", ok=False)
    assert result.status == 1
    for words in ("times in a row", "no database", "migrate.1 failed", "bad schema"):
        assert words in result.stderr
