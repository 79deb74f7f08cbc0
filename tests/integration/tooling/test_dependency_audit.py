"""The dependency audit fails CI for a vulnerability and for nothing else."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from support.paths import TESTS

SCRIPT = TESTS / "scripts/audit-dependencies.sh"
CLEAN = json.dumps({"dependencies": [{"name": "a", "version": "1", "vulns": []}]})
VULNERABLE = CLEAN.replace("[]", '[{"id": "V-1", "fix_versions": ["2"]}]')
#: Stands in for pip-audit, whose database tests cannot reach.
TOOL = """#!/bin/sh
case "$*" in *.lock*) report=$LOCK ;; *) report=$CANARY ;; esac
while [ "$1" != --output ]; do shift; done
printf %s "$report" >"$2"
exit 1
"""


@pytest.mark.parametrize(
    ("canary", "lock", "status", "message"),
    [
        (VULNERABLE, CLEAN, 0, "audit ok"),
        (VULNERABLE, VULNERABLE, 1, "a 1 V-1 fixed in: 2"),
        (VULNERABLE, "", 77, "did not complete"),
        (CLEAN, CLEAN, 77, "no vulnerability data"),
        ("", "", 77, "unreachable"),
    ],
)
def test_outcomes(canary: str, lock: str, status: int, message: str, tmp_path: Path) -> None:
    """Missing data is reported as a skip, never as a pass or a failure."""
    tool = tmp_path / "pip-audit"
    tool.write_text(TOOL)
    tool.chmod(0o755)
    environment = {**os.environ, "PIP_AUDIT": str(tool), "CANARY": canary, "LOCK": lock}
    done = subprocess.run([SCRIPT], env=environment, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == status
    assert message in done.stdout + done.stderr
