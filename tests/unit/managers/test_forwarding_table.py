"""The routing table of RPC methods."""

from __future__ import annotations

from orch_manager.forwarding import methods
from orch_proto import ca_pb2, control_pb2, dispatcher_pb2, raft_pb2


def test_table_covers_every_method() -> None:
    """The table lists exactly the methods that a manager serves."""
    contract = {
        f"/{service.full_name}/{method.name}"
        for file in (control_pb2, dispatcher_pb2, ca_pb2, raft_pb2)
        for service in file.DESCRIPTOR.services_by_name.values()
        for method in service.methods
    }
    assert set(methods.METHODS) == contract
    listed = [*methods._HERE, *methods._LEADER_READS, *methods._LEADER_WRITES]
    assert len(listed) == len(set(listed)) == len(contract)


def test_writes_are_not_retried() -> None:
    """Only reads are retried when a call may already have run."""
    for path, method in methods.METHODS.items():
        if path.endswith("/IssueServerCertificate"):
            # It writes nothing, and its private key must stay on the host.
            assert method.served_by is methods.ServedBy.HERE
        elif "/Plan" in path:
            assert method.repeatable, path
        elif any(word in path for word in ("Apply", "Create", "Update", "Remove", "Scale", "Issue", "Rotate", "Exec")):
            assert not method.repeatable, path
            assert method.served_by is methods.ServedBy.LEADER, path
