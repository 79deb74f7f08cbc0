"""Explains why no manager is available on a node whose daemon is running."""

from __future__ import annotations

from orch_cli.errors import CliError
from orch_proto import daemon_pb2
from orch_proto.specs_pb2 import NODE_ROLE_WORKER


def missing_manager_error(info: daemon_pb2.NodeInfoResponse) -> CliError:
    """Returns an error with the cause and remedy, based on the state that the daemon reports."""
    if info.state == daemon_pb2.MEMBERSHIP_STATE_LOCKED:
        why, advice = "it is locked", "run `orch cluster unlock` on this node"
    elif info.state == daemon_pb2.MEMBERSHIP_STATE_ERROR:
        why, advice = "this node reports an error", "read it with `orch node info`"
    elif info.state == daemon_pb2.MEMBERSHIP_STATE_INACTIVE:
        why, advice = "this node is not in a cluster", "run `orch cluster init` or `orch cluster join`"
    elif info.role == NODE_ROLE_WORKER:
        why, advice = "this node is a worker", "run the command on a manager, or select one with --host or a context"
    else:
        why, advice = "it is not listening yet", "try again shortly; `orch node info` shows its state"
    return CliError("cannot reach the manager", why, advice)
