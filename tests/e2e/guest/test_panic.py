"""The virtual hosts of these tests report a kernel panic, instead of a timeout five minutes later."""

import platform
import subprocess
from pathlib import Path

import pytest

from support.guest.hosts import Host, switch
from support.paths import ROOT

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(platform.machine() != "x86_64", reason="User Mode Linux runs only on x86_64"),
]


def test_a_host_that_panics_fails_with_its_console(tmp_path: Path) -> None:
    """This one has no root file system."""
    subprocess.run([ROOT / "tests/support/guest/build-kernel.sh"], check=True)
    (tmp_path / "disk.img").write_bytes(bytes(1 << 20))
    with switch(1) as namespace:
        host = Host(1, namespace, tmp_path, tmp_path)
        host.power_on()
        try:
            with pytest.raises(AssertionError, match=r"(?s)node1 panicked.*Unable to mount root fs"):
                host.wait_for_boot()
        finally:
            host.power_off()
