"""Tracks which nodes are trusted to resolve an image name.

A compromised worker can report any image under any name and with any timestamp. The only trusted nodes are therefore
managers, and workers on which a user chose to build, load, import or pull the image.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from orch_manager.errors import translate_errors
from orch_manager.store.store import Store
from orch_manager.store.transaction import Transaction
from orch_model.access.image_scope import ImageScope, repository_of
from orch_model.access.teams import TeamsByName, stated_name
from orch_proto.node_pb2 import ImageSummary, RelayCall
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import NodeRole

#: The suffix that marks an entry in `Node.image_sources` as a team rather than a repository.
_ANY: Final = "*"
_ENTRIES_MAX: Final = 256


async def record_source(store: Store, node_id: str, call: RelayCall) -> None:
    """Records the image names that a user's call authorises a worker to assign."""
    if call.image_build.is_automatic:
        return
    if call.HasField("image_build") or call.HasField("image_load"):
        entry = call.team + _ANY  # only the node sees the names
    elif call.team:
        entry = call.team + _ANY if call.HasField("image_import") or call.HasField("image_commit") else ""
    else:
        name = call.image_pull.reference or call.image_import.reference or call.image_commit.reference
        entry = repository_of(name).rstrip(_ANY)[:255]
    node = store.get(Node, node_id)
    if not entry or node is None or node.role == NodeRole.NODE_ROLE_MANAGER or entry in node.image_sources:
        return

    def write(transaction: Transaction) -> None:
        edited = transaction.edit(Node, node_id)
        edited.image_sources[:] = [*edited.image_sources, entry][-_ENTRIES_MAX:]
        transaction.update(edited)

    with translate_errors("cannot record where the image comes from"):
        await store.update(write, reason="record image source")


def is_trusted(teams: TeamsByName, node: Node, reference: str) -> bool:
    """Returns whether a node may say which image has a name."""
    if node.role == NodeRole.NODE_ROLE_MANAGER:
        return True
    return any(_covers(teams, entry, reference) for entry in node.image_sources)


def _covers(teams: TeamsByName, entry: str, reference: str) -> bool:
    if entry.endswith(_ANY):
        team = stated_name(entry.removesuffix(_ANY))
        reserved = tuple(teams[team].reserved_images) if team in teams else ()
        return ImageScope(team, reserved).refusal(reference) is None
    return entry == repository_of(reference)


def may_be_source(node: Node) -> bool:
    """Returns whether a node is trusted for any name."""
    return node.role == NodeRole.NODE_ROLE_MANAGER or bool(node.image_sources)


def sources_first(nodes: Iterable[Node]) -> list[Node]:
    """Returns the nodes in the order in which to look for an image."""
    return sorted(nodes, key=may_be_source, reverse=True)


def mark_unconfirmed(teams: TeamsByName, node: Node, reference: str, image: ImageSummary) -> None:
    """Marks a node's response as unconfirmed and clears its tag time, unless the node is trusted for that name."""
    image.node_hostname = node.description.hostname
    image.unconfirmed = not is_trusted(teams, node, reference)
    if image.unconfirmed:
        image.tagged_at_unix_ms = 0
