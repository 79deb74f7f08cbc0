"""Publishes the addresses of all nodes, so that each host's firewall can open the cluster ports to nodes only."""

from collections import Counter

from orch_manager.dispatcher.topics import Topic
from orch_manager.store.schema import StoreObject, canonical_address
from orch_proto.objects_pb2 import Node


def addresses_of(node: StoreObject | None) -> frozenset[str]:
    """Returns the IP addresses from which a node may send to other nodes, without loopback addresses."""
    if not isinstance(node, Node):
        return frozenset()
    description = node.description
    manager_host = node.manager.address.rpartition(":")[0].strip("[]")
    texts = (node.status.address, manager_host, description.data_path_address, *description.source_addresses)
    return frozenset(filter(None, map(canonical_address, texts)))


class NodeAddresses:
    """Keeps a topic equal to the addresses of all nodes. Several nodes can share an address, as behind NAT."""

    def __init__(self, topic: Topic) -> None:
        self.topic = topic
        self.by_node: dict[str, frozenset[str]] = {}
        self._users: Counter[str] = Counter()

    def update(self, node_id: str, node: Node | None) -> None:
        """Publishes a node's current addresses. `node` is None if it has been removed."""
        before = self.by_node.pop(node_id, frozenset())
        after = addresses_of(node)
        if after:
            self.by_node[node_id] = after
        self._users.update(after - before)
        self._users.subtract(before - after)
        for address in sorted(before ^ after):
            self.topic.set_node_address(address, is_used=self._users[address] > 0)
            if not self._users[address]:
                del self._users[address]
