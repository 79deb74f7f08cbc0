"""Creates the components that add images to the node's image store and remove unused ones."""

from collections.abc import Callable
from pathlib import Path

import grpc

from orch_agent.daemon.options import DaemonOptions
from orch_agent.daemon.parts.stores import NodeStores
from orch_agent.host.membership import NodeMembership
from orch_agent.image_jobs.build_server import BuildServer
from orch_agent.image_jobs.gc import ImageGarbageCollector
from orch_agent.image_jobs.jobs import ImageWorkers
from orch_agent.image_jobs.peers import ImagePeers
from orch_agent.image_jobs.pulls import ImagePulls
from orch_agent.task.quota_groups import group_of
from orch_builder.callbacks.server import SOCKET_NAME as CALLBACK_SOCKET
from orch_builder.callbacks.server import BuildCallbacks
from orch_model.builds.session import SOCKET_NAME


class ImageJobs:
    """Groups the agent's components for image pulls, transfers between nodes, builds and garbage collection.

    Args:
        membership: the node's cluster membership.
        options: the daemon's options.
        stores: the node's stores.
        channel: returns the channel to the leader, or None without a session.
        runtime_socket: where builds reach the supervisor.
        network_socket: where builds reach the network process.
    """

    def __init__(
        self,
        membership: NodeMembership,
        options: DaemonOptions,
        stores: NodeStores,
        channel: Callable[[], grpc.aio.Channel | None],
        *,
        runtime_socket: Path,
        network_socket: Path,
    ) -> None:
        workers = self.workers = ImageWorkers(stores.images.root, options.state_dir, options.run_dir)
        self.pulls = ImagePulls(workers)
        self.peers = ImagePeers(membership.node_id, stores.images, workers, stores.uploads, channel)
        callback_socket = options.runtime_root / CALLBACK_SOCKET
        self.build_callbacks = BuildCallbacks(membership.node_id, callback_socket, channel)
        self.builds = BuildServer(
            daemon_dirs=(options.state_dir, options.run_dir),
            node_name=membership.hostname or options.hostname,
            images=stores.images.root,
            runtime_socket=runtime_socket,
            network_socket=network_socket,
            host_gateway=membership.host,
            path=options.manager_socket.with_name(SOCKET_NAME),
            callback_socket=callback_socket,
            denied=options.deny,
            overlay_port=lambda: stores.records.policy.data_path_port,
            quota_group=lambda team: group_of(stores.records.policy.teams, team),
        )
        self.collection = ImageGarbageCollector(
            membership.node_id,
            stores.images,
            stores.in_use.images,
            channel,
            marks=options.image_gc,
            secrets_dir=options.runtime_root,
        )
