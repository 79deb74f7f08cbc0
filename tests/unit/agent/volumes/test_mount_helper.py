"""How the options of a volume become the arguments of mount(2)."""

import pytest

from orch_agent.volumes.mount_helper import kernel_arguments
from orch_kernel.mounts import MS_NODEV, MS_NOEXEC, MS_RDONLY
from orch_model.volumes.drivers import FileSystem


@pytest.mark.parametrize(
    ("kind", "device", "options", "flags", "data"),
    [
        ("nfs", ":/export", "addr=localhost,ro,nfsvers=4,_netdev", MS_RDONLY, "addr=127.0.0.1,nfsvers=4"),
        ("nfs4", "[::1]:/export", "ro,rw", 0, "addr=::1"),
        ("cifs", "//localhost/share", "password=a,,ro,noexec", MS_NOEXEC, "addr=127.0.0.1,password=a,,ro"),
        ("tmpfs", "/etc", "dev,bind,move,remount", 0, "bind,move,remount"),
    ],
)
def test_kernel_arguments(kind: str, device: str, options: str, flags: int, data: str) -> None:
    """Server names are resolved, passwords stay intact, and no option enables devices or bypasses the type."""
    parsed = FileSystem.parse({"type": kind, "device": device, "o": options})
    assert kernel_arguments(kind, device, parsed.options) == (flags | MS_NODEV, data)
