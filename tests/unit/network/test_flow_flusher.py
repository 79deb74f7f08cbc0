"""Scheduling of conntrack flushes for removed backends."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from orch_kernel import KernelError
from orch_network.server.flows import FlowFlusher


def test_flush_is_rescheduled_after_a_kernel_error() -> None:
    """After a failed flush, the next change schedules another one."""
    loop = Mock()
    router = SimpleNamespace(flush_stale_flows=Mock(side_effect=KernelError("list tracked connections", 12)))
    flusher = FlowFlusher(loop, {"n1": router}, Mock(), Mock())  # type: ignore[dict-item]
    flusher.schedule()
    with pytest.raises(KernelError):
        flusher.flush_now()
    flusher.schedule()
    assert loop.after.call_count == 2
