"""Ports used by host programs or other services are rejected before anything is written."""

import asyncio
from typing import Any, cast

import pytest

from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.stacks.port_probes import check_host_ports
from orch_proto.control_pb2 import NodeResponse
from orch_proto.node_pb2 import CallError, NodeCall, NodeCallResult, PortProbe, PortsTryResult
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER, NODE_ROLE_WORKER
from orch_proto.types_pb2 import PUBLISH_MODE_HOST, PUBLISH_MODE_INGRESS, PortConfig, PublishMode
from orch_rpc.errors import FailedPrecondition


class Nodes:
    """Fake ready nodes, each with its result for a port check or None for no response. Only b is a manager."""

    def __init__(self, probes: dict[str, PortProbe | None]) -> None:
        self._probes = probes

    def ready_nodes(self) -> list[Node]:
        return [Node(id=name, role=NODE_ROLE_MANAGER if name == "b" else NODE_ROLE_WORKER) for name in self._probes]

    async def call_all(self, nodes: list[Node], _call: NodeCall) -> list[NodeResponse]:
        return [
            NodeResponse(
                node_id=node.id,
                node_hostname=node.id,
                result=NodeCallResult(ports_try=PortsTryResult(probes=[probe]))
                if (probe := self._probes[node.id]) is not None
                else NodeCallResult(error=CallError(code="UNAVAILABLE")),
            )
            for node in nodes
        ]


def query(mode: PublishMode.ValueType, **probes: PortProbe | None) -> list[str]:
    """Returns the warnings of a deploy that publishes port 22."""
    port = PortConfig(published_port=22, target_port=22, mode=mode, host_ip="192.0.2.1")
    calls: Any = cast("NodeCallClient", Nodes(probes))
    return asyncio.run(check_host_ports(calls, [("shell", port)], "cannot deploy"))


def test_port_used_by_host_program_is_rejected() -> None:
    """An ingress port must be free on all managers, a host-mode port on one. The error names program and node."""
    free, taken = PortProbe(), PortProbe(used_by="sshd (pid 1)")
    with pytest.raises(FailedPrecondition, match=r"port 22/tcp is taken by sshd \(pid 1\) on node b") as caught:
        query(PUBLISH_MODE_INGRESS, a=free, b=taken)
    assert "service shell" in caught.value.why
    assert query(PUBLISH_MODE_HOST, a=free, b=taken) == []
    with pytest.raises(FailedPrecondition):
        query(PUBLISH_MODE_HOST, a=None, b=taken)
    assert query(PUBLISH_MODE_INGRESS, a=None) == [], "who says nothing says nothing against it"


def test_missing_host_address_is_a_warning() -> None:
    """An address that no node has is only a warning, because a node may acquire it later."""
    missing = PortProbe(lacks_address=True)
    assert query(PUBLISH_MODE_INGRESS, a=missing, b=PortProbe()) == []
    (warning,) = query(PUBLISH_MODE_INGRESS, a=missing, b=missing)
    assert "no node has 192.0.2.1" in warning


def test_a_worker_cannot_block_a_port_for_the_cluster() -> None:
    """Its claim is a short warning, even if it says that it alone has the address."""
    for manager in (PortProbe(), PortProbe(lacks_address=True)):
        (warning,) = query(PUBLISH_MODE_INGRESS, a=PortProbe(used_by="x" * 100_000), b=manager)
        assert "on node a" in warning
        assert len(warning) < 1000


def test_program_on_a_node_without_the_address() -> None:
    """It blocks the port unless the address is another node's."""
    taken = PortProbe(used_by="sshd (pid 1)", lacks_address=True)
    with pytest.raises(FailedPrecondition, match="sshd"):
        query(PUBLISH_MODE_INGRESS, a=PortProbe(lacks_address=True), b=taken)
    (warning,) = query(PUBLISH_MODE_INGRESS, a=PortProbe(), b=taken)
    assert "sshd" in warning
