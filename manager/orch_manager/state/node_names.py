"""Keeps the host names of nodes valid and unique in the cluster.

This matters for security, because placement constraints on host names decide which node receives a service's secrets.
"""

import re
from typing import Final

from orch_manager.store.schema import ID_PREFIX_LENGTH
from orch_manager.store.tables import StoreReader
from orch_proto import defaults
from orch_proto.objects_pb2 import Node
from orch_rpc.errors import Denial, InvalidArgument, PermissionDenied

_HOST_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*", re.ASCII)


def check_node_name(reader: StoreReader, node_id: str, name: str, what: str) -> None:
    """Checks that a host name is valid and cannot be confused with another node's name or ID.

    Case is ignored, as it is in constraints. A node that is down keeps its name, because an attacker could otherwise
    wait for a reboot to take it.

    Raises:
        InvalidArgument: the name is not a valid host name.
        PermissionDenied: the name refers to another node.
    """
    other_name = "choose another name with --hostname"
    if len(name) > defaults.NODE_TEXT_LENGTH or not _HOST_NAME.fullmatch(name):
        reason = f"a host name has 1 to {defaults.NODE_TEXT_LENGTH} letters, digits, dots, hyphens or underscores"
        raise InvalidArgument(what, reason, other_name)
    folded = name.casefold()
    for other in (*reader.find(Node, alias=folded), *reader.find(Node, alias=folded[:ID_PREFIX_LENGTH])):
        if other.id == node_id:
            continue
        if folded in (other.description.hostname.casefold(), other.spec.annotations.name.casefold()):
            advice = (
                f"if this host was that node, run `orch node rm --rejoin {other.id}` on a manager and get a new token; "
                f"if it replaces that node without its data, run `orch node rm --force {other.id}`; "
            )
            raise PermissionDenied(
                what,
                f"host name {name} belongs to node {other.id}",
                f"{advice}or {other_name}",
                denial=Denial.HOST_NAME,
            )
        looks_like_id = len(name) >= ID_PREFIX_LENGTH and other.id.startswith(folded)
        if looks_like_id and name != node_id:
            raise PermissionDenied(
                what,
                f"host name {name} can be mistaken for the id of another node",
                other_name,
                denial=Denial.HOST_NAME,
            )


def rename_notice(node: Node, reported: str) -> str:
    """Returns a status message if a node's reported name differs from its registered name, or an empty string."""
    if reported == node.description.hostname:
        return ""
    if not _HOST_NAME.fullmatch(reported):
        return "it reports an invalid host name, which is ignored"
    return f"it reports the host name {reported}; only an administrator can rename it: orch node update --hostname"


def set_node_message(node: Node, message: str, *, reported_hostname: str = "") -> None:
    """Sets the status message of an editable node.

    If the message is a `rename_notice`, pass the host name that the node reported as `reported_hostname`.
    """
    node.status.message = message
    node.status.reported_hostname = reported_hostname if _HOST_NAME.fullmatch(reported_hostname) else ""
