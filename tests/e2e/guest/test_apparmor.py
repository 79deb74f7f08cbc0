"""Tasks on a kernel that enforces AppArmor, as those of Debian and Ubuntu do."""

from pathlib import Path

import pytest

from support.guest.own_tests import run_tests

pytestmark = [pytest.mark.long, pytest.mark.timeout(700)]


def test_tasks_under_apparmor(tmp_path: Path) -> None:
    """The default profile confines tasks, and does not get in their way."""
    # User namespaces need idmapped mounts, which tmpfs has only from Linux 6.3.
    disk = "mkfs.ext4 -q /tmp/disk 8G && mount -o loop /tmp/disk /var/lib"
    run_tests(tmp_path, "tests/e2e/cluster/nodes/test_apparmor.py", setup=disk)
