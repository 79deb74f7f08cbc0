"""Runs parts of the test suite in a virtual machine."""

from pathlib import Path

import pytest

from support.guest import machine
from support.paths import ROOT


def run_tests(scratch: Path, *tests: str, setup: str = "true") -> None:
    """Runs tests in the virtual machine and asserts that all pass and none is skipped.

    Args:
        scratch: a directory for temporary files.
        tests: arguments for pytest.
        setup: a shell command to run first.
    """
    if not machine.kernel().exists():
        pytest.skip("there is no kernel for it yet: tests/support/guest/build-kernel.sh makes it, once, in ten minutes")
    command = f"{setup} && python -m pytest -p no:cacheprovider --color=no --tier all {' '.join(tests)}"
    result = machine.run(command, directory=ROOT, scratch=scratch, timeout_s=600)
    assert result.status == 0, result.output[-8000:]
    assert "SKIPPED" not in result.output, result.output[-2000:]
