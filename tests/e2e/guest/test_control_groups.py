"""Containers on a host with only cgroup v2."""

from pathlib import Path

import pytest

from support.guest.own_tests import run_tests

pytestmark = [pytest.mark.long, pytest.mark.timeout(700)]


def test_containers_on_cgroup_v2(tmp_path: Path) -> None:
    """Limits, usage, device rules, pausing and out-of-memory kills work."""
    tests = [
        f"tests/integration/runtime/test_{name}.py"
        for name in ("runtime_cgroup_v2", "runtime_limits", "runtime_quota_groups")
    ]
    # The guest has one CPU and no disk. Unit tests cover the values that are written.
    unsupported = [
        f"--deselect=tests/integration/runtime/test_runtime_limits.py::test_{name}"
        for name in ("processors", "block_io")
    ]
    run_tests(tmp_path, *tests, *unsupported)
