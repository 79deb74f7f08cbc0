"""What a node finds in a task whose requests fail."""

import asyncio
import socket

from orch_agent.doctor.task_check import check_port, is_starved
from orch_proto import types_pb2 as types
from orch_proto.node_pb2 import TaskStats

#: Stand for the addresses of a task.
OWN, OTHER = "127.0.5.1", "127.0.5.2"


def finding(server: socket.socket, *addresses: str) -> int | None:
    return asyncio.run(check_port(None, addresses, server.getsockname()[1]))


def test_a_port_is_closed_or_only_on_loopback() -> None:
    """A task that is gone is neither."""
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        assert finding(server, OWN) == types.TASK_FINDING_NOT_LISTENING
        server.listen()
        assert finding(server, OWN) == types.TASK_FINDING_ONLY_LOOPBACK
    assert asyncio.run(check_port("/nonexistent", [OWN], 80)) is None


def test_a_full_backlog_or_a_missing_address_proves_nothing() -> None:
    """The network would be blamed for either."""
    with socket.create_server((OWN, 0), backlog=1) as server:
        assert finding(server, OWN) == types.TASK_FINDING_ACCEPTS_LOCALLY
        assert finding(server, OWN, OTHER) is None
        assert finding(server, OWN) is None


def test_a_task_that_merely_reaches_its_limit_is_not_starved() -> None:
    """It must wait in nearly every period, and for longer than it runs."""

    def starved(periods: int, throttled: int, waited_ns: int) -> bool:
        now = TaskStats(
            cpu_periods=periods, cpu_throttled_periods=throttled, cpu_throttled_ns=waited_ns, cpu_usage_ns=10
        )
        return is_starved(TaskStats(), now)

    assert starved(20, 19, 90)
    assert not any([starved(20, 20, 1), starved(20, 10, 90), starved(1, 1, 90)])
