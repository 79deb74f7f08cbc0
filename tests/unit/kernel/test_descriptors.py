"""Process and memory file descriptors on a Python that was built without them."""

import os
import signal

import pytest

from orch_kernel import descriptors


@pytest.fixture(autouse=True)
def _without_native_functions(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name in ((os, "pidfd_open"), (os, "memfd_create"), (signal, "pidfd_send_signal")):
        monkeypatch.delattr(module, name, raising=False)


def test_a_process_is_signalled_and_reaped_through_its_descriptor() -> None:
    """The signal arrives, and a reaped process raises the same error as with the standard library."""
    pid = os.posix_spawnp("sleep", ["sleep", "60"], os.environ)
    pidfd = descriptors.pidfd_open(pid)
    try:
        descriptors.pidfd_send_signal(pidfd, signal.SIGKILL)
        assert os.waitid(descriptors.P_PIDFD, pidfd, os.WEXITED).si_status == signal.SIGKILL
        with pytest.raises(ProcessLookupError):
            descriptors.pidfd_send_signal(pidfd, 0)
        with pytest.raises(ProcessLookupError):
            descriptors.pidfd_open(pid)
    finally:
        os.close(pidfd)


def test_a_memory_file_is_not_inherited() -> None:
    """A memory file keeps its content and is closed on exec."""
    with os.fdopen(descriptors.memfd_create("test"), "r+b", buffering=0) as file:
        file.write(b"content")
        assert os.pread(file.fileno(), 100, 0) == b"content"
        assert not os.get_inheritable(file.fileno())
