"""Refuses the calls of a team that a node of 0.1.0 would confine too little."""

from __future__ import annotations

from collections.abc import Iterable

from orch_manager.state.owners import team_of
from orch_manager.state.queries import name_of
from orch_manager.store.tables import StoreReader
from orch_model.compatibility import TEAMS_PROTOCOL_VERSION, is_older_than
from orch_proto.objects_pb2 import Node
from orch_rpc.errors import FailedPrecondition


def check_nodes_know_team(reader: StoreReader, name: str, nodes: Iterable[Node], what: str) -> None:
    """Checks a call in which the node decides what is a team's. An old one takes the team for a stack prefix.

    Raises:
        FailedPrecondition: the team has fewer names than that prefix, and one of the nodes is old.
    """
    team = team_of(reader, name)
    if not team.reserved_names and not team.reserved_images:
        return
    for node in nodes:
        if is_older_than(node.description.engine, TEAMS_PROTOCOL_VERSION):
            why = f"{name_of(node)} runs orch {node.description.engine.version}, which does not know teams"
            raise FailedPrecondition(what, why, "choose another node, or ask an admin to finish `orch node upgrade`")
