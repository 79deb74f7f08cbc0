"""Creates the agent's networking components, which configure and monitor the node's network process."""

from collections.abc import Callable
from contextlib import suppress

from orch_agent.assignments import AssignedObjects
from orch_agent.daemon.options import DaemonOptions
from orch_agent.doctor.network_check import NetworkDoctor, NodeView
from orch_agent.errors import LinkLost, LinkRefused
from orch_agent.firewall.ports import service_ports
from orch_agent.host.membership import NodeMembership
from orch_agent.ingress.installation import find_haproxy, refuse_rootless
from orch_agent.ingress.process import HaproxyOptions, HaproxyProcess
from orch_agent.ingress.service import Ingress
from orch_agent.ingress.traffic import TrafficCounter
from orch_agent.network.data_path import DataPath
from orch_agent.network.desired_state import LocalNode
from orch_agent.network.sync import NetworkSync
from orch_agent.packet_client import PacketLink
from orch_agent.worker.in_use import InUse
from orch_network import protocol
from orch_network.host.features import can_encrypt


class NodeNetwork:
    """Groups the agent's components for networks, the ingress proxy (HAProxy) and the data path to other nodes.

    Args:
        membership: the node's cluster membership.
        options: the daemon's options.
        link: the connection to the network process.
        in_use: lists the tasks that are attached to networks.
        assigned: returns the node's assignments.
        admits_nodes: returns whether the host's firewall has been opened for the other nodes.
    """

    def __init__(
        self,
        membership: NodeMembership,
        options: DaemonOptions,
        link: PacketLink,
        *,
        in_use: InUse,
        assigned: Callable[[], AssignedObjects],
        admits_nodes: Callable[[], bool],
    ) -> None:
        self.link = link
        self._forwarding = options.forwarding
        self._changes_firewall = options.firewall
        # A rootless node is behind NAT, which cannot carry overlay traffic.
        self.data_path_address = "" if options.is_rootless else membership.data_path_address
        if options.is_rootless:
            local_node = LocalNode(membership.node_id)
        else:
            local_node = LocalNode.on_this_host(membership.node_id, self.data_path_address)
        self.sync = NetworkSync(
            link,
            local_node,
            lambda: [*in_use.attached_tasks(), *self.doctor.task_ids],
            forwarded=options.is_rootless,
        )
        self.ingress = Ingress(
            HaproxyProcess(
                options.ingress_dir,
                lambda run: link.call(protocol.OP_HAPROXY, {"run": run}),
                HaproxyOptions(
                    find=refuse_rootless if options.is_rootless else find_haproxy,
                    local_clients=options.local_clients,
                ),
            ),
            assigned,
            self.sync.routes,
        )
        self.sync.confirmations.on_flushed = self.ingress.apply
        self.traffic = TrafficCounter(self.ingress, assigned)
        fetch_key = self._data_path_key if local_node.data_path_address and can_encrypt() else None
        self.data_path = DataPath(local_node, self.sync.mtu_peers, self.sync.set_local_node, fetch_key)
        routes = self.sync.routes
        node = NodeView(
            local_node=lambda: self.data_path.local_node,
            assigned=assigned,
            attached=in_use.attached_tasks,
            ports=lambda: service_ports(
                self.sync.published(), assigned().services, serves_routes=self.ingress.is_serving
            ),
            haproxy_user_id=lambda: routes.haproxy_user_id if any(routes.addresses.values()) else 0,
            admits_nodes=admits_nodes,
        )
        self.doctor: NetworkDoctor = NetworkDoctor(link, node, options.namespaces_dir)

    async def connected(self) -> None:
        """Sends the node's desired network state to the network process. Called each time the agent connects to it.

        Raises:
            LinkLost: the connection was lost again.
        """
        await self.sync.set_forwarding(self._forwarding)
        await self.sync.set_firewall(is_enabled=self._changes_firewall)
        await self.sync.connected()

    async def _data_path_key(self) -> bytes:
        """Fetches the node's public key for encrypted networks from the network process.

        Returns the last known key if the process does not respond.
        """
        with suppress(LinkLost, LinkRefused):
            response = await self.link.call(protocol.OP_KEY, timeout_s=5.0)
            return bytes.fromhex(response["key"])
        return self.data_path.local_node.key
