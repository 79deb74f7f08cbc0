"""Scheduling of conntrack flushes for removed backends."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from orch_kernel import KernelError
from orch_network.server.engine import NetworkController


def test_flush_is_rescheduled_after_a_kernel_error() -> None:
    """After a failed flush, the next change schedules another one."""
    engine = NetworkController.__new__(NetworkController)
    engine.loop = Mock()
    engine._forgetting, engine._patient_until = None, 0.0
    refusing = SimpleNamespace(forget_stale_flows=Mock(side_effect=KernelError("list tracked connections", 12)))
    engine.routers = {"n1": refusing}  # type: ignore[dict-item]
    engine.forget_flows_soon()
    with pytest.raises(KernelError):
        engine.settle_flows()
    engine.forget_flows_soon()
    assert engine.loop.after.call_count == 2
