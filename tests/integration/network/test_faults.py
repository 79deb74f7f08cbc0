"""Fault injection: any kernel request, mount or journal write may fail or be interrupted by a crash."""

import json
import os
import subprocess
import sys

import pytest

from support.paths import TESTS

pytestmark = pytest.mark.slow

_SCRIPT = TESTS / "support/network/faults.py"


@pytest.mark.parametrize("step", [151, pytest.param(1, marks=[pytest.mark.long, pytest.mark.timeout(1800)])])
def test_reconciliation_recovers_from_any_fault(step: int) -> None:
    """After an error or a crash at any call, the final state equals that of a run without faults."""
    if os.geteuid() != 0:
        pytest.skip("needs root (network namespaces)")
    process = subprocess.run(
        [sys.executable, str(_SCRIPT), "--step", str(step)], capture_output=True, text=True, check=False
    )
    assert process.returncode == 0, process.stderr
    outcome = json.loads(process.stdout)
    assert outcome["tried"] >= 3 * (outcome["calls"] // step)
    assert outcome["wrong"] == {}
