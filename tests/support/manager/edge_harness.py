"""An ingress node that follows the assignments of a routed service."""

from copy import deepcopy

from orch_agent.network.desired_state import LocalNode
from orch_agent.network.route_endpoints import route_endpoints
from orch_manager.state import task_states
from orch_manager.store.schema import StoreObject
from orch_manager.store.tables import State
from orch_model.network.ingress import ingress_network
from orch_proto.objects_pb2 import NODE_STATE_READY, Cluster, HostCertificate, Network, Node, Service, Task
from support.followers import Follower

HOST = "shop.example.com"


class Edge(Follower):
    """A node without tasks, in a cluster whose other node runs a routed service on an internal network."""

    def __init__(self) -> None:
        self.state = State()
        super().__init__("edge", self.state)
        self.put(Cluster(id="cluster", acme_thumbprint="print"))
        for number, name in enumerate(("edge", "far"), 1):
            node = Node(id=name)
            node.status.state, node.description.data_path_address = NODE_STATE_READY, f"192.0.2.{number}"
            self.put(node)
        for network in (Network(id="old"), Network(id="new"), ingress_network("ingress")):
            network.spec.internal = network.id == "old"
            network.ipam.pools.add(subnet="10.0.0.0/24")
            self.put(network)
        service = Service(id="web")
        service.spec.annotations.name = "web"
        service.spec.task.networks.add(target="old")
        service.spec.endpoint.routes.add(host=HOST, port=80)
        self.put(service)
        self.put(task("first", "old"))
        self.put(HostCertificate(id=HOST, pem=b"key"))
        self.put(HostCertificate(id="unrouted.example.com", pem=b"other key"))

    def edit[T: StoreObject](self, kind: type[T], object_id: str) -> T:
        found = self.state.get(kind, object_id)
        assert found is not None
        return deepcopy(found)

    def put(self, item: StoreObject) -> None:
        item.meta.version_index += 1
        self.state.put(item)
        self.feed.everything_changed()
        self.session.mark_everything()

    def reached(self) -> dict[str, str]:
        """Delivers the changes, and returns the network through which each task gets requests."""
        self.deliver()
        assigned = self.agent.assigned
        endpoints = route_endpoints(assigned.services["web"], LocalNode("edge", "192.0.2.1"), assigned.networks)
        return {endpoint.task_id: endpoint.network_id for endpoint in endpoints}


def task(task_id: str, *networks: str, node_id: str = "far") -> Task:
    made = Task(id=task_id, service_id="web", node_id=node_id, desired_state=task_states.RUNNING, spec_version=7)
    made.status.state = task_states.RUNNING
    for network_id in networks:
        made.networks.add(network_id=network_id, addresses=[f"10.0.0.{len(task_id)}/24"])
    return made
