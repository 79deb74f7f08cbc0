"""Collects what ``orch info`` shows."""

from __future__ import annotations

import os
from typing import Any

from orch._connection.targets import find_target
from orch_cli.connection import calling, control, daemon
from orch_cli.errors import CliError
from orch_cli.queries import CALL_TIMEOUT_S
from orch_docker.info import info_document, manager_fields
from orch_proto.control_pb2 import ClusterInfoRequest, ClusterInfoResponse
from orch_proto.daemon_pb2 import NodeInfoRequest
from orch_rpc.errors import OrchError


async def cluster_info(host: str) -> ClusterInfoResponse:
    """Asks a manager for the state of the cluster."""
    async with control(host) as stub:
        with calling("read the cluster state"):
            return await stub.ClusterInfo(ClusterInfoRequest(), timeout=CALL_TIMEOUT_S)


async def docker_info(host: str) -> dict[str, Any]:
    """Returns the fields of ``docker info``, also on a node without a manager. A remote host has only the cluster's."""
    socket = isinstance(find_target(host), str)
    if not socket:
        status = await cluster_info(host)
        return {"ServerVersion": status.version, "Swarm": {"NodeID": status.node_id, **manager_fields(status)}}
    async with daemon(host) as stub:
        with calling("query this node's daemon"):
            document = info_document(await stub.NodeInfo(NodeInfoRequest(with_host=True), timeout=CALL_TIMEOUT_S))
    if os.path.exists(socket):  # noqa: ASYNC240 - nothing else runs meanwhile
        try:
            document["Swarm"] |= manager_fields(await cluster_info(host))
        except (CliError, OrchError) as error:
            document["Swarm"] |= {"ControlAvailable": True, "Error": str(error)}
    return document
