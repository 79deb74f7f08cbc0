"""The measurements from a test of the network between the nodes, as `orch doctor network` runs it."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from orch_proto import defaults
from orch_proto.node_pb2 import ExaminedNode, NetworkExamineResult, PeerProbe


@dataclass
class Examination:
    """The results of a network test between all nodes (`Nodes.examine_network`): local checks, probes and clocks."""

    #: The nodes that were asked to take part.
    nodes: Sequence[ExaminedNode]
    #: The results of local checks, by node ID.
    opened: dict[str, NetworkExamineResult] = field(default_factory=dict)
    #: The results of peer probes, by node ID.
    probed: dict[str, NetworkExamineResult] = field(default_factory=dict)
    #: The errors of reachable nodes that could not take part, by node ID.
    refused: dict[str, str] = field(default_factory=dict)
    #: Why a connected node cannot start tasks, by node ID.
    unhealthy: dict[str, str] = field(default_factory=dict)
    #: Each node's clock in Unix milliseconds, by node ID. All were read within ``clocks_took_ms``.
    clocks: dict[str, int] = field(default_factory=dict)
    #: How long it took to read the clocks. Smaller differences between them mean nothing.
    clocks_took_ms: int = 0
    #: The UDP port for overlay traffic.
    data_path_port: int = defaults.DATA_PATH_PORT

    def name(self, node_id: str) -> str:
        """Returns a node's hostname."""
        return self._names[node_id]

    @cached_property
    def _names(self) -> dict[str, str]:
        return {node.node_id: node.hostname or node.node_id for node in self.nodes}

    def probes(self) -> Iterable[tuple[str, str, PeerProbe]]:
        """Yields the source node ID, target node ID and result of each probe."""
        for source, result in self.probed.items():
            for probe in result.probes:
                yield source, probe.node_id, probe

    def in_overlay(self) -> set[str]:
        """Returns the IDs of the nodes that should be reachable over an overlay."""
        failed = {
            node_id
            for node_id, result in self.opened.items()
            if any(finding.subject == "overlay" for finding in result.findings)
        }
        eligible = {node.node_id for node in self.nodes if node.answers and node.data_path_address}
        # A node that has missed the second step may have left the temporary network before the others probed it.
        return (eligible & self.opened.keys() & self.probed.keys()) - failed
