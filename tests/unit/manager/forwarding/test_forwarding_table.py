"""The routing table of RPC methods."""

from orch_proto import ca_pb2, control_pb2, daemon_pb2, dispatcher_pb2, raft_pb2
from orch_rpc import method_access


def test_table_covers_every_method() -> None:
    """The table lists exactly the methods of the protocol, each once."""
    contract = {
        f"/{service.full_name}/{method.name}"
        for file in (control_pb2, daemon_pb2, dispatcher_pb2, ca_pb2, raft_pb2)
        for service in file.DESCRIPTOR.services_by_name.values()
        for method in service.methods
    }
    assert {path for path in method_access.METHODS if path.startswith("/orch.")} == contract
    assert len(method_access._ROWS) == len(method_access.METHODS)


def test_writes_are_not_retried() -> None:
    """Only reads are retried when a call may already have run."""
    for path, method in method_access.METHODS.items():
        if path.endswith("/IssueServerCertificate"):
            # It writes nothing, and its private key must stay on the host.
            assert method.served_by is method_access.ServedBy.HERE
        elif "/Plan" in path:
            assert not method.writes, path
        elif any(word in path for word in ("Apply", "Create", "Update", "Remove", "Scale", "Issue", "Rotate", "Exec")):
            assert method.writes, path
            assert not method.retried, path
            assert method.served_by is not method_access.ServedBy.HERE, path


def test_clients_repeat_every_list() -> None:
    """Otherwise a lost connection would be reported as a change whose outcome is unknown."""
    for method in method_access.METHODS.values():
        if "/List" in method.name:
            assert method.retried, method.name
