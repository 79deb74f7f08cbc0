"""Tracks which nodes are trusted to say which image a name refers to.

A compromised worker can report any image under any name and with any timestamp. The only trusted nodes are therefore
managers, and workers on which a user chose to build, load, import or pull the image.
"""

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
    """Records that a worker is trusted for the image names in a user's build, load, import, commit or pull.

    The entry in `Node.image_sources` is a repository, or stands for all of a team's image names. Automatic builds
    confer no trust.
    """
    if call.image_build.is_automatic:
        return
    if call.HasField("image_build") or call.HasField("image_load"):
        # Only the node sees the image names in a build or a load, so it is trusted for all names of the caller's team.
        entry = call.team + _ANY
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
    """Returns whether a node is trusted to say which image the name `reference` refers to."""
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
    """Returns whether a node is trusted to resolve at least one image name."""
    return node.role == NodeRole.NODE_ROLE_MANAGER or bool(node.image_sources)


def sources_first(nodes: Iterable[Node]) -> list[Node]:
    """Sorts nodes for an image lookup, so that the nodes trusted for some image name come first."""
    return sorted(nodes, key=may_be_source, reverse=True)


def mark_unconfirmed(teams: TeamsByName, node: Node, reference: str, image: ImageSummary) -> None:
    """Flags an image that a node has reported as unconfirmed, unless the node is trusted for that image name.

    The tag time of an unconfirmed image is cleared, because the node could have forged it. The node's host name is
    filled in either way.
    """
    image.node_hostname = node.description.hostname
    image.unconfirmed = not is_trusted(teams, node, reference)
    if image.unconfirmed:
        image.tagged_at_unix_ms = 0
