"""What a sharer needs from its partner before it starts."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from orch_agent.errors import TaskFailure
from orch_agent.task.setup import partner
from orch_proto.objects_pb2 import Task


@pytest.mark.skipif(not os.access("/dev/net/tun", os.R_OK), reason="it needs /dev/net/tun")
def test_a_sharer_does_not_start_beside_a_tunnel_that_would_vanish(monkeypatch: pytest.MonkeyPatch) -> None:
    """A sandbox may deny the call. A descriptor without a device is no tunnel."""

    def deny(_pidfd: int, _number: int) -> int:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    with Path("/dev/net/tun").open("rb"):
        partner.keep_tunnels(Task(), os.getpid())
        monkeypatch.setattr(partner, "pidfd_getfd", deny)
        with pytest.raises(TaskFailure, match="pidfd_getfd"):
            partner.keep_tunnels(Task(), os.getpid())
